//! Tests of the quarantine after a failover, while the old primary may still be running.

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// A cluster whose first node has failed over, and of which only some nodes are reachable.
struct Failover {
    world: TestCluster,
    reachable: usize,
}

impl Failover {
    /// Promotes a replica of the first of `nodes`. The other reachable nodes have lost their data,
    /// so that no resync is possible.
    fn new(nodes: usize, reachable: usize) -> Self {
        let names = NAMES[..nodes].join(",");
        let mut world = TestCluster::of(
            cluster(&NAMES[..nodes]),
            &format_1_record(RUN).replace("a,b,c,d,e", &names),
        );
        world.settle();
        (reachable..nodes).for_each(|node| world.members.on_lost(node, world.now));
        world.texts[1..].fill(String::new());
        world.members.on_connected(0, "replica".into(), replication("s", true), world.now);
        let mut failover = Self { world, reachable };
        failover.wait(Duration::ZERO);
        failover
    }

    fn wait(&mut self, span: Duration) {
        self.world.advance(span);
        (0..self.reachable).for_each(|node| self.world.members.on_reachable(node));
        (0..self.reachable)
            .cycle()
            .take(5 * self.reachable)
            .for_each(|node| _ = self.world.batch(node));
    }

    /// Asserts that the first node may rejoin after `span`, and not a second earlier.
    #[track_caller]
    fn assert_rejoins_after(&mut self, span: Duration) {
        self.wait(span - SECOND);
        assert!(!self.may_rejoin());
        self.wait(SECOND);
        assert!(self.may_rejoin());
    }

    fn may_rejoin(&self) -> bool {
        self.world.actions().contains(&(0, RecoveryAction::RestoreCounters))
    }

    fn awaits_old_server(&self) -> bool {
        self.world.members.vote_status(0, self.world.now).awaits_old_server()
    }
}

#[test]
fn the_only_node_waits_for_the_margin_and_the_quarantine() {
    Failover::new(1, 1).assert_rejoins_after(DEFAULT_FAILOVER_MARGIN + quarantine());
}

#[test]
fn a_long_cluster_node_timeout_raises_the_margin_unless_that_was_lowered() {
    for (configured, node_timeout, expected) in [(30, 15, 30), (30, 60, 120), (10, 60, 10)] {
        let mut world = Failover::new(1, 1).world;
        world.members.set_failover_margin(configured * SECOND);
        world.members.on_cluster_node_timeout(0, node_timeout * SECOND);

        let margin_ms = world.members.latest_start_ms(0) - world.members.nodes[0].node_ms();
        assert_eq!(margin_ms, expected * 1_000);
    }
}

#[test]
fn the_wait_starts_only_when_the_old_primary_cannot_be_in_a_quorum() {
    for (nodes, needed) in [(2, 1), (3, 2), (4, 2), (5, 3)] {
        let mut failover = Failover::new(nodes, needed);
        failover.wait(100 * quarantine());
        assert!(failover.awaits_old_server() && !failover.may_rejoin(), "{nodes} nodes");
        failover.reachable += 1;
        failover.wait(Duration::ZERO);
        assert!(!failover.awaits_old_server(), "{nodes} nodes");
        failover.assert_rejoins_after(DEFAULT_FAILOVER_MARGIN + quarantine());
    }
}

#[test]
fn a_node_that_has_failed_over_too_does_not_exclude_the_old_primary() {
    // An unreachable node could vouch for the old primaries, even if they are a majority.
    let cases = [(5, 4, true), (5, 5, false), (3, 2, true), (3, 3, false), (2, 2, false)];
    for (nodes, reachable, waits) in cases {
        let mut failover = Failover::new(nodes, 1);
        failover.world.members.on_connected(
            1,
            "another".into(),
            replication("t", true),
            failover.world.now,
        );
        failover.reachable = reachable;
        failover.wait(Duration::ZERO);
        assert_eq!(failover.awaits_old_server(), waits, "{reachable} of {nodes} nodes");
    }
}

#[test]
fn an_operator_can_start_the_quarantine_without_the_margin() {
    for (nodes, reachable) in [(1, 1), (3, 2)] {
        let mut failover = Failover::new(nodes, reachable);
        assert!(failover.world.members.is_quarantine_delayed(0));
        failover.world.members.confirm_old_server_stopped(0);
        failover.wait(Duration::ZERO);
        assert!(!failover.world.members.is_quarantine_delayed(0));
        failover.assert_rejoins_after(quarantine());
    }
}

#[test]
fn a_confirmation_does_not_apply_to_the_next_failover() {
    let mut failover = Failover::new(3, 2);
    failover.world.members.confirm_old_server_stopped(0);
    failover.wait(Duration::ZERO);
    failover.world.members.on_connected(
        0,
        "second".into(),
        replication("t", true),
        failover.world.now,
    );
    failover.wait(Duration::ZERO);
    assert!(failover.awaits_old_server());
}

/// The new process reports no promotion, so only the record shows that the old primary may run.
#[test]
fn a_restart_with_the_record_does_not_end_the_delay() {
    for (nodes, reachable) in [(1, 1), (3, 2)] {
        let mut failover = Failover::new(nodes, reachable);
        let start_ms = |failover: &Failover| failover.world.record(0).recovery.unwrap().since_ms;
        let (before_ms, id) = (start_ms(&failover), failover.world.record(0).id);
        failover.world.members.on_connected(
            0,
            "restarted".into(),
            replication("t", false),
            failover.world.now,
        );
        failover.wait(SECOND);
        assert!(
            failover.world.record(0).id > id && start_ms(&failover) == before_ms,
            "{nodes} nodes"
        );
    }
}

#[test]
fn a_later_eviction_on_the_promoted_server_is_no_failover() {
    let mut failover = Failover::new(1, 1);
    failover.wait(DEFAULT_FAILOVER_MARGIN + quarantine());
    failover.world.admit(0);
    failover.wait(SECOND);
    failover.world.texts[0] = failover.world.texts[0].replace("run_id=replica", "run_id=evicted");
    failover.wait(Duration::ZERO);
    failover.assert_rejoins_after(quarantine());
}

#[test]
fn a_new_replication_id_is_harmless_only_within_the_backlog_ttl() {
    for (backlog_ttl, gap, votes) in [
        (Some(2), 1, true),
        (Some(2), 3, false),
        (Some(0), 20, true),
        (None, 3, true),
        (None, 6, false),
    ] {
        let mut world = TestCluster::new(&format_1_record(RUN));
        world.settle();
        world.advance(gap * SECOND);
        world.members.on_backlog_ttl(0, backlog_ttl.map(Duration::from_secs));
        world.members.on_connected(0, RUN.into(), replication("s", false), world.now);
        assert_eq!(world.settle()[0], votes, "repl-backlog-ttl {backlog_ttl:?} after {gap} s");
        assert_eq!(world.members.is_quarantine_delayed(0), !votes, "it may have been a failback");
    }
}
