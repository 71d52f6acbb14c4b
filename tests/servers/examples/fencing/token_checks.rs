//! Tests that every fenced resource accepts and rejects the same tokens in sequential calls.

use serde_json::Value;

use super::postgres::Postgres;
use super::resource::{AccessResult, NAME, Resource, RunningResources, WriteCheck, http};

/// The highest valid fencing token.
const MAX_TOKEN: u64 = (1 << 53) - 1;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn a_write_is_accepted_unless_a_higher_token_was_seen() {
    if !Postgres::is_installed() {
        return;
    }

    let resources = RunningResources::start().await;
    for resource in resources.all() {
        // As strings, 9 sorts after 10. The last three are equal in single precision or in Lua's
        // output.
        let steps = [
            (9, true),
            (10, true),
            (9, false),
            (10, true),
            (MAX_TOKEN - 2, true),
            (MAX_TOKEN, true),
            (MAX_TOKEN - 1, false),
        ];

        let mut value = String::new();
        for (step, (token, is_accepted)) in steps.into_iter().enumerate() {
            let text = format!("write {step}");
            let result = resource.write(WriteCheck::Token, &token.to_string(), &text);
            assert_eq!(
                result,
                if is_accepted { AccessResult::Done } else { AccessResult::Refused },
                "{resource}: {token} in step {step}"
            );

            if is_accepted {
                value = text;
            }
            assert_eq!(resource.value(WriteCheck::Token), value, "{resource}: after step {step}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn a_fenced_read_blocks_the_writes_of_earlier_holders() {
    if !Postgres::is_installed() {
        return;
    }

    let resources = RunningResources::start().await;
    for resource in resources.all() {
        assert_eq!(
            resource.read("1"),
            (AccessResult::Done, String::new()),
            "{resource}: there is nothing yet"
        );
        assert_eq!(
            resource.write(WriteCheck::Token, "1", "first holder"),
            AccessResult::Done,
            "{resource}"
        );

        assert_eq!(
            resource.read("2"),
            (AccessResult::Done, "first holder".to_owned()),
            "{resource}"
        );
        assert_eq!(
            resource.write(WriteCheck::Token, "1", "too late"),
            AccessResult::Refused,
            "{resource}"
        );

        assert_eq!(
            resource.read("1"),
            (AccessResult::Done, "first holder".to_owned()),
            "{resource}: they may share the lock"
        );
        assert_eq!(
            resource.write(WriteCheck::Token, "1", "still too late"),
            AccessResult::Refused,
            "{resource}"
        );

        assert_eq!(
            resource.write(WriteCheck::Token, "3", "writer"),
            AccessResult::Done,
            "{resource}"
        );
        assert_eq!(
            resource.read("2").0,
            AccessResult::Refused,
            "{resource}: a later holder has written"
        );
        assert_eq!(resource.read("4"), (AccessResult::Done, "writer".to_owned()), "{resource}");
        assert_eq!(resource.read("3"), (AccessResult::Done, "writer".to_owned()), "{resource}");
        assert_eq!(resource.value(WriteCheck::Token), "writer", "{resource}");
    }
}

/// Data that older versions of the examples wrote has only the highest token, and must still work.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn data_written_before_fenced_reads_existed_still_works() {
    if !Postgres::is_installed() {
        return;
    }

    let resources = RunningResources::start().await;
    let [redis, postgres, _] = resources.all();
    resources.redis.cli(&["HSET", NAME, "token", "7", "value", "old"]);
    resources.postgres.sql("DROP TABLE fenced");
    resources
        .postgres
        .sql("CREATE TABLE fenced (name text PRIMARY KEY, token bigint NOT NULL, value text)");
    resources.postgres.sql(&format!("INSERT INTO fenced VALUES ('{NAME}', 7, 'old')"));

    for resource in [redis, postgres] {
        assert_eq!(resource.read("6").0, AccessResult::Refused, "{resource}");
        assert_eq!(resource.read("9"), (AccessResult::Done, "old".to_owned()), "{resource}");
        assert_eq!(resource.read("8"), (AccessResult::Done, "old".to_owned()), "{resource}");
        assert_eq!(resource.read("6").0, AccessResult::Refused, "{resource}");

        assert_eq!(
            resource.write(WriteCheck::Token, "8", "late"),
            AccessResult::Refused,
            "{resource}"
        );
        assert_eq!(resource.write(WriteCheck::Token, "9", "new"), AccessResult::Done, "{resource}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn an_invalid_token_is_an_error_and_changes_nothing() {
    if !Postgres::is_installed() {
        return;
    }

    let resources = RunningResources::start().await;
    let numbers = ["0", "-1", "9007199254740992", "99999999999999999999"];
    let texts = ["", "x", "1e3", "1.5", "0x10", "+5", "3, 4", " 7 8"];
    let [redis, postgres, service] = resources.all();

    for token in numbers.iter().chain(&texts) {
        for resource in [&redis, &service] {
            let result = resource.write(WriteCheck::Token, token, "x");
            assert!(result.is_error(), "{resource}: {token:?}: {result:?}");
            assert!(resource.read(token).0.is_error(), "{resource}: {token:?}");
        }
    }

    // Other strings would already fail to parse as a `bigint`.
    for token in numbers.iter().chain(&["NULL"]) {
        let result = postgres.write(WriteCheck::Token, token, "x");
        assert!(result.is_error(), "{token:?}: {result:?}");
        assert!(postgres.read(token).0.is_error(), "{token:?}");
    }

    assert_eq!(resources.redis.cli(&["EXISTS", NAME]), "0");
    assert_eq!(resources.postgres.sql("SELECT count(*) FROM fenced"), "0");
    assert_eq!(service.value(WriteCheck::Token), "");
    assert_eq!(service.write(WriteCheck::Token, "1", "y"), AccessResult::Done, "nothing was seen");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn rejections_report_the_reason_and_the_highest_token() {
    if !Postgres::is_installed() {
        return;
    }

    let resources = RunningResources::start().await;
    let [redis, _, service] = resources.all();
    let put = |headers: &str| {
        let (status, body) = http(resources.http, "PUT", "/document", headers, "value");
        (status, serde_json::from_str::<Value>(&body).unwrap_or_default())
    };

    let (status, body) = put("");
    assert_eq!(status, 400, "{body}");
    assert_eq!(body["error"], "missing_token", "{body}");

    let (status, body) = put("Fencing-Token: 33\r\nFencing-Token: 34\r\n");
    assert_eq!(status, 400, "{body}");
    assert_eq!(body["error"], "bad_token", "{body}");

    assert_eq!(put("Fencing-Token: 34\r\n").0, 204);
    let (status, body) = put("Fencing-Token: 33\r\n");
    assert_eq!(status, 412, "{body}");
    assert_eq!(body["error"], "stale_token", "{body}");
    assert_eq!(body["token"], 33, "{body}");
    assert_eq!(body["highest"], 34, "{body}");
    assert!(
        body["message"].as_str().is_some_and(|text| text.contains("33") && text.contains("34")),
        "{body}"
    );
    assert_eq!(service.value(WriteCheck::Token), "value");

    // The script also returns the highest token without losing precision.
    assert_eq!(redis.write(WriteCheck::Token, &MAX_TOKEN.to_string(), "value"), AccessResult::Done);
    let Resource::Redis { port } = redis else { panic!("{redis}") };
    assert_eq!(port, resources.redis.port);
    let script = super::resource::example("fenced_set.lua");
    let reply = resources.redis.cli(&["--eval", script.to_str().unwrap(), NAME, ",", "33", "late"]);
    assert_eq!(reply, format!("0\n{MAX_TOKEN}"));
}
