//! Tests that the debug log explains each lock operation, and contains no secret.

use redlockd::proto;
use redlockd_cluster::coordinator::lock_id::LockId;

use crate::support::*;

/// A lock name that would look like an additional field if the log did not escape it.
const NAME: &str = r#"orders/42" outcome="granted"#;

/// Returns the latest log line of `operation` on the lock `name`.
///
/// The proxy writes the line before its response, so there is no need to wait.
#[track_caller]
fn last_line(proxy: &Proxy, operation: &str, name: &str) -> String {
    let log = proxy.log();
    let start = format!("operation_log: {operation} name={name:?} ");
    let Some(line) = log.lines().rfind(|line| line.contains(&start)) else {
        panic!("expected {start:?} in: {log}");
    };
    assert_contains(line, &["DEBUG"]);
    line.to_owned()
}

/// Asserts that `line` lists all three nodes, and `vote` for a quorum. The slowest node's reply can
/// arrive after the decision.
#[track_caller]
fn assert_quorum_voted(line: &str, cluster: &Cluster, vote: &str) {
    assert_contains(line, &[r#"quorum="2 of 3""#]);

    let mut votes = 0;
    for node in &cluster.nodes {
        let address = node.address();
        // Other nodes with the same vote can follow the address.
        let reply = line.rsplit_once(&address).and_then(|(_, rest)| rest.split_once(": "));
        let (_, reply) = reply.unwrap_or_else(|| panic!("expected {address} in: {line}"));
        votes += usize::from(reply.starts_with(vote));
    }
    assert!(votes >= 2, "expected a quorum of {vote:?} in: {line}");
}

/// Waits for the log line of a phase change that contains `phases`.
async fn wait_for_phase_change(proxy: &Proxy, phases: &str) {
    let line = until(phases, || async {
        proxy.log().lines().find(|line| line.contains(phases)).map(str::to_owned)
    })
    .await;
    assert_contains(&line, &["DEBUG", "node changed its phase node=", " from="]);
}

async fn assert_log_explains_operations(level: &str) {
    let Deployment { mut cluster, proxy } =
        Deployment::nodes(3).patient().flags(&["--log-level", level]).start().await;
    // The holder's own proxy could refuse a competitor from its cache, without any votes.
    let other = cluster.proxy().start().await;
    let mut client = proxy.client().await;
    let mut competitor = other.client().await;

    let grant =
        granted(&mut client, proto::AcquireRequest { ttl: seconds(30), ..request_for(NAME) }).await;
    let line = last_line(&proxy, "acquire attempt", NAME);
    let outcome = format!(r#"outcome="granted with the fencing token {}""#, token(&grant));
    assert_contains(&line, &[outcome.as_str()]);
    assert_quorum_voted(&line, &cluster, "yes");

    contended(
        &mut competitor,
        proto::AcquireRequest { owner: "competitor".to_owned(), ..request_for(NAME) },
    )
    .await;
    let refusal = r#"outcome="refused: the lock is held by test""#;
    let line = last_line(&other, "acquire attempt", NAME);
    assert_contains(&line, &[refusal]);
    assert_quorum_voted(&line, &cluster, "refused: held by test for another ");
    assert_contains(&last_line(&other, "acquire", NAME), &[r#"owner="competitor""#, refusal]);

    let renewal = proto::RenewRequest {
        lock_id: grant.lock_id.clone(),
        ttl: seconds(30),
        ..Default::default()
    };
    client.renew(renewal).await.unwrap();
    let line = last_line(&proxy, "renew", NAME);
    assert_contains(&line, &[r#"outcome="confirmed by a quorum""#]);
    assert_quorum_voted(&line, &cluster, "the node holds the lease");

    release(&mut client, &grant.lock_id).await;
    let line = last_line(&proxy, "release", NAME);
    assert_contains(&line, &[r#"outcome="confirmed by a quorum""#]);
    assert_quorum_voted(&line, &cluster, "the node has released the lease");

    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    proxy.wait_for_voting(1).await;
    client.acquire(request_for("orders/43")).await.unwrap_err();
    let line = last_line(&proxy, "acquire attempt", "orders/43");
    assert_contains(&line, &[r#"outcome="refused: too few nodes voted to reach a quorum""#]);
    assert_quorum_voted(&line, &cluster, "down: ");

    for phases in [r#" to="voting""#, r#" from="voting" to="#, r#" to="down""#] {
        wait_for_phase_change(&proxy, phases).await;
    }

    // The competitor's proxy has also received the holder's value, in the nodes' refusals.
    let value = LockId::decode(&grant.lock_id).unwrap().value;
    let (head, _owner) = value.as_str().split_once(';').unwrap();
    let nonce = head.rsplit('.').next().unwrap();
    let (first_half, second_half) = nonce.split_at(nonce.len() / 2);
    for log in [proxy.log(), other.log()] {
        for secret in [grant.lock_id.as_str(), first_half, second_half] {
            assert!(!log.contains(secret), "a secret is in the log");
        }
        assert!(!log.contains(NAME), "the lock name is not escaped in: {log}");
    }
}

#[tokio::test]
async fn debug_log_explains_grants_refusals_renewals_and_releases() {
    assert_log_explains_operations("debug").await;
}

#[tokio::test]
async fn trace_log_explains_operations_without_secrets() {
    assert_log_explains_operations("trace").await;
}
