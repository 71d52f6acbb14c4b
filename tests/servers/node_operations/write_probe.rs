//! The permissions that the periodic write probe requires of a Redis user.

use redlockd_redis::node::Node;
use redlockd_redis::node::address::ServerAddress;
use redlockd_redis::node::connect::redis::RedisNode;
use redlockd_redis::node::reserved_keys::PROBE_KEY;

use super::*;
use crate::support::{Redis, TEST_TIMEOUT};

/// Probes `redis` as a user with all permissions, changed by the ACL `rules`.
async fn probe(redis: &Redis, is_lock_node: bool, rules: &[&str]) -> Reply {
    assert_eq!(redis.cli(&[&["ACL", "SETUSER", "default", "+@all"], rules].concat()), "OK");

    let address = ServerAddress::parse(&redis.url()).unwrap();
    let node = RedisNode::new(&address, None, TEST_TIMEOUT, is_lock_node);
    let connection = node.connect().await.unwrap();
    connection.probe().await.unwrap();

    let probe = Operation::probe_writes("lock:", PROBE_KEY, false);
    let call = connection.execute(&[&probe], BatchRoundTripLimit::RoundTrips).await;
    call.unwrap().replies.remove(0)
}

#[tokio::test]
async fn the_write_probe_needs_the_commands_that_renew_and_release_on_a_lock_node() {
    for server in real_servers::servers() {
        println!("on {}", server.name);
        let redis = Redis::start_program(&server.program, &[], &[]);

        for command in ["PTTL", "PEXPIRE", "DEL", "ZSCORE", "ZREM"] {
            let rule = format!("-{command}");
            assert_error(&probe(&redis, true, &[&rule]).await, &format!("({command} "));
            assert_eq!(probe(&redis, false, &[&rule]).await, Reply::Yes, "{command}");
        }

        assert_eq!(probe(&redis, true, &["-@sortedset"]).await, Reply::Yes);
        assert_eq!(probe(&redis, true, &[]).await, Reply::Yes);
        assert_eq!(redis.cli(&["KEYS", "*"]).trim(), "");
    }
}
