//! Scripted scenarios for prefix migrations that meet delays, races and failed groups
//! (`docs/design/protocol/groups.md`, "Prefix migration").

use std::sync::Arc;
use std::time::Duration;

use redlockd_cluster::coordinator::lock_id::LockId;
use redlockd_engine::inspection::lock_listing::LockPageQuery;
use redlockd_engine::keyspace::routing_table::{DEFAULT_GROUP, MigrationPhase, RoutingTable};
use redlockd_engine::lease::NamePrefix;
use redlockd_engine::membership::FencingCounterKind;
use redlockd_redis::node::Operation;
use redlockd_redis::node::operation::{Argument, Function};

use crate::partial::{is_bookkeeping_query, name, ttl};
use crate::scripted::{SIZE, ScenarioDriver, ScriptedScenario, boxed};
use crate::world::proxy::Proxy;
use crate::world::{EU, WorldConfig};

const MAX_TTL_MS: u64 = 4_000;
const PREFIX: &str = "orders/";
const LOCK: &str = "orders/42";
const SOURCE: [usize; 3] = [0, 1, 2];
const DESTINATION: [usize; 3] = [4, 5, 6];
const DESTINATION_COUNTER: usize = 7;

pub fn scenarios() -> Vec<ScriptedScenario> {
    let size = WorldConfig {
        moves: true,
        max_ttl: ttl(MAX_TTL_MS),
        counter: FencingCounterKind::Quorum,
        ..SIZE
    };
    let scenario = |name, script| ScriptedScenario { name, size, script };
    let long = WorldConfig { max_ttl: ttl(10 * MAX_TTL_MS), ..size };

    vec![
        scenario("copy after the release", |stage| boxed(delayed_copy(stage, false))),
        scenario("copy after the commit", |stage| boxed(delayed_copy(stage, true))),
        scenario("release with an outdated table", |stage| {
            boxed(release_with_an_outdated_table(stage))
        }),
        scenario("list with an outdated table", |stage| boxed(list_with_an_outdated_table(stage))),
        scenario("acquire with an outdated table", |stage| {
            boxed(acquire_with_an_outdated_table(stage))
        }),
        scenario("check with an outdated table", |stage| {
            boxed(lease_after_an_unseen_commit(stage, false))
        }),
        scenario("release after an unseen commit", |stage| {
            boxed(lease_after_an_unseen_commit(stage, true))
        }),
        scenario("token after the freeze", |stage| boxed(token_after_the_freeze(stage))),
        scenario("abort after the commit", |stage| boxed(abort_after_the_commit(stage))),
        scenario("proxies that keep restarting", |stage| boxed(restarting_proxies(stage))),
        scenario("lost ballot", |stage| boxed(lost_ballot(stage))),
        scenario("forced move", |stage| boxed(forced_move(stage))),
        scenario("total power loss", |stage| boxed(total_power_loss(stage))),
        ScriptedScenario {
            size: WorldConfig { counter: FencingCounterKind::Designated, ..long },
            ..scenario("dead destination counter", |stage| boxed(dead_destination_counter(stage)))
        },
        ScriptedScenario {
            size: long,
            ..scenario("dead destination", |stage| boxed(dead_destination(stage)))
        },
    ]
}

impl ScenarioDriver {
    async fn begin(&self) {
        self.wait_for_voters(0, 3).await;
        self.require("the migration", self.start_migration(0, PREFIX, EU).await);
    }

    /// Waits for at most `ms` until the proxy's table assigns the prefix to `group`.
    pub async fn require_group(&self, proxy: usize, group: &str, ms: u64) {
        let is_there = || self.world.proxy(proxy).router.group_of(&name(LOCK)) == group;
        self.wait_until(ms, is_there).await;
        self.require(&format!("the prefix in {group}"), is_there());
    }

    async fn wait_until(&self, ms: u64, condition: impl Fn() -> bool) {
        let until = self.world.shared.now() + Duration::from_millis(ms);
        while !condition() && self.world.shared.now() < until {
            self.wait(1).await;
        }
    }

    async fn hold_lock(&self, who: &str, proxy: usize) -> Option<LockId> {
        self.hold(proxy, &self.request(who, LOCK, self.world.size.max_ttl.as_millis())).await
    }

    /// Replaces both proxies with new ones whose configuration has the routing table `configured`.
    fn restart_proxies(&self, configured: &RoutingTable) {
        for number in 0..2 {
            self.world.proxy(number).kill();
            let mut config = self.world.size.cluster(number, false);
            config.group.initial_routes = Arc::new(configured.clone());
            self.world.install_proxy(Proxy::start_with(&self.world, number, config, &SOURCE));
        }
    }
}

