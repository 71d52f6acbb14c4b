//! Minimal regression tests for bugs that the random fault runs have found.

use std::assert_matches;

use redlockd::proto::renew_response::Outcome as Renewal;
use redlockd::proto::{AcquireRequest, RenewRequest};
use tonic::Code;

use crate::support::*;

/// A downgraded lease's lock ID still indicates an exclusive lock, so a renewal needs a second
/// round for the shared form. If that round has no quorum, the result is `UNAVAILABLE`, not lost.
#[tokio::test]
#[ignore = "slow fault run"]
async fn a_downgraded_lease_is_not_reported_lost_while_one_of_its_nodes_is_unresponsive() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut client = proxy.client().await;
    let lease =
        granted(&mut client, AcquireRequest { ttl: seconds(200), ..request_for("config") }).await;

    let renewal =
        |downgrade| RenewRequest { lock_id: lease.lock_id.clone(), ttl: seconds(200), downgrade };
    let renewed = client.renew(renewal(true)).await.unwrap().into_inner().outcome;
    assert_matches!(renewed, Some(Renewal::Renewed(_)));
    proxy.idle().await;

    cluster.nodes[1].cli(&["DEL", "lock:config"]);
    cluster.nodes[2].pause();
    let without_quorum = client.renew(renewal(false)).await;
    cluster.nodes[2].resume();
    assert_eq!(without_quorum.unwrap_err().code(), Code::Unavailable);

    until("a quorum to answer", || async {
        let renewed = client.clone().renew(renewal(false)).await.ok()?.into_inner().outcome;
        assert_matches!(renewed, Some(Renewal::Renewed(_)));
        Some(())
    })
    .await;
}
