//! Detects jumps of the nodes' clocks (protocol section 6).
//!
//! A suspend of the proxy's host, such as a paused VM, looks like such a jump. This module
//! distinguishes the two.
//!
//! A backward step is harmless, because keys only last longer. A forward step might have expired
//! leases early, so the node's replies do not count until its membership record shows a recovery
//! that began after the step.
//!
//! Before it attributes a step to a node, the proxy samples all nodes. If all clocks stepped by the
//! same amount, the proxy's own host was suspended.

use std::time::Duration;

use super::clock_step::{ClockCheckResult, ClockSample, ClockStepDetector};
use super::quorum::{NodeIndex, Quorum};
use super::validity::DriftFactor;

/// The largest difference, in microseconds, at which two nodes' clock jumps count as equal.
///
/// Equal jumps suggest that the proxy's host was suspended.
///
/// Measurements of one suspend differ by the request latency.
const SAME_STEP_TOLERANCE_US: i64 = 250_000;

/// How long the proxy waits for all nodes to reply before it proceeds without the missing ones.
pub(super) const ALL_NODES_TIMEOUT: Duration = Duration::from_secs(2);

/// The clock state of all nodes, as observed by one proxy.
#[derive(Debug)]
pub struct ClusterClocks {
    quorum: Quorum,
    nodes: Vec<NodeClock>,
    /// The number of detected suspends of the proxy's host.
    suspend_count: u32,
    /// The most recent suspend of the proxy's host: its length and the time of its detection.
    last_suspend: Option<UnconfirmedClockStep>,
}

#[derive(Clone, Debug)]
struct NodeClock {
    detector: ClockStepDetector,
    /// The time at which the request for the latest sample was sent.
    sampled: Option<Duration>,
    unconfirmed: Option<UnconfirmedClockStep>,
    step: Option<ClockStep>,
}

/// An apparent forward jump of a node's clock whose cause is not yet known. Either that clock
/// really jumped, or the proxy's host was suspended.
#[derive(Clone, Copy, Debug)]
struct UnconfirmedClockStep {
    by_us: i64,
    since: Duration,
    from_ms: u64,
}

/// A confirmed forward jump of a node's clock, which might have expired locks early.
///
/// The node's recovery from the jump has not started yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockStep {
    /// The size of the step in microseconds.
    pub by_us: u64,
    /// A lower bound for the time on the node's clock right after the jump, in Unix milliseconds.
    ///
    /// Membership records written before the jump have lower timestamps.
    pub from_ms: u64,
}

impl ClusterClocks {
    /// Creates the state for a cluster with no clock samples yet.
    pub fn new(drift: DriftFactor, quorum: Quorum) -> Self {
        let clock = NodeClock {
            detector: ClockStepDetector::new(drift),
            sampled: None,
            unconfirmed: None,
            step: None,
        };
        Self { quorum, nodes: vec![clock; quorum.nodes()], suspend_count: 0, last_suspend: None }
    }

    /// Records a reading of a node's clock. If enough readings are available, also decides whether
    /// any apparent clock jumps were real.
    pub fn add_sample(&mut self, node: NodeIndex, sample: ClockSample) {
        let clock = &mut self.nodes[node];
        let before = clock.sampled.replace(sample.sent);
        let ClockCheckResult::Stepped { by_us: by_us @ 1.. } = clock.detector.add_sample(sample)
        else {
            return self.resolve_steps(sample.received);
        };
        // A node's first sample after a known suspend shows that suspend, not a new step.
        let late = |last_suspend: UnconfirmedClockStep| {
            before.is_some_and(|sent| sent < last_suspend.since)
                && (by_us - last_suspend.by_us).abs() <= SAME_STEP_TOLERANCE_US
        };
        if clock.unconfirmed.is_some() || !self.last_suspend.is_some_and(late) {
            let earlier = clock.unconfirmed.map_or(0, |unconfirmed| unconfirmed.by_us);
            let since = clock.unconfirmed.map_or(sample.received, |unconfirmed| unconfirmed.since);
            let unseen = sample.received.saturating_sub(before.unwrap_or(sample.received));
            let from_ms = (sample.node_us / 1_000)
                .saturating_sub(u64::try_from(unseen.as_millis()).unwrap_or(u64::MAX));
            clock.unconfirmed =
                Some(UnconfirmedClockStep { by_us: by_us.saturating_add(earlier), since, from_ms });
        }
        self.resolve_steps(sample.received);
    }

