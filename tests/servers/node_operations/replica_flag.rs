//! Tests the updates of the flag that a replica has followed the server.

use redlockd_engine::membership::ReplicaFlagAction::{Clear, Disown, Read, Refresh, Set};
use redlockd_engine::voting::reply::Reply;
use redlockd_redis::node::reserved_keys::REPLICA_FLAG_KEY;

use super::*;

#[tokio::test]
async fn only_set_creates_the_flag_and_disown_spares_the_own_one() {
    on_every_node(async |node| {
        let flag_after = async |node: &NodeUnderTest, action| match node
            .one(Operation::replica_flag(action))
            .await
        {
            Reply::ReplicaFlag(flag) => flag.to_string(),
            other => panic!("{action:?}: {other:?}"),
        };
        assert_eq!(flag_after(node, Refresh).await, "");

        let own = flag_after(node, Set).await;
        assert_ne!(own, "");
        assert_eq!(flag_after(node, Disown).await, own);
        assert_eq!(flag_after(node, Clear).await, "");

        for (action, expected) in [(Read, "another"), (Refresh, &own), (Disown, "")] {
            node.control.put(REPLICA_FLAG_KEY, b"another", None);
            assert_eq!(flag_after(node, action).await, expected, "{action:?}");
        }
    })
    .await;
}