/// Delays a renewal's copy until the lease has been released, during the migration or after it.
async fn delayed_copy(stage: ScenarioDriver, is_released_after_commit: bool) {
    stage.begin().await;
    stage.wait(MAX_TTL_MS - 1_000).await;
    let Some(id) = stage.hold_lock("ann", 0).await else { return };

    stage.stall_requests(1, &DESTINATION, Some(|op| matches!(op, Operation::CopyLease { .. })));
    let proxy = stage.world.proxy(1);
    let renewed = id.clone();
    tokio::spawn(
        async move { proxy.router.renew(&renewed, ttl(MAX_TTL_MS), proxy.router.now()).await },
    );
    stage.wait(100).await;

    if is_released_after_commit {
        stage.require_group(0, EU, 2_500).await;
        stage.wait(100).await;
    }
    stage.release(0, &id).await;
    stage.stall_requests(1, &DESTINATION, None);
    stage.require_group(0, EU, 2_500).await;
    stage.wait(200).await;

    stage.require_ended(0, &id).await;
}

/// Sends a release before the migration starts, and delivers it after the lease has been copied.
async fn release_with_an_outdated_table(stage: ScenarioDriver) {
    let Some(id) = stage.hold_lock("ann", 0).await else { return };

    stage.delay_requests(1, &[0, 1, 2, 4, 5, 6], 1_000);
    let meanwhile = async {
        stage.begin().await;
        stage.wait(100).await;
        stage.require(
            "the copy",
            stage.world.proxy(0).renew(&id, ttl(MAX_TTL_MS)).await.is_ok_and(|lease| lease.held),
        );
    };
    tokio::join!(biased; stage.release(1, &id), meanwhile);

    stage.hold_lock("bob", 0).await;
}

/// Starts a listing before the commit, and delivers it to the source group after the commit.
async fn list_with_an_outdated_table(stage: ScenarioDriver) {
    stage.begin().await;
    stage.wait(MAX_TTL_MS - 500).await;
    let Some(id) = stage.hold_lock("ann", 0).await else { return };

    stage.delay_requests(1, &[0, 1, 2, 4, 5, 6], 1_200);
    let query = LockPageQuery {
        prefix: NamePrefix::new(PREFIX).unwrap(),
        after: None,
        size: 10,
        seen_by: None,
        owner: None,
    };
    let page = stage.world.proxy(1).router.list(&query).await;

    stage.require_group(1, EU, 0).await;
    stage.require(
        "the lock in the listing",
        page.is_ok_and(|page| page.held.iter().any(|held| held.name == id.name)),
    );
}

/// Lets a commit reach only the destination, which then grants a lease. Proxy 1 checks or releases
/// that lease in the source group, and learns of the commit before it has a result.
async fn lease_after_an_unseen_commit(stage: ScenarioDriver, releases: bool) {
    stage.begin().await;
    stage.wait(MAX_TTL_MS - 500).await;

    stage.stall_requests(1, &DESTINATION, Some(|_| true));
    stage.drop_requests(1, &SOURCE, Some(is_bookkeeping_query));
    stage.drop_requests(
        0,
        &SOURCE,
        Some(|op| matches!(op, Operation::Record { change, .. } if change.new.contains(">eu "))),
    );
    stage.require_group(0, EU, 2_000).await;

    let Some(id) = stage.hold_lock("ann", 0).await else { return };
    stage.delay_replies(1, &SOURCE, if releases { 0 } else { 1_500 });
    let learn_of_the_commit = async {
        stage.wait(50).await;
        stage.stall_requests(1, &DESTINATION, None);
    };

    if releases {
        tokio::join!(biased; stage.release(1, &id), learn_of_the_commit);
        return;
    }

    let proxy = stage.world.proxy(1);
    let (checked, ()) = tokio::join!(biased; proxy.check(&id), learn_of_the_commit);
    stage.require("the check", checked.is_ok_and(|lease| lease.held));
}

/// Hides a whole migration from proxy 1, which then sends an acquire to the source group only.
async fn acquire_with_an_outdated_table(stage: ScenarioDriver) {
    let sites = [SOURCE, DESTINATION].concat();
    stage.stall_requests(1, &sites, Some(|_| true));
    stage.begin().await;
    stage.require_group(0, EU, 2 * MAX_TTL_MS).await;
    stage.hold_lock("ann", 0).await;

    let bob = stage.spawn_acquire("bob", 1, MAX_TTL_MS);
    stage.wait(5).await;
    stage.stall_requests(1, &sites, None);
    stage.require("no lock for bob", bob.await.is_ok_and(|bob| bob.is_none()));
}

/// Stops the destination group's counter server during the migration.
async fn dead_destination_counter(stage: ScenarioDriver) {
    stage.begin().await;
    stage.pause_server(DESTINATION_COUNTER);
    stage.wait_until(12_000, || stage.world.proxy(0).router.routes().moving().is_none()).await;
    stage.require("the abort", stage.world.proxy(0).router.routes().moving().is_none());
    stage.require_group(0, DEFAULT_GROUP, 0).await;
}