    /// Decides whether apparent jumps of the nodes' clocks were real, or were caused by a suspend
    /// of the proxy's host.
    ///
    /// Does nothing until all nodes have been sampled again or two seconds have passed.
    pub fn resolve_steps(&mut self, now: Duration) {
        let unconfirmed_steps = self.nodes.iter().filter_map(|clock| clock.unconfirmed);
        let Some(began) = unconfirmed_steps.clone().map(|unconfirmed| unconfirmed.since).min()
        else {
            return;
        };
        let sizes = unconfirmed_steps.map(|unconfirmed| unconfirmed.by_us);
        let (least, most) =
            sizes.fold((i64::MAX, i64::MIN), |(least, most), us| (least.min(us), most.max(us)));
        let has_replied = |clock: &NodeClock| {
            clock.unconfirmed.is_some() || clock.sampled.is_some_and(|sent| sent >= began)
        };
        // Wait for unreachable nodes too, because a suspend may have broken their connections.
        let mut sampled_nodes = self.nodes.iter().filter(|clock| clock.sampled.is_some());
        if !sampled_nodes.all(has_replied) && now.saturating_sub(began) < ALL_NODES_TIMEOUT {
            return;
        }
        let all = self
            .nodes
            .iter()
            .filter(|clock| has_replied(clock))
            .all(|clock| clock.unconfirmed.is_some());
        let stepped = self.nodes.iter().filter(|clock| clock.unconfirmed.is_some()).count();
        // A single clock is not enough evidence for a suspend.
        let alike =
            stepped > 1 && self.quorum.reached(stepped) && most - least <= SAME_STEP_TOLERANCE_US;
        let host_was_suspended = all && alike && !mutant!("own-sleep-is-not-noticed");
        if host_was_suspended {
            self.suspend_count += 1;
            self.last_suspend = Some(UnconfirmedClockStep { by_us: least, since: now, from_ms: 0 });
        }
        for clock in self.nodes.iter_mut() {
            let Some(UnconfirmedClockStep { by_us, from_ms, .. }) =
                clock.unconfirmed.take().filter(|_| !host_was_suspended)
            else {
                continue;
            };
            let earlier = clock.step.map_or(0, |step| step.by_us);
            clock.step =
                Some(ClockStep { by_us: earlier.saturating_add(by_us.unsigned_abs()), from_ms });
        }
    }

    /// Forgets the node's clock jump if a recovery of the node started after the jump.
    ///
    /// `written_ms` is the timestamp of that recovery in the node's membership record, on the
    /// node's clock. The proxy that wrote it has accounted for earlier jumps.
    pub fn on_recovery_record(&mut self, node: NodeIndex, written_ms: u64) {
        self.nodes[node].step.take_if(|step| written_ms >= step.from_ms);
    }

    /// Forgets the node's clock jumps when a different Redis process answers at its address. The
    /// new process might run on another host.
    pub fn on_new_process(&mut self, node: NodeIndex) {
        (self.nodes[node].unconfirmed, self.nodes[node].step) = (None, None);
    }

    /// Returns whether the node's clock might have jumped forward. If so, its replies must not
    /// count as votes.
    pub fn is_untrusted(&self, node: NodeIndex) -> bool {
        let clock = &self.nodes[node];
        (clock.unconfirmed.is_some() || clock.step.is_some()) && !mutant!("clock-guard-ignored")
    }

    /// Returns whether the node's clock shows a jump that is not confirmed yet.
    ///
    /// The cause might still be a suspend of the proxy's host.
    pub fn has_unconfirmed_step(&self, node: NodeIndex) -> bool {
        self.nodes[node].unconfirmed.is_some()
    }

    /// Returns the confirmed forward jump of the node's clock, if there is one.
    ///
    /// Returns `None` once the node's recovery from the jump has started.
    pub fn step(&self, node: NodeIndex) -> Option<ClockStep> {
        self.nodes[node].step
    }

    /// Returns whether the clocks of all nodes must be read immediately, to confirm or rule out an
    /// apparent clock jump.
    pub fn needs_samples(&self) -> bool {
        self.nodes.iter().any(|clock| clock.unconfirmed.is_some())
    }

    /// Returns the number of detected suspends of the proxy's host. Operations in flight during a
    /// suspend must be abandoned.
    pub fn suspend_count(&self) -> u32 {
        self.suspend_count
    }

    /// Returns when the request for the node's latest clock sample was sent, or `None` if there is
    /// no sample.
    pub fn sampled(&self, node: NodeIndex) -> Option<Duration> {
        self.nodes[node].sampled
    }

    /// Returns the node's step detector, whose offset and rate are shown in status output and
    /// metrics.
    pub fn detector(&self, node: NodeIndex) -> &ClockStepDetector {
        &self.nodes[node].detector
    }
}
