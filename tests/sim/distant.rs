//! Scripted scenarios with servers so distant that a proxy's batches overlap.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use redlockd_engine::membership::FencingCounterKind;
use redlockd_redis::node::reserved_keys::COUNTERS_KEY;

use crate::scripted::{LONG_TTL_MS, SIZE, ScenarioDriver, ScriptedScenario, boxed};
use crate::world::WorldConfig;
use crate::world::net::NetworkRoute;

const ONE_WAY: Duration = Duration::from_millis(5);

pub fn scenarios() -> Vec<ScriptedScenario> {
    let quorum = WorldConfig { counter: FencingCounterKind::Quorum, ..SIZE };
    let load = |name, size| ScriptedScenario {
        name,
        size,
        script: |stage| boxed(load_with_faults(stage)),
    };

    vec![
        load("distant load", SIZE),
        load("distant load, five nodes", WorldConfig { nodes: 5, ..SIZE }),
        load("distant load, quorum counter", quorum),
        load("distant load, quorum counter, five nodes", WorldConfig { nodes: 5, ..quorum }),
        ScriptedScenario {
            name: "release behind a resent SET",
            size: SIZE,
            script: |stage| boxed(resent_set(stage)),
        },
        ScriptedScenario {
            name: "release with a distant minority",
            size: quorum,
            script: |stage| boxed(distant_minority(stage)),
        },
        ScriptedScenario {
            name: "lost token block",
            size: SIZE,
            script: |stage| boxed(lost_token_block(stage)),
        },
        ScriptedScenario {
            name: "base above a used bucket",
            size: quorum,
            script: |stage| boxed(raised_base(stage)),
        },
    ]
}

/// Moves all servers away from proxy 0, and uses them until the proxy has measured the distance.
async fn move_away(stage: &ScenarioDriver) {
    stage.world.shared.state().routes[0].fill(NetworkRoute::fixed(ONE_WAY));
    for _ in 0..3 {
        stage.wait(1_000).await;
        for _ in 0..16 {
            stage.acquire_and_release("alice", 0).await;
        }
    }
}

/// Runs staggered clients on both proxies while scripts are flushed, the designated counter loses
/// its token block and a node restarts empty.
async fn load_with_faults(stage: ScenarioDriver) {
    move_away(&stage).await;
    let stage = Arc::new(stage);

    let client = async |number: usize| {
        stage.wait(3 * number as u64).await;
        let name = format!("jobs/{}", number % 6);
        let mut grants = 0;
        for _ in 0..12 {
            let proxy = usize::from(number == 7);
            if let Ok(Some((client, held))) = stage
                .spawn_acquire_named(&name, &format!("worker {number}"), proxy, LONG_TTL_MS)
                .await
            {
                client.release(&held).await;
                grants += 1;
            }
            stage.wait(number as u64).await;
        }

        // Clients 2 to 5 have no competitor.
        stage.require("grants for an uncontended lock", !(2..6).contains(&number) || grants == 12);
    };

    let faults = async {
        stage.wait(40).await;
        stage.world.shared.state().sites.iter_mut().for_each(|site| site.server.flush_scripts());
        stage.wait(60).await;
        stage.world.shared.state().sites[stage.world.size.nodes]
            .server
            .delete("redlockd:fence:counter");
        stage.wait(200).await;
        stage.restart_empty(0).await;
    };

    futures::join!(join_all((0..8).map(client)), faults);
}

/// Releases a lease while the slowest node has not answered its `SET` yet. That node refuses the
/// `SET`, and the second round trip finds the key free. The release must still come last.
async fn resent_set(stage: ScenarioDriver) {
    move_away(&stage).await;
    stage.wait(100).await;

    let key = "lock:orders/42";
    stage.world.shared.state().sites[2].server.put(key, b"another program", None);
    stage.delay_replies(0, &[2], 100);

    if let Some((client, held)) = stage.try_acquire("alice", 0, LONG_TTL_MS).await {
        client.release(&held).await;
    }
    stage.world.shared.state().sites[2].server.delete(key);
    stage.wait(500).await;

    let now = stage.world.shared.now();
    let is_left = {
        let site = &stage.world.shared.state().sites[2];
        site.server.keys(site.wall_clock(now)).iter().any(|(name, ..)| name == key)
    };
    stage.require("no key after the release", !is_left);
}

/// Resets the buckets after Bob's grant, as a majority's data loss would, and sets a base above all
/// tokens. Alice's proxy still regards her bucket as initialized.
async fn raised_base(stage: ScenarioDriver) {
    stage.acquire_and_release("alice", 0).await;
    stage.acquire_and_release("bob", 1).await;
    stage.wait(100).await;

    for site in 0..stage.world.size.nodes {
        stage.world.shared.state().sites[site].server.put_field(
            COUNTERS_KEY,
            "base",
            b"4000000000000000",
        );
    }

    stage.acquire_and_release("alice", 0).await;
    stage.acquire_and_release("bob", 1).await;
}

/// Deletes the designated counter while token requests overlap. The retry must reserve a new token
/// block itself. The proxy's periodic probe would also do that, but up to a second later.
async fn lost_token_block(stage: ScenarioDriver) {
    move_away(&stage).await;
    for _ in 0..2 {
        stage.world.shared.state().sites[stage.world.size.nodes]
            .server
            .delete("redlockd:fence:counter");
        stage.acquire_and_release_within(250, "alice", 0).await;
        stage.wait(100).await;
    }
}

/// Requires that a release takes two round trips to the quorum: the deletion and the tombstone.
async fn distant_minority(stage: ScenarioDriver) {
    for (site, one_way_ms) in [1, 20, 120].into_iter().enumerate() {
        let route = NetworkRoute::fixed(Duration::from_millis(one_way_ms));
        stage.world.shared.state().routes[0][site] = route;
    }

    let mut fastest = Duration::MAX;
    for _ in 0..5 {
        stage.wait(700).await;
        let Some((client, held)) = stage.try_acquire("alice", 0, LONG_TTL_MS).await else {
            continue;
        };

        let started = stage.world.shared.now();
        client.release(&held).await;
        fastest = fastest.min(stage.world.shared.now() - started);
    }

    stage.require("a release in two round trips", fastest < Duration::from_millis(90));
}
