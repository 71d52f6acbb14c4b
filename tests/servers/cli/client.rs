//! Tests the client commands against a proxy: outcomes, output formats, exit codes and the ways to
//! pass a lock ID.

use std::io::Write;
use std::process::Stdio;

use serde_json::{Value, json};

use super::{CONFLICT, DONE, TEMPORARY, UNAVAILABLE, USAGE, assert_failed, fields, objects};
use crate::support::*;

/// Runs a command with `-o json`, checks its exit code, and returns the single object that it
/// prints.
#[track_caller]
fn run_json(proxy: &Proxy, args: &[&str], code: i32) -> Value {
    let output = run(proxy, &[args, &["-o", "json"]].concat());
    assert_eq!(output.code, code, "{args:?}: {}{}", output.stdout, output.stderr);

    assert_eq!(output.stderr, "", "an answer is no error");
    let mut objects = objects(&output);
    assert_eq!(objects.len(), 1, "{}", output.stdout);
    objects.remove(0)
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a text")
}

#[tokio::test]
async fn every_outcome_has_its_json_fields_and_exit_code() {
    let Deployment { mut cluster, proxy } =
        Deployment::nodes(3).counter_server().patient().start().await;
    let acquire = ["acquire", "orders/42", "--ttl", "2m", "--owner", "ann"];

    let granted = run_json(&proxy, &acquire, DONE);
    assert_eq!(
        fields(&granted),
        ["outcome", "name", "lock_id", "fencing_token", "validity_ms", "served_for_ms"]
    );
    assert_eq!(granted["outcome"], "granted");
    assert_eq!(granted["name"], "orders/42");
    assert!(granted["fencing_token"].as_u64().unwrap() > 0);
    let validity = granted["validity_ms"].as_u64().unwrap();
    assert!(validity > 60_000 && validity <= 119_758, "{validity}");
    let lock_id = text(&granted["lock_id"]);

    let contended = run_json(&proxy, &acquire, CONFLICT);
    assert_eq!(fields(&contended), ["outcome", "name", "owner", "retry_after_ms", "place_in_line"]);
    assert_eq!(contended["outcome"], "contended");
    assert_eq!(contended["owner"], "ann");
    assert!(contended["retry_after_ms"].as_u64().unwrap() > 0);

    until("the lock on every node", || async {
        (cluster.keys_on(&[0, 1, 2]).len() == 3).then_some(())
    })
    .await;
    let held = run_json(&proxy, &["get", "orders/42"], DONE);
    assert_eq!(
        fields(&held),
        [
            "outcome",
            "name",
            "owner",
            "time_left_ms",
            "fencing_token",
            "lease",
            "revoked",
            "waiters",
            "line",
            "votes"
        ]
    );
    assert_eq!(held["fencing_token"], granted["fencing_token"]);
    assert_eq!(held["outcome"], "held");
    assert_eq!(held["owner"], "ann");
    let votes = held["votes"].as_array().unwrap();
    for (vote, node) in votes.iter().zip(&cluster.nodes) {
        assert_eq!(fields(vote), ["node", "state", "owner", "time_left_ms"]);
        assert_eq!(vote["node"], node.address());
        assert_eq!(vote["state"], "holder");
    }
    assert_eq!(votes.len(), 3);

    let renewed = run_json(&proxy, &["renew", lock_id, "--ttl", "4m"], DONE);
    assert_eq!(fields(&renewed), ["outcome", "validity_ms", "served_for_ms"]);
    assert_eq!(renewed["outcome"], "renewed");
    assert!(renewed["validity_ms"].as_u64().unwrap() > 120_000);

    let released = run_json(&proxy, &["release", lock_id], DONE);
    assert_eq!(released, json!({ "outcome": "released" }));
    assert_eq!(run_json(&proxy, &["release", lock_id], CONFLICT), json!({ "outcome": "not_held" }));
    let lost = run_json(&proxy, &["renew", lock_id], CONFLICT);
    assert_eq!(fields(&lost), ["outcome", "validity_ms", "served_for_ms"]);
    assert_eq!(lost["outcome"], "lost");
    assert_eq!(lost["validity_ms"], 0);

    cluster.wait_for_no_keys().await;
    let free = run_json(&proxy, &["get", "orders/42"], DONE);
    assert_eq!(fields(&free), ["outcome", "name", "waiters", "line", "votes"]);
    assert_eq!(free["outcome"], "free");
    assert_eq!(free["votes"][0]["state"], "free");

    cluster.counter_mut().kill();
    let without_token = run_json(&proxy, &["acquire", "orders/43", "--best-effort-token"], DONE);
    assert_eq!(
        fields(&without_token),
        ["outcome", "name", "lock_id", "no_token", "validity_ms", "served_for_ms"]
    );
    assert_eq!(fields(&without_token["no_token"]), ["reason"]);
}

