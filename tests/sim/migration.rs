//! Scripted scenarios for prefix migration and the leases that it affects
//! (`docs/design/protocol/groups.md`, "Prefix migration").

use std::sync::Arc;
use std::time::Duration;

use redlockd_cluster::coordinator::lease::ReleaseOutcome;
use redlockd_cluster::coordinator::lease::revoke::RevokeMode;
use redlockd_engine::keyspace::routing_table::DEFAULT_GROUP;
use redlockd_engine::lease::{LockName, Ttl};

use crate::partial::is_lease_traffic;
use crate::scripted::{SIZE, ScenarioDriver, ScriptedScenario, boxed};
use crate::world::client::{Client, Outcome};
use crate::world::proxy::LockRequest;
use crate::world::{EU, WorldConfig};

const LONGEST_MS: u64 = 3_000;

const DESTINATION: [usize; 3] = [4, 5, 6];

pub fn scenarios() -> Vec<ScriptedScenario> {
    let size = WorldConfig {
        moves: true,
        max_ttl: Ttl::from_millis(LONGEST_MS, Ttl::LONGEST).unwrap(),
        ..SIZE
    };

    vec![
        ScriptedScenario {
            name: "concurrent migrations",
            size,
            script: |stage| boxed(concurrent_migrations(stage)),
        },
        ScriptedScenario {
            name: "migration and back",
            size,
            script: |stage| boxed(migration_and_back(stage)),
        },
        ScriptedScenario {
            name: "release during a table change",
            size,
            script: |stage| boxed(release_during_a_table_change(stage)),
        },
        ScriptedScenario {
            name: "check during migration",
            size,
            script: |stage| boxed(check_during_migration(stage)),
        },
        ScriptedScenario {
            name: "partial adoption",
            size,
            script: |stage| boxed(partial_adoption(stage, false)),
        },
        ScriptedScenario {
            name: "partial adoption in one group",
            size,
            script: |stage| boxed(partial_adoption(stage, true)),
        },
    ]
}

impl ScenarioDriver {
    pub async fn start_migration(&self, proxy: usize, prefix: &str, to: &str) -> bool {
        self.world.proxy(proxy).router.start_migration(prefix, to).await.is_ok()
    }
}

/// Starts two migrations at different proxies at once. Only one may start, because otherwise two
/// routing tables would compete and the changes made under one would be lost.
async fn concurrent_migrations(stage: ScenarioDriver) {
    stage.wait_for_voters(0, 3).await;
    let (one, other) = tokio::join!(biased; stage.start_migration(0, "orders/", EU), stage.start_migration(1, "jobs/", EU));
    stage.require("one of two moves", one != other);
}

/// Stores Ann's lease in both groups, releases it only in the destination, and then tries to
/// migrate the prefix back. The key left in the source must not block Bob.
async fn migration_and_back(stage: ScenarioDriver) {
    stage.wait_for_voters(0, 3).await;
    stage.require("the move", stage.start_migration(0, "orders/", EU).await);
    stage.wait(LONGEST_MS).await;

    let Some((ann, held)) = stage.try_acquire("ann", 0, LONGEST_MS).await else {
        return stage.require("ann's lock", false);
    };
    stage.wait(1_000).await;
    ann.release(&held).await;

    stage.start_migration(0, "orders/", DEFAULT_GROUP).await;
    stage.require("bob's lock", stage.try_acquire("bob", 0, LONGEST_MS).await.is_some());
}

/// Restarts one of the two nodes with Ann's lease during her release, while the other replies carry
/// a new routing table. The repeated release finds nothing, but must not return `NOT_HELD`.
async fn release_during_a_table_change(stage: ScenarioDriver) {
    stage.wait_for_voters(0, 3).await;
    let Some((ann, held)) = stage.acquire_on_bare_quorum("ann", LONGEST_MS).await else { return };

    stage.delay_requests(0, &[0], 500);
    let meanwhile = async {
        stage.require("the move", stage.start_migration(1, "jobs/", EU).await);
        stage.wait(100).await;
        // Ann's proxy learns the new routing table from the replies to this request.
        drop(stage.spawn_acquire_named("other", "bob", 0, LONGEST_MS));
        stage.wait(100).await;
        stage.restart_empty(0).await;
    };
    let (released, ()) = tokio::join!(biased; ann.release(&held), meanwhile);

    stage.require("no denial of ann's lease", released != Some(ReleaseOutcome::NotHeld));
}

/// Lets Ann's renewal reach only the source group. `Check` must then report no validity
/// beyond the earliest end of the migration.
async fn check_during_migration(stage: ScenarioDriver) {
    stage.wait_for_voters(0, 3).await;
    let Some((_ann, held)) = stage.try_acquire("ann", 0, LONGEST_MS).await else {
        return stage.require("ann's lock", false);
    };
    let proxy = stage.world.proxy(0);
    let ttl = Ttl::from_millis(LONGEST_MS, Ttl::LONGEST).unwrap();

    stage.require("the move", stage.start_migration(0, "orders/", EU).await);
    stage.wait(2_500).await;

    stage.drop_requests(0, &DESTINATION, Some(is_lease_traffic));
    stage.require("half a renewal", proxy.renew(&held.granted.id, ttl).await.is_err());
    stage.wait(20).await;
    stage.drop_requests(0, &DESTINATION, None);

    let left = proxy.check(&held.granted.id).await.ok().and_then(|lease| lease.validity);
    stage.require("time for ann", left.is_some_and(|left| left.as_millis() > 300));
    stage.wait(left.map_or(0, |left| left.as_millis()).saturating_sub(20)).await;
    stage.require("no lock for bob", stage.try_acquire("bob", 1, LONGEST_MS).await.is_none());
}

/// Revokes one of Ann's two names during a migration. Her adoption fails but reports a remaining
/// validity, which must outlast the end of her old session and of the migration.
async fn partial_adoption(stage: ScenarioDriver, new_group_fails: bool) {
    stage.wait_for_voters(0, 3).await;
    stage.require("the move", stage.start_migration(0, "orders/", EU).await);
    stage.wait(2_500).await;

    let ann = Arc::new(Client::new(&stage.world, "ann", 0));
    let revoked = LockName::new("orders/43").unwrap();
    let both = LockRequest {
        more: vec![revoked.clone()],
        ..ann.request("orders/42", LONGEST_MS, Duration::ZERO)
    };
    let Outcome::Held(held) = ann.acquire(0, &both, Duration::from_secs(1), None).await else {
        return stage.require("ann's locks", false);
    };

    let groups = stage.world.proxy(0).router.clone();
    let id = &held.granted.id;
    stage.require(
        "the revocation",
        groups.revoke(&revoked, None, RevokeMode::AtExpiry).await.is_ok(),
    );

    if new_group_fails {
        stage.drop_requests(0, &DESTINATION, Some(is_lease_traffic));
    }
    let response = groups.adopt(&mut groups.adoption(id.clone(), both.ttl, 1), groups.now()).await;
    let has_time = response.ok().filter(|lease| !lease.held).map(|lease| lease.validity.is_some());
    stage.require("time for ann if both groups keep it", has_time == Some(!new_group_fails));

    if !new_group_fails {
        drop(groups.release_unless_revoked(id).await);
        stage.wait(2_000).await;
        stage.require("no lock for bob", stage.try_acquire("bob", 1, LONGEST_MS).await.is_none());
    }
}
