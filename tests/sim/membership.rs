//! Scripted scenarios for node membership and recovery (`docs/design/protocol/membership.md`;
//! `docs/design/protocol/recovery.md`).
//!
//! The nodes are servers 0, 1 and 2.

use crate::partial::ttl;
use crate::scripted::{LONG_TTL_MS, SIZE, ScenarioDriver, ScriptedScenario, boxed};
use crate::world::{SecondProxyConfig, WorldConfig};

pub fn scenarios() -> Vec<ScriptedScenario> {
    // This is the length of the quarantine after a majority loses data.
    let minute = WorldConfig { max_ttl: ttl(LONG_TTL_MS), ..SIZE };

    vec![
        ScriptedScenario {
            name: "votes across a restart",
            size: SIZE,
            script: |stage| boxed(votes_across_a_restart(stage)),
        },
        ScriptedScenario {
            name: "renewal across a restart",
            size: SIZE,
            script: |stage| boxed(renewal_across_a_restart(stage)),
        },
        ScriptedScenario {
            name: "announcement before resync",
            size: SIZE,
            script: |stage| boxed(announcement_before_resync(stage)),
        },
        ScriptedScenario {
            name: "two servers behind a hostname",
            size: SIZE,
            script: |stage| boxed(two_servers_behind_a_hostname(stage)),
        },
        ScriptedScenario {
            name: "one source node",
            size: minute,
            script: |stage| boxed(one_source_node(stage)),
        },
        ScriptedScenario {
            name: "resync restores a lock",
            size: minute,
            script: |stage| boxed(resync_restores_a_lock(stage)),
        },
        ScriptedScenario {
            name: "conflicting values",
            size: WorldConfig { proxies: 3, ..SIZE },
            script: |stage| boxed(conflicting_values(stage)),
        },
        ScriptedScenario {
            name: "a promoted replica",
            size: minute,
            script: |stage| boxed(a_promoted_replica(stage)),
        },
        ScriptedScenario {
            name: "largest max_ttl",
            size: WorldConfig { second: SecondProxyConfig::OwnMaxTtl(ttl(1_000)), ..minute },
            script: |stage| boxed(largest_max_ttl(stage)),
        },
        ScriptedScenario {
            name: "unrelated node list",
            size: WorldConfig {
                second: SecondProxyConfig::OtherNodes,
                max_ttl: ttl(1_000),
                ..SIZE
            },
            script: |stage| boxed(unrelated_node_list(stage)),
        },
        ScriptedScenario {
            name: "forward clock step",
            size: minute,
            script: |stage| boxed(forward_clock_step(stage)),
        },
        ScriptedScenario {
            name: "suspended proxy",
            size: minute,
            script: |stage| boxed(suspended_proxy(stage)),
        },
    ]
}

/// Restarts node 0 empty after it has voted for Alice. Her second vote arrives after node 0 has
/// rejoined and voted for Bob, and must not complete her quorum.
async fn votes_across_a_restart(stage: ScenarioDriver) {
    stage.delay_requests(0, &[2], 60_000);
    stage.delay_requests(0, &[1], 4_000);
    let alice = stage.spawn_acquire("alice", 0, LONG_TTL_MS);
    stage.wait(50).await;

    stage.delay_requests(0, &[0], 60_000);
    stage.restart_empty(0).await;
    stage.wait_for_voters(1, 3).await;

    stage.delay_requests(1, &[1], 60_000);
    let _bob = stage.try_acquire("bob", 1, LONG_TTL_MS).await;
    let _ = alice.await;
}

/// Restarts node 0 empty after it has renewed Alice's lease. The resync copies the old expiry, so
/// the delayed second vote must not complete the renewal.
async fn renewal_across_a_restart(stage: ScenarioDriver) {
    let Some((alice, mut held)) = stage.try_acquire("alice", 0, 10_000).await else { return };
    stage.wait(4_000).await;

    stage.delay_requests(0, &[2], 60_000);
    stage.delay_requests(0, &[1], 3_500);
    let renewal = tokio::spawn(async move { alice.renew(&mut held, ttl(10_000)).await });
    stage.wait(50).await;

    stage.delay_requests(0, &[0], 60_000);
    stage.restart_empty(0).await;
    let _ = renewal.await;

    stage.delay_requests(1, &[1], 60_000);
    for _ in 0..40 {
        if stage.try_acquire("bob", 1, LONG_TTL_MS).await.is_some() {
            break;
        }
        stage.wait(100).await;
    }
}

/// Prevents node 1 from storing the recovering node's incarnation ID. Node 1 votes for Alice only
/// after a resync could have read it, so it must not serve as a source.
async fn announcement_before_resync(stage: ScenarioDriver) {
    stage.delay_requests(0, &[2], 60_000);
    let lands = stage.delay_requests(0, &[1], 4_000);
    let alice = stage.spawn_acquire("alice", 0, LONG_TTL_MS);
    stage.wait(50).await;

    stage.delay_requests(0, &[0], 60_000);
    stage.set_out_of_memory(1, true);
    stage.restart_empty(0).await;
    stage.wait(3_000).await;

    let _bob = stage.try_acquire("bob", 1, LONG_TTL_MS).await;
    stage.wait_until_just_before(lands).await;
    stage.set_out_of_memory(1, false);
    let _ = alice.await;
}