#[tokio::test]
async fn text_output_reports_the_same_outcomes() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;

    let granted = run(&proxy, &["acquire", "orders/42", "--ttl", "2m"]);
    assert_eq!(granted.code, DONE, "{}", granted.stderr);
    let lock_id = granted
        .stdout
        .split_whitespace()
        .find(|word| word.starts_with("rl1_"))
        .expect("a lock id")
        .to_owned();
    assert_contains(&granted.stdout, &["granted", "orders/42", "token"]);

    let contended = run(&proxy, &["acquire", "orders/42"]);
    assert_eq!(contended.code, CONFLICT);
    // The default label is user@host:pid.
    assert_contains(&contended.stdout, &["contended", "orders/42", "@", ":"]);

    let got = run(&proxy, &["get", "orders/42"]);
    assert_contains(&got.stdout, &["held", "orders/42", "@", &cluster.nodes[0].address()]);
    assert!(!got.stdout.contains(&lock_id[4..]), "{}", got.stdout);

    let released = run(&proxy, &["release", &lock_id]);
    assert_eq!(released.code, DONE, "{}", released.stderr);
    assert_eq!(released.stdout.trim(), "released");

    let again = run(&proxy, &["release", &lock_id]);
    assert_eq!(again.code, CONFLICT);
    assert_contains(&again.stdout, &["not held"]);
}

