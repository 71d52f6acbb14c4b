//! Tests that a long hold survives restarts, a node list change and a prefix migration.

use std::time::Duration;

use super::*;

const THREE_SECOND_TTL: [&str; 4] = ["--limits-max-ttl", "3s", "--limits-default-ttl", "3s"];

fn short_request() -> proto::AcquireRequest {
    proto::AcquireRequest { ttl: seconds(3), ..request_for("eu/report") }
}

/// Waits until every lease has expired, and asserts that the hold still refuses callers.
async fn assert_hold_is_in_force(proxy: &Proxy) {
    tokio::time::sleep(Duration::from_secs(4)).await;
    let refusal = until("a refusal with the reason", || async {
        match proxy.client().await.acquire(short_request()).await.ok()?.into_inner().outcome? {
            proto::acquire_response::Outcome::Contended(refusal) => {
                (refusal.reason == "ran today").then_some(refusal)
            }
            proto::acquire_response::Outcome::Granted(_) => panic!("the hold is lost"),
        }
    })
    .await;

    assert!(
        (22 * 3_600..=23 * 3_600).contains(&std_duration(refusal.hold_left).as_secs()),
        "{refusal:?}"
    );
}

#[tokio::test]
async fn a_hold_of_23_hours_survives_maintenance() {
    let flags = [&THREE_SECOND_TTL[..], &["--nodes-names", "n1,n2,n3"]].concat();
    let mut groups = TwoGroups::bootstrap("", &flags).await;
    let proxy = groups.start_proxy(&[]).await;

    let job = [
        "run",
        "eu/report",
        "--ttl",
        "3s",
        "-w",
        "1m",
        "--at-most-every",
        "23h",
        "--reason",
        "ran today",
        "--",
        "true",
    ];
    let output: CommandOutput =
        redlockd().env("REDLOCKD_SERVER", proxy.url()).args(job).output().unwrap().into();
    assert_eq!(output.code, 0, "{}", output.stderr);

    for node in &mut groups.default.nodes[..3] {
        node.restart_empty();
        until("the node to store the hold", || async {
            node.pttl("eu/report").filter(|ms| *ms > 0)
        })
        .await;
        until("the node to vote", || async {
            (proxy.nodes().await.groups[0].voting == 3).then_some(())
        })
        .await;
    }
    assert_hold_is_in_force(&proxy).await;

    for list in ["n1,n2", "n2,n3"] {
        let changed = run(&proxy, &["nodes", "set", list]);
        assert_eq!(changed.code, 0, "{}", changed.stderr);
    }
    groups.default.nodes[0].kill();
    assert_hold_is_in_force(&proxy).await;

    until("the migration", || async {
        (run(&proxy, &["groups", "move", "eu/", "eu"]).code == 0).then_some(())
    })
    .await;
    groups.default.nodes[1..].iter().for_each(|node| drop(node.cli(&["DEL", "lock:eu/report"])));
    assert_hold_is_in_force(&proxy).await;

    assert_eq!(run(&proxy, &["revoke", "eu/report", "--now", "--reason", "run again"]).code, 0);
    let request = proto::AcquireRequest { wait: seconds(120), ..short_request() };
    granted(&mut proxy.client().await, request).await;
}

#[tokio::test]
async fn a_migration_moves_the_holds_of_another_key_prefix() {
    let flags = [&THREE_SECOND_TTL[..], &["--nodes-key-prefix", "billing:"]].concat();
    let groups = TwoGroups::bootstrap("", &flags).await;
    let other = groups.start_proxy(&[]).await;

    let request = proto::AcquireRequest {
        mode: proto::LockMode::Hold.into(),
        hold_for: seconds(3_600),
        ..short_request()
    };
    granted(&mut other.client().await, request).await;
    let lists_prefix = |node: &Redis| node.cli(&["GET", "redlockd:member"]).contains("billing:");
    until("the prefix to be stored", || async {
        groups.default.nodes.iter().all(lists_prefix).then_some(())
    })
    .await;
    drop(other);

    let proxy = groups.start_proxy(&["--nodes-key-prefix", "lock:"]).await;
    until("the migration", || async {
        (run(&proxy, &["groups", "move", "eu/", "eu"]).code == 0).then_some(())
    })
    .await;

    let has_hold = |node: &&Redis| node.cli(&["EXISTS", "billing:eu/report"]) == "1";
    assert!(groups.eu.nodes.iter().filter(has_hold).count() >= 2);
}
