//! Scripted scenarios for fencing counters (`docs/design/protocol/tokens.md`).
//!
//! The nodes are servers 0, 1 and 2, and the designated counter is server 3.

use redlockd_engine::membership::FencingCounterKind;
use redlockd_redis::node::Operation;
use redlockd_redis::node::reserved_keys::BLOCK_KEY;

use crate::scripted::{LONG_TTL_MS, SIZE, ScenarioDriver, ScriptedScenario, boxed};
use crate::world::WorldConfig;

const COUNTER: usize = 3;
const OTHER_COUNTER: usize = 7;
const KEY: &str = "redlockd:fence:counter";

pub fn scenarios() -> Vec<ScriptedScenario> {
    vec![
        ScriptedScenario {
            name: "two counters",
            size: SIZE,
            script: |stage| boxed(two_counters(stage)),
        },
        ScriptedScenario {
            name: "voters store the block",
            size: SIZE,
            script: |stage| boxed(voters_store_the_block(stage)),
        },
        ScriptedScenario {
            name: "recovered nodes store the block",
            size: SIZE,
            script: |stage| boxed(recovered_nodes_store_the_block(stage)),
        },
        ScriptedScenario {
            name: "one block for one counter",
            size: SIZE,
            script: |stage| boxed(one_block_for_one_counter(stage)),
        },
        ScriptedScenario {
            name: "block superseded",
            size: SIZE,
            script: |stage| boxed(block_superseded(stage)),
        },
        ScriptedScenario {
            name: "block exhausted",
            size: SIZE,
            script: |stage| boxed(block_exhausted(stage)),
        },
        ScriptedScenario {
            name: "counter emptied",
            size: SIZE,
            script: |stage| boxed(counter_emptied(stage)),
        },
        ScriptedScenario {
            name: "quorum counter resync",
            size: WorldConfig { counter: FencingCounterKind::Quorum, ..SIZE },
            script: |stage| boxed(quorum_counter_resync(stage)),
        },
        ScriptedScenario {
            name: "delayed token reply",
            size: SIZE,
            script: |stage| boxed(delayed_token_reply(stage)),
        },
        ScriptedScenario {
            name: "total data loss",
            size: SIZE,
            script: |stage| boxed(total_data_loss(stage)),
        },
    ]
}

/// Lets two proxies resolve the counter's hostname to different servers and grant in turn.
async fn two_counters(stage: ScenarioDriver) {
    stage.acquire_and_release("alice", 0).await;
    stage.world.repoint_hostname(1, COUNTER);
    for _ in 0..3 {
        stage.acquire_and_release("bob", 1).await;
        stage.acquire_and_release("alice", 0).await;
    }
}

/// Reserves a block for a second counter while node 2 cannot write. That node then votes for Bob,
/// whose token is from the new block, and for Alice, whose first vote predates the block.
async fn voters_store_the_block(stage: ScenarioDriver) {
    stage.acquire_and_release("alice", 0).await;

    stage.delay_requests(0, &[1], 60_000);
    stage.delay_requests(0, &[2], 5_000);
    let alice = stage.spawn_acquire("alice", 0, LONG_TTL_MS);
    stage.wait(50).await;

    stage.delay_requests(0, &[0], 60_000);
    stage.set_out_of_memory(2, true);
    stage.world.repoint_hostname(1, COUNTER);
    stage.wait(2_500).await;
    stage.set_out_of_memory(2, false);

    stage.acquire_and_release("bob", 1).await;
    let _ = alice.await;
}

/// Stores the block of Bob's token on nodes 0 and 1 only. Node 0 then loses its data, recovers, and
/// votes for Alice together with node 2.
async fn recovered_nodes_store_the_block(stage: ScenarioDriver) {
    stage.acquire_and_release("alice", 0).await;

    stage.delay_requests(0, &[0], 9_000);
    stage.delay_requests(0, &[1], 60_000);
    stage.set_out_of_memory(2, true);
    stage.world.repoint_hostname(1, COUNTER);
    stage.wait(2_500).await;
    stage.set_out_of_memory(2, false);

    stage.delay_requests(1, &[2], 300);
    stage.acquire_and_release("bob", 1).await;
    stage.wait(500).await;

    stage.restart_empty(0).await;
    stage.wait_for_voters(1, 3).await;
    stage.wait(5_000).await;
    stage.wait_for_voters(0, 2).await;

    stage.acquire_and_release("alice", 0).await;
}

