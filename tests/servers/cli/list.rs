//! Tests that `redlockd list` combines all pages into one listing, as text and as JSON.

use std::process::Stdio;

use super::{DONE, UNAVAILABLE, USAGE, assert_failed, assert_succeeded, fields, objects};
use crate::support::*;

/// Asserts that `list -o json` succeeded and returns the lock names that it printed.
#[track_caller]
fn names(output: &CommandOutput) -> Vec<String> {
    assert_succeeded(output);
    objects(output).iter().map(|lock| lock["name"].as_str().unwrap().to_owned()).collect()
}

#[tokio::test]
async fn list_fetches_all_pages() {
    let Deployment { mut cluster, proxy } = Deployment::nodes(3).patient().start().await;

    let nothing = run(&proxy, &["list", "-o", "json"]);
    assert_succeeded(&nothing);
    assert_eq!(nothing.stdout, "");
    assert_contains(&run(&proxy, &["list"]).stdout, &["NAME", "0 locks\n"]);

    seed_locks(&cluster.nodes, "orders/", 25);
    let acquire = ["acquire", "orders/0", "--ttl", "4m", "--owner", "bob", "-o", "json"];
    let granted = objects(&run(&proxy, &acquire)).remove(0);
    assert_eq!(run(&proxy, &["acquire", "users/1", "--ttl", "4m"]).code, DONE);
    until("the locks on every node", || async {
        (cluster.keys_on(&[0, 1, 2]).len() == 3 * 27).then_some(())
    })
    .await;

    let mut expected: Vec<String> = (0..=25).map(|number| format!("orders/{number}")).collect();
    expected.sort();
    for size in ["1", "7", "1000"] {
        assert_eq!(
            names(&run(&proxy, &["list", "orders/", "--page-size", size, "-o", "json"])),
            expected,
            "{size}"
        );
    }
    assert_eq!(names(&run(&proxy, &["list", "-o", "json"])).len(), 27);

    for limit in [1, 12, 26] {
        let output = run(
            &proxy,
            &["list", "orders/", "--page-size", "5", "--limit", &limit.to_string(), "-o", "json"],
        );
        assert_eq!(names(&output), expected[..limit]);
    }

    let output = run(&proxy, &["list", "orders/", "-o", "json"]);
    let locks = objects(&output);
    assert_eq!(
        fields(&locks[0]),
        ["name", "owner", "time_left_ms", "fencing_token", "waiters", "nodes", "lease", "revoked"]
    );
    assert_eq!(locks[0]["owner"], "bob");
    assert_eq!(locks[0]["fencing_token"], granted["fencing_token"]);
    assert_eq!(locks[0]["waiters"], 0);
    assert_eq!(locks[0]["nodes"], 3);

    let left = locks[0]["time_left_ms"].as_u64().unwrap();
    assert!(left > 60_000 && left < 240_000, "{left}");
    assert_eq!(
        fields(&locks[1]),
        ["name", "owner", "time_left_ms", "waiters", "nodes", "lease", "revoked"]
    );
    assert_eq!(locks[1]["owner"], "ann");

    let table = run(&proxy, &["list", "orders/"]).stdout;
    let lines: Vec<Vec<&str>> =
        table.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(lines[0], ["NAME", "OWNER", "LEFT", "NODES", "WAITERS"]);
    assert_eq!(lines[1][..2], ["orders/0", "bob"]);
    assert_eq!(lines[1][lines[1].len() - 2..], ["3", "0"]);
    assert_eq!(lines.len(), 28);
    assert_eq!(lines[27], ["26", "locks"]);

    assert_contains(
        &run(&proxy, &["list", "--limit", "1"]).stdout,
        &["1 lock; stopped at --limit, so more locks may exist"],
    );
    assert!(!table.contains(&format!("{:032x}", 4_097)), "a secret: {table}");

    for args in [["--limit", "0"], ["--page-size", "0"], ["--page-size", "1001"]] {
        assert_failed(&run(&proxy, &[&["list"], &args[..]].concat()), USAGE, &args);
    }
    assert_failed(&run(&proxy, &["list", "a\nb"]), USAGE, &["INVALID_ARGUMENT", "prefix"]);

    cluster.nodes.iter_mut().skip(1).for_each(Redis::kill);
    assert_failed(
        &run(&proxy, &["list"]),
        UNAVAILABLE,
        &["UNAVAILABLE", "2 of 3", &cluster.nodes[1].address()],
    );
}

#[tokio::test]
async fn list_succeeds_when_its_output_pipe_is_closed() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    seed_locks(&cluster.nodes, "a", 3_000);

    let mut command = redlockd();
    command
        .args(["list", "--page-size", "100", "--server", &proxy.url()])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut list = command.spawn().unwrap();
    drop(list.stdout.take());

    let output: CommandOutput = list.wait_with_output().unwrap().into();
    assert_succeeded(&output);
}

/// `LIST_LOCKS=20000` measures larger listings.
#[tokio::test]
async fn list_cost_is_linear_in_the_number_of_locks() {
    let locks = std::env::var("LIST_LOCKS").map_or(200, |text| text.parse().unwrap());
    let page_size = (locks / 2).min(1_000).to_string();

    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let count = |node: &Redis| {
        ["scan", "get", "pttl"].map(|command| node.command_count(command)).iter().sum::<u64>()
    };
    let commands = || cluster.nodes.iter().map(count).sum::<u64>();

    let mut seeded = 0;
    let [few, many] = [locks, 10 * locks].map(|total| {
        // A long script would make the proxy treat the node as down.
        while seeded < total {
            let batch = (total - seeded).min(2_000);
            seed_locks(&cluster.nodes, &format!("{seeded}/"), batch);
            seeded += batch;
        }

        let before = commands();
        assert_contains(
            &run(&proxy, &["list", "--page-size", &page_size]).stdout,
            &[&format!("\n{total} locks\n")],
        );
        commands() - before
    });

    println!("{few} Redis commands for {locks} locks, {many} for {}", 10 * locks);
    assert!(many <= 12 * few, "{few} and {many} commands");
}

#[tokio::test]
async fn filters_match_every_holder_of_a_shared_lock() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;

    for (owner, ttl) in [("app@web-1:1", "3m"), ("app@web-2:2", "4m")] {
        assert_eq!(
            run(proxy, &["acquire", "config", "--shared", "--ttl", ttl, "--owner", owner]).code,
            DONE
        );
    }
    assert_eq!(
        run(proxy, &["acquire", "other", "--ttl", "4m", "--owner", "app@web-10:3"]).code,
        DONE
    );

    // A small limit selects sorted pages.
    for limit in ["10", "10000"] {
        for filter in [["--owner", "app@web-1:1"], ["--host", "web-1"], ["--host", "WEB-2"]] {
            let args = ["list", filter[0], filter[1], "--limit", limit, "-o", "json"];
            assert_eq!(names(&run(proxy, &args)), ["config"], "{filter:?}");
        }
    }

    let shown = until("the filtered overview", async || {
        Some(run(proxy, &["top", "--host", "web-1"]).stdout)
            .filter(|shown| shown.contains("\n1 lock"))
    })
    .await;
    assert!(shown.contains("app@web-1:1 +1"), "{shown}");
    assert!(!shown.contains("other"), "{shown}");

    assert_failed(
        &run(proxy, &["list", "--host", "app@web-1"]),
        USAGE,
        &["app@web-1", "only the host name"],
    );
}