/// Lets one proxy resolve a node's hostname to a new server while the other still uses the old one.
async fn two_servers_behind_a_hostname(stage: ScenarioDriver) {
    stage.world.repoint_hostname(1, 0);
    stage.wait_for_voters(1, 3).await;
    stage.wait(500).await;

    stage.delay_requests(0, &[2], 60_000);
    stage.delay_requests(1, &[1], 60_000);

    let alice = stage.spawn_acquire("alice", 0, LONG_TTL_MS);
    let bob = stage.spawn_acquire("bob", 1, LONG_TTL_MS);
    let _ = (alice.await, bob.await);
}

/// Stores Alice's lock on nodes 0 and 1, and kills her proxy so that it never reaches node 2.
async fn lock_on_two_nodes(stage: &ScenarioDriver) {
    stage.delay_requests(0, &[2], 300_000);
    let _alice = stage.try_acquire("alice", 0, LONG_TTL_MS).await;
    stage.world.proxy(0).kill();
}

async fn one_source_node(stage: ScenarioDriver) {
    lock_on_two_nodes(&stage).await;
    stage.pause_server(1);
    stage.restart_empty(0).await;
    stage.wait(8_000).await;
    let _bob = stage.try_acquire("bob", 1, LONG_TTL_MS).await;
}

async fn resync_restores_a_lock(stage: ScenarioDriver) {
    lock_on_two_nodes(&stage).await;
    stage.restart_empty(0).await;
    stage.wait_for_voters(1, 3).await;
    stage.pause_server(1);
    let _bob = stage.try_acquire("bob", 1, LONG_TTL_MS).await;
}

/// Resyncs node 0 from sources that disagree: node 2 has Alice's lock, and node 1 has the value of
/// Carol's failed attempt. Carol's delayed cleanup then reaches nodes 0 and 1.
async fn conflicting_values(stage: ScenarioDriver) {
    stage.delay_requests(1, &[1], 300_000);
    let _alice = stage.try_acquire("alice", 1, LONG_TTL_MS).await;

    stage.delay_requests(0, &[0], 12_000);
    let carol = stage.spawn_acquire("carol", 0, LONG_TTL_MS);
    stage.wait(50).await;

    stage.delay_requests(0, &[1], 12_000);
    stage.restart_empty(0).await;
    let _ = carol.await;
    stage.wait_for_voters(2, 3).await;
    stage.wait(9_000).await;

    stage.delay_requests(2, &[2], 60_000);
    let _bob = stage.try_acquire("bob", 2, LONG_TTL_MS).await;
}

/// Simulates a failback: node 0 is the same process, but has its data from before Alice's lock.
async fn a_promoted_replica(stage: ScenarioDriver) {
    let before = stage.world.shared.state().sites[0].server.snapshot();
    lock_on_two_nodes(&stage).await;
    stage.world.shared.state().sites[0].server.fail_back(before, "promoted");
    stage.wait(5_000).await;
    stage.pause_server(1);
    let _bob = stage.try_acquire("bob", 1, LONG_TTL_MS).await;
}

/// Empties a majority after a one-minute grant. The remaining proxy has a `max_ttl` of one second,
/// but must quarantine the nodes for the minute that node 2 has recorded.
async fn largest_max_ttl(stage: ScenarioDriver) {
    let _alice = stage.try_acquire("alice", 0, LONG_TTL_MS).await;
    stage.wait(100).await;

    stage.world.proxy(0).kill();
    stage.restart_empty(0).await;
    stage.restart_empty(1).await;
    stage.wait(8_000).await;

    let _bob = stage.try_acquire("bob", 1, 1_000).await;
}

/// Configures the second proxy with one of the cluster's nodes and two unrelated servers.
async fn unrelated_node_list(stage: ScenarioDriver) {
    stage.world.repoint_hostname(1, 1);
    stage.world.repoint_hostname(1, 2);
    stage.wait_for_voters(1, 2).await;

    let alice = stage.spawn_acquire("alice", 0, 1_000);
    let bob = stage.spawn_acquire("bob", 1, 1_000);
    let _ = (alice.await, bob.await);
}

/// Steps node 0's clock forward, which would expire Alice's key five seconds early.
async fn forward_clock_step(stage: ScenarioDriver) {
    stage.delay_requests(0, &[2], 300_000);
    let _alice = stage.try_acquire("alice", 0, 10_000).await;

    stage.world.proxy(0).kill();
    stage.world.shared.state().sites[0].clock.offset_us += 5_000_000;
    stage.wait(6_500).await;
    stage.wait_for_voters(1, 3).await;

    stage.pause_server(1);
    let _bob = stage.try_acquire("bob", 1, LONG_TTL_MS).await;
}

/// Suspends the proxy's host. All node clocks appear to step equally, so no node may lose its vote.
async fn suspended_proxy(stage: ScenarioDriver) {
    stage.acquire_and_release("alice", 0).await;
    stage.suspend_proxy(0, 20_000).await;
    stage.acquire_and_release_within(5_000, "alice", 0).await;
}