#[tokio::test]
async fn a_lock_id_comes_from_the_argument_the_environment_or_standard_input() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let acquire = || {
        text(&run_json(&proxy, &["acquire", "orders/42", "--ttl", "2m"], DONE)["lock_id"])
            .to_owned()
    };
    let piped = |args: &[&str], input: &str| -> CommandOutput {
        let mut command = redlockd();
        command
            .args(args)
            .args(["--server", &proxy.url()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        child.wait_with_output().unwrap().into()
    };
    let with_variable = |args: &[&str], lock_id: &str| -> CommandOutput {
        redlockd()
            .args(args)
            .args(["--server", &proxy.url()])
            .env("REDLOCK_LOCK_ID", lock_id)
            .output()
            .unwrap()
            .into()
    };

    let lock_id = acquire();
    assert_eq!(run(&proxy, &["renew", &lock_id]).code, DONE);
    assert_eq!(with_variable(&["renew", "--ttl", "1m"], &lock_id).code, DONE);
    assert_eq!(piped(&["renew", "-"], &format!("{lock_id}\n")).code, DONE);
    assert_eq!(run(&proxy, &["release", &lock_id]).code, DONE);

    let lock_id = acquire();
    assert_eq!(with_variable(&["release"], &lock_id).code, DONE);

    let lock_id = acquire();
    assert_eq!(piped(&["release", "-"], &format!("{lock_id}\n")).code, DONE);
    cluster.wait_for_no_keys().await;

    // The argument takes precedence over the environment variable.
    let stale = lock_id;
    let lock_id = acquire();
    assert_eq!(with_variable(&["release", &lock_id], &stale).code, DONE);

    for command in ["release", "renew"] {
        assert_failed(&run(&proxy, &[command]), USAGE, &["lock id", "REDLOCK_LOCK_ID", "-"]);
        assert_failed(&piped(&[command, "-"], ""), USAGE, &["lock_id", "empty"]);

        // Error messages must never include the lock ID.
        let garbled = format!("{lock_id}x");
        let output = run(&proxy, &[command, &garbled]);
        assert_failed(&output, USAGE, &["INVALID_ARGUMENT", "lock_id", "truncated or modified"]);
        assert!(!output.stderr.contains(&lock_id[4..]), "{}", output.stderr);
    }

    let help =
        redlockd().args(["release", "--help"]).env("REDLOCK_LOCK_ID", &lock_id).output().unwrap();
    assert!(
        !String::from_utf8_lossy(&help.stdout).contains(&lock_id),
        "the help shows the variable's value"
    );
}

#[tokio::test]
async fn invalid_arguments_exit_with_64() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let cases: [(&[&str], &[&str]); 9] = [
        (&["acquire", "orders/42", "--frobnicate"], &["--frobnicate"]),
        (&["frobnicate"], &["frobnicate"]),
        (&["acquire"], &["NAME"]),
        (&["acquire", "orders/42", "--ttl", "soon"], &["soon", "--ttl"]),
        (&["acquire", "orders/42", "-o", "xml"], &["xml", "json"]),
        (&["acquire", ""], &["INVALID_ARGUMENT", "name", "empty"]),
        (&["acquire", "orders/42", "--ttl", "9ms"], &["INVALID_ARGUMENT", "ttl", "9ms", "10ms"]),
        (&["acquire", "orders/42", "--owner", "a;b"], &["INVALID_ARGUMENT", "owner", "a;b"]),
        (&["get", "redlockd:x"], &["INVALID_ARGUMENT", "name", "redlockd:x"]),
    ];

    for (args, fragments) in cases {
        assert_failed(&run(&deployment.proxy, args), USAGE, fragments);
        assert_failed(&run(&deployment.proxy, &[args, &["-o", "json"]].concat()), USAGE, &[]);
    }

    let nothing: CommandOutput = redlockd().output().unwrap().into();
    assert_failed(&nothing, USAGE, &["acquire", "serve"]);

    let bad_server: CommandOutput =
        redlockd().args(["get", "x", "--server", "http://"]).output().unwrap().into();
    assert_failed(&bad_server, USAGE, &["--server", "http://127.0.0.1:50051"]);

    for flag in ["--help", "--version"] {
        let output: CommandOutput = redlockd().arg(flag).output().unwrap().into();
        assert_eq!(output.code, DONE, "{flag}");
        assert_eq!(output.stderr, "", "{flag}");
        assert_contains(&output.stdout, &["redlockd"]);
    }
}

#[tokio::test]
async fn missing_proxy_or_quorum_exits_with_69() {
    let server = format!("127.0.0.1:{}", free_port());
    for args in [
        &["acquire", "orders/42"][..],
        &["get", "orders/42"],
        &["list"],
        &["watch"],
        &["nodes"],
        &["release", "x"],
        &["renew", "x"],
    ] {
        let output: CommandOutput =
            redlockd().args(args).args(["--server", &server]).output().unwrap().into();
        assert_failed(&output, UNAVAILABLE, &[&server, "refused", "redlockd dev", "--server"]);

        // Also by its variable.
        let output: CommandOutput = redlockd()
            .args(args)
            .env("REDLOCKD_SERVER", format!("http://{server}"))
            .output()
            .unwrap()
            .into();
        assert_failed(&output, UNAVAILABLE, &[&server]);
    }

    let Deployment { mut cluster, proxy } = Deployment::nodes(3).patient().start().await;

    // One that answers is enough.
    let both = format!("{server},{}", proxy.url());
    let output: CommandOutput =
        redlockd().args(["get", "orders/42", "--server", &both]).output().unwrap().into();
    assert_eq!(output.code, DONE, "{}", output.stderr);

    cluster.nodes[0].kill();
    cluster.nodes[2].kill();
    let output = run(&proxy, &["acquire", "orders/42", "-o", "json"]);
    assert_failed(
        &output,
        UNAVAILABLE,
        &["UNAVAILABLE", "2 of 3", &cluster.nodes[0].address(), &cluster.nodes[2].address()],
    );
}