/// Makes two proxies reserve token blocks for two different counters at the same instant.
async fn one_block_for_one_counter(stage: ScenarioDriver) {
    stage.world.repoint_hostname(1, COUNTER);
    stage.acquire_and_release("bob", 1).await;

    for _ in 0..4 {
        for site in [COUNTER, OTHER_COUNTER] {
            stage.world.shared.state().sites[site].server.delete(KEY);
        }

        // Use different locks, because requests for one lock would be serialized.
        let carol = stage.spawn_acquire_named("orders/43", "carol", 0, 20);
        let dave = stage.spawn_acquire_named("orders/44", "dave", 1, 20);
        let _ = (carol.await, dave.await);

        stage.acquire_and_release("alice", 0).await;
        stage.acquire_and_release("bob", 1).await;
    }
}

/// Reserves a later block while a voter is still storing the block of Alice's token. Alice must get
/// a token from the later block.
async fn block_superseded(stage: ScenarioDriver) {
    stage.acquire_and_release("alice", 0).await;
    stage.wait(100).await;

    stage.world.shared.state().sites[2].server.delete(BLOCK_KEY);
    stage.delay_requests(0, &[1], 3_000);
    stage.stall_requests(0, &[2], Some(|op| matches!(op, Operation::RaiseBlock { .. })));
    let alice = stage.spawn_acquire("alice", 0, LONG_TTL_MS);
    stage.wait(50).await;

    stage.world.shared.state().sites[COUNTER].server.delete(KEY);
    let bob = stage.spawn_acquire_named("orders/43", "bob", 1, LONG_TTL_MS).await;
    stage.wait(50).await;
    stage.stall_requests(0, &[2], None);

    stage.require(
        "both locks",
        bob.is_ok_and(|bob| bob.is_some()) && alice.await.is_ok_and(|alice| alice.is_some()),
    );
}

/// Makes the designated counter reach the end of its token block.
async fn block_exhausted(stage: ScenarioDriver) {
    stage.acquire_and_release("alice", 0).await;

    {
        let now = stage.world.shared.now();
        let site = &mut stage.world.shared.state().sites[COUNTER];
        let stored = site
            .server
            .keys(site.wall_clock(now))
            .into_iter()
            .find(|(key, ..)| key == KEY)
            .and_then(|(_, text, _)| text);
        let text = String::from_utf8(stored.unwrap_or_default()).unwrap_or_default();

        if let [_, run_id, _, end] = text.split(' ').collect::<Vec<_>>()[..] {
            let last = end.parse::<u64>().unwrap_or_default() - 1;
            site.server.put(KEY, format!("run {run_id} {last} {end}").as_bytes(), None);
        }
    }

    for _ in 0..3 {
        stage.acquire_and_release("alice", 0).await;
    }
}

/// Repeatedly deletes the designated counter's state between grants.
async fn counter_emptied(stage: ScenarioDriver) {
    for _ in 0..4 {
        stage.acquire_and_release("alice", 0).await;
        stage.acquire_and_release("alice", 0).await;
        stage.world.shared.state().sites[COUNTER].server.delete(KEY);
    }
}

/// Restarts two nodes empty, one after the other, in a cluster that uses the quorum counter.
async fn quorum_counter_resync(stage: ScenarioDriver) {
    for _ in 0..3 {
        stage.acquire_and_release("alice", 0).await;
    }

    for node in [0, 1] {
        stage.restart_empty(node).await;
        stage.wait_for_voters(1, 3).await;
    }

    stage.delay_requests(1, &[2], 60_000);
    stage.acquire_and_release("bob", 1).await;
}

/// Delays the counter's reply to Carol's proxy while Bob takes the lock. Alice reaches her quorum
/// before that reply arrives, and must not receive a token from it.
async fn delayed_token_reply(stage: ScenarioDriver) {
    stage.acquire_and_release("alice", 0).await;

    stage.delay_replies(0, &[COUNTER], 80);
    let carol = stage.spawn_acquire_named("orders/43", "carol", 0, LONG_TTL_MS);
    stage.wait(10).await;

    stage.acquire_and_release("bob", 1).await;
    let _alice = stage.try_acquire("alice", 0, LONG_TTL_MS).await;
    let _ = carol.await;
}

/// Restarts all servers empty and bootstraps a new cluster. Tokens must still increase.
async fn total_data_loss(stage: ScenarioDriver) {
    stage.acquire_and_release("alice", 0).await;

    stage.wait(3_000).await;
    stage.world.restart_all_empty();
    stage.wait(1_000).await;

    stage.acquire_and_release("alice", 0).await;
}