/// Delivers an acquire to the source group after the destination's counter has been raised.
async fn token_after_the_freeze(stage: ScenarioDriver) {
    stage.acquire_and_release_within(MAX_TTL_MS, "the first", 0).await;
    stage.begin().await;

    let is_commit = |op: &Operation| {
        let Some([action, _, commit, abort, _]) = op.arguments_of(Function::UpdateBallot) else {
            return false;
        };
        (action, commit, abort) == (&"merge".into(), &Argument::Number(1), &Argument::Number(0))
    };
    stage.stall_requests(0, &SOURCE, Some(is_commit));
    stage.wait(MAX_TTL_MS - 500).await;
    stage.drop_requests(1, &SOURCE, Some(is_bookkeeping_query));

    stage
        .wait_until(2_000, || {
            stage.world.proxy(0).router.routes().phase(PREFIX) == Some(MigrationPhase::Frozen)
        })
        .await;

    stage.delay_requests(1, &[0, 1, 2, 4, 5, 6], 200);
    let ann = stage.spawn_acquire("ann", 1, MAX_TTL_MS);
    stage.wait(300).await;
    stage.stall_requests(0, &SOURCE, None);
    stage.require_group(0, EU, 1_000).await;

    if let Ok(Some((ann, held))) = ann.await {
        ann.release(&held).await;
    }
    stage.hold_lock("bob", 0).await;
}

/// Lets a commit reach only the destination, and then requests an abort through a proxy that
/// reaches only the source.
async fn abort_after_the_commit(stage: ScenarioDriver) {
    stage.begin().await;
    stage.wait(MAX_TTL_MS - 500).await;

    stage.stall_requests(1, &[0, 1, 2, 4, 5, 6], Some(|_| true));
    stage.drop_requests(
        0,
        &SOURCE,
        Some(|op| matches!(op, Operation::Record { change, .. } if change.new.contains(">eu "))),
    );
    stage.require_group(0, EU, 2_000).await;

    stage.stall_requests(1, &SOURCE, None);
    let table = stage.world.proxy(1).router.start_migration(PREFIX, DEFAULT_GROUP).await;
    stage.require(
        "the commit at both proxies",
        table.is_ok_and(|table| **table.placement_of_prefix(PREFIX).group() == *EU),
    );
}

/// Restarts every proxy more often than the migration takes.
async fn restarting_proxies(stage: ScenarioDriver) {
    stage.begin().await;
    for _ in 0..6 {
        stage.wait(MAX_TTL_MS / 4).await;
        stage.restart_proxies(&RoutingTable::default());
    }
    stage.require_group(0, EU, 500).await;
}

/// Restarts every source node in turn, and then stops the destination. Ann keeps her lease.
async fn dead_destination(stage: ScenarioDriver) {
    stage.begin().await;
    let Some(id) = stage.hold_lock("ann", 0).await else { return };
    for node in SOURCE {
        stage.restart_and_rejoin(node).await;
    }

    DESTINATION.into_iter().for_each(|site| stage.pause_server(site));
    stage.require_group(0, DEFAULT_GROUP, 12_000).await;

    stage.require(
        "ann's renewal",
        stage.world.proxy(0).renew(&id, ttl(MAX_TTL_MS)).await.is_ok_and(|lease| lease.held),
    );
    stage.release(0, &id).await;
    stage.hold_lock("bob", 1).await;
}

/// Erases a majority of the source group during the migration.
async fn lost_ballot(stage: ScenarioDriver) {
    stage.begin().await;
    stage.hold_lock("ann", 0).await;
    stage.restart_empty(0).await;
    stage.restart_empty(1).await;
    stage.require_group(0, EU, 4 * MAX_TTL_MS).await;
    stage.hold_lock("bob", 1).await;
}

/// Takes a prefix back from a group that has stopped, while Ann still relies on her lease there.
async fn forced_move(stage: ScenarioDriver) {
    stage.begin().await;
    stage.require_group(0, EU, 2 * MAX_TTL_MS).await;
    stage.wait(1_000).await;

    // The lost group's tokens are ahead of the other group's, but not ahead of the clock.
    for _ in 0..3 {
        let Some(id) = stage.hold_lock("ann", 0).await else { return };
        stage.release(0, &id).await;
    }
    stage.hold_lock("ann", 0).await;

    for site in DESTINATION {
        stage.restart_empty(site).await;
        stage.world.shared.state().sites[site].crash();
    }
    stage.wait(500).await;

    let groups = stage.world.proxy(0).router.clone();
    stage.require("no normal move", groups.start_migration(PREFIX, DEFAULT_GROUP).await.is_err());
    stage.require("the forced move", groups.force_migration(PREFIX, DEFAULT_GROUP).await.is_ok());
    stage.acquire_and_release_within(MAX_TTL_MS + 2_000, "bob", 1).await;
}

/// Erases every server and restarts every proxy, so that only the configuration has the table.
async fn total_power_loss(stage: ScenarioDriver) {
    stage.begin().await;
    stage.require_group(0, EU, 2 * MAX_TTL_MS).await;
    stage.hold_lock("ann", 0).await;

    (0..2).for_each(|proxy| stage.world.proxy(proxy).kill());
    for site in SOURCE.into_iter().chain(DESTINATION) {
        stage.restart_empty(site).await;
    }
    stage.restart_proxies(&RoutingTable::initial([(PREFIX.into(), EU.into())]));

    stage.acquire_and_release_within(MAX_TTL_MS + 3_000, "bob", 1).await;
}