#[tokio::test]
async fn overloaded_proxy_exits_with_75() {
    let deployment =
        Deployment::nodes(1).patient().flags(&["--limits-max-waiters-per-name", "1"]).start().await;
    let proxy = &deployment.proxy;
    let mut client = proxy.client().await;
    granted(
        &mut client,
        redlockd::proto::AcquireRequest { ttl: seconds(240), ..request_for("orders/42") },
    )
    .await;

    let mut waiting = redlockd();
    waiting.args(["acquire", "orders/42", "--wait", "1h", "--server", &proxy.url()]);
    let _waiting = Process::spawn(waiting.stdout(Stdio::null()).stderr(Stdio::null()));
    proxy.wait_for_metric("redlock_waiters", 1).await;

    let output = run(proxy, &["acquire", "orders/42", "--wait", "1h"]);
    assert_failed(&output, TEMPORARY, &["RESOURCE_EXHAUSTED", "max_waiters_per_name"]);

    assert_eq!(run_json(proxy, &["acquire", "orders/42"], CONFLICT)["place_in_line"], 1);
    assert_eq!(run_json(proxy, &["get", "orders/42"], DONE)["waiters"], 1);
}

#[tokio::test]
async fn acquire_waits_for_the_lock() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let first = run_json(proxy, &["acquire", "orders/42", "--ttl", "4m"], DONE);

    let mut second = redlockd();
    second
        .args(["acquire", "orders/42", "-w", "4m", "-o", "json", "--server", &proxy.url()])
        .stdout(Stdio::piped());
    let second = second.spawn().unwrap();
    proxy.wait_for_metric("redlock_waiters", 1).await;

    assert_eq!(run(proxy, &["release", text(&first["lock_id"])]).code, DONE);
    let second = tokio::task::spawn_blocking(|| second.wait_with_output().unwrap()).await.unwrap();
    let second: CommandOutput = second.into();

    assert_eq!(second.code, DONE, "{}", second.stderr);
    let second = &objects(&second)[0];
    assert_eq!(second["outcome"], "granted");
    assert!(second["fencing_token"].as_u64() > first["fencing_token"].as_u64());

    let timed_out = run_json(proxy, &["acquire", "orders/42", "--wait", "300ms"], CONFLICT);
    assert_eq!(timed_out["outcome"], "contended");
}

#[tokio::test]
async fn nodes_has_a_line_for_each_server() {
    let Deployment { mut cluster, proxy } =
        Deployment::nodes(3).counter_server().patient().start().await;
    cluster.nodes[1].kill();
    until("a dead node", || async {
        proxy.nodes().await.nodes[1].detail.contains("refused").then_some(())
    })
    .await;

    let output = run(&proxy, &["nodes", "-o", "json"]);
    assert_eq!(output.code, DONE, "{}", output.stderr);
    let lines = objects(&output);
    let servers: Vec<&Redis> = cluster.nodes.iter().chain([cluster.counter()]).collect();
    assert_eq!(lines.len(), servers.len());
    for (line, server) in lines.iter().zip(&servers) {
        let names = [
            "node",
            "role",
            "state",
            "detail",
            "version",
            "run_id",
            "uptime_ms",
            "round_trip_ms",
            "queued",
            "in_flight",
            "restarts",
            "quarantine_left_ms",
            "clock_offset_ms",
            "clock_drift_ratio",
            "votes_lost",
            "group",
        ];
        let added: &[&str] =
            if text(&line["role"]) == "lock" { &["name", "settings"] } else { &["settings"] };
        assert_eq!(fields(line), [&names, added].concat());

        assert_eq!(text(&line["node"]), server.address());
        assert_contains(text(&line["version"]), &["."]);
    }

    let column = |name: &str| lines.iter().map(|line| text(&line[name])).collect::<Vec<_>>();
    assert_eq!(column("role"), ["lock", "lock", "lock", "fence"]);
    assert_eq!(column("state"), ["up", "down", "up", "up"]);
    assert_contains(text(&lines[1]["detail"]), &["refused"]);

    let table = run(&proxy, &["nodes"]).stdout;
    for server in servers {
        assert!(table.lines().any(|line| line.contains(&server.address())), "{table}");
    }
    assert_contains(
        &table,
        &["down", "refused", "2 of 3 nodes can vote", "(quorum: 2)", "COUNTER SERVER"],
    );
}

#[tokio::test]
async fn text_output_fits_80_columns_without_truncating_names() {
    let Deployment { mut cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let name = format!("orders/{}/42", "x".repeat(60));
    let owner = format!("app@{}:7", "y".repeat(64));
    let acquire = |more: &[&str]| {
        run(&proxy, &[&["acquire", &name, "--ttl", "2m", "--owner", &owner], more].concat()).code
    };

    assert_eq!(acquire(&[]), DONE);
    let slot = ["acquire", "pool", "--slots", "3", "--ttl", "2m", "--owner", &owner];
    assert_eq!(run(&proxy, &slot).code, DONE);
    let shared = ["acquire", "config", "--shared", "--ttl", "2m", "--owner", &owner];
    assert_eq!(run(&proxy, &shared).code, DONE);
    assert_eq!(acquire(&["-w", "100ms"]), CONFLICT);

    cluster.nodes[2].kill();
    until("a dead node", || async {
        proxy.nodes().await.nodes[2].detail.contains("refused").then_some(())
    })
    .await;

    let cases: [(&[&str], &[&str]); 7] = [
        (&["get", &name], &[&name, &owner]),
        (&["get", "pool", "--slots", "3"], &["pool", &owner]),
        (&["get", "config"], &["config", &owner]),
        (&["list"], &[&name, &owner]),
        (&["history", &name], &[&owner]),
        (&["history"], &[&name, &owner]),
        (&["nodes"], &["refused", "VERSION"]),
    ];

    for (args, fragments) in cases {
        let output = run(&proxy, args);
        assert_eq!(output.code, DONE, "{}", output.stderr);
        assert_contains(&output.stdout, fragments);
        assert!(
            output.stdout.lines().all(|line| line.chars().count() <= 80),
            "{args:?}:\n{}",
            output.stdout
        );
    }
}

/// Returns an iterator over the output lines of a running command.
fn lines_of(watch: &mut Process) -> std::io::Lines<std::io::BufReader<std::process::ChildStdout>> {
    std::io::BufRead::lines(std::io::BufReader::new(watch.stdout()))
}

#[tokio::test]
async fn watch_prints_lock_events_as_they_happen() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let watch = |args: &[&str]| {
        let server = ["--server", &proxy.url()].map(str::to_owned);
        Process::spawn(
            redlockd()
                .arg("watch")
                .args(args)
                .args(server)
                .stdin(Stdio::null())
                .stdout(Stdio::piped()),
        )
    };

    let mut as_text = watch(&["orders/42"]);
    let mut as_json = watch(&["--prefix", "orders/", "-o", "json"]);
    // A gap comes first if the subscriptions take more than a second.
    let is_gap = |line: &std::io::Result<String>| line.as_ref().unwrap().contains("gap");
    let mut text_lines = lines_of(&mut as_text).skip_while(is_gap);
    let mut json_lines = lines_of(&mut as_json).skip_while(is_gap);
    let mut next = || (text_lines.next().unwrap().unwrap(), json_lines.next().unwrap().unwrap());
    let json = |line: &str| serde_json::from_str::<Value>(line).unwrap();

    let (text, object) = next();
    assert_eq!(text, "complete: all lock events are reported from now on");
    assert_eq!(json(&object), json!({"kind": "complete"}));

    let granted = run_json(proxy, &["acquire", "orders/42", "--ttl", "1m", "--owner", "ann"], DONE);
    let (text, object) = next();
    assert_eq!(text, "granted: orders/42 to ann for 1m");
    assert_eq!(
        json(&object),
        json!({"kind": "granted", "name": "orders/42", "owner": "ann", "ttl_ms": 60_000})
    );

    run_json(proxy, &["release", granted["lock_id"].as_str().unwrap()], DONE);
    let (text, object) = next();
    assert_eq!(text, "released: orders/42");
    assert_eq!(json(&object), json!({"kind": "released", "name": "orders/42"}));

    proxy.process.signal(nix::sys::signal::Signal::SIGTERM);
    assert_eq!(as_text.wait_for_exit().await.code(), Some(UNAVAILABLE));
    assert_failed(&run(proxy, &["watch", "a", "--prefix", "b"]), USAGE, &["--prefix"]);
}
