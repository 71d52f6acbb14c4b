//! Detects jumps of the nodes' clocks.
//!
//! See `docs/design/protocol/membership.md`, "Clock steps".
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
use crate::lease::validity::DriftFactor;
use crate::quorum::{NodeIndex, Quorum};

/// The largest difference, in microseconds, at which two nodes' clock jumps count as equal.
///
/// Equal jumps suggest that the proxy's host was suspended.
///
/// Measurements of one suspend differ by the request latency.
const SAME_STEP_TOLERANCE_US: i64 = 250_000;

/// How long the proxy waits for all nodes to reply before it proceeds without the missing ones.
pub(crate) const ALL_NODES_TIMEOUT: Duration = Duration::from_secs(2);

/// The clock state of all nodes, as observed by one proxy.
#[derive(Debug)]
pub(crate) struct ClusterClocks {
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

impl NodeClock {
    /// Adds an apparent step that `sample` shows. `previous` is when the sample before it was
    /// requested.
    fn add_unconfirmed_step(
        &mut self,
        by_us: i64,
        sample: ClockSample,
        previous: Option<Duration>,
    ) {
        // The step can have happened at any time since the previous sample.
        let gap = sample.received.saturating_sub(previous.unwrap_or(sample.received));
        let gap_ms = u64::try_from(gap.as_millis()).unwrap_or(u64::MAX);
        let from_ms = (sample.node_us / 1_000).saturating_sub(gap_ms);

        let mut step = UnconfirmedClockStep { by_us, since: sample.received, from_ms };
        if let Some(earlier) = self.unconfirmed {
            step.by_us = by_us.saturating_add(earlier.by_us);
            step.since = earlier.since;
        }
        self.unconfirmed = Some(step);
    }

    /// Attributes the unconfirmed step, if there is one, to the node's clock.
    fn confirm_step(&mut self) {
        let Some(step) = self.unconfirmed.take() else { return };
        debug_assert!(step.by_us > 0, "only forward steps are recorded");

        let earlier_us = self.step.map_or(0, |earlier| earlier.by_us);
        let by_us = earlier_us.saturating_add(step.by_us.unsigned_abs());
        self.step = Some(ClockStep { by_us, from_ms: step.from_ms });
    }

    /// Returns whether a sample shows if this clock shares the step that was detected at `began`.
    fn has_replied_since(&self, began: Duration) -> bool {
        self.unconfirmed.is_some() || self.sampled.is_some_and(|sent| sent >= began)
    }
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
    pub(crate) fn new(drift: DriftFactor, quorum: Quorum) -> Self {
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
    pub(crate) fn add_sample(&mut self, node: NodeIndex, sample: ClockSample) {
        let clock = &mut self.nodes[node];
        let previous = clock.sampled.replace(sample.sent);

        // A backward step is harmless, because keys only last longer.
        if let ClockCheckResult::Stepped { by_us } = clock.detector.add_sample(sample)
            && by_us > 0
        {
            // A node's first sample after a known suspend shows that suspend, not a new step.
            let shows_suspend = self.last_suspend.is_some_and(|suspend| {
                previous.is_some_and(|sent| sent < suspend.since)
                    && (by_us - suspend.by_us).abs() <= SAME_STEP_TOLERANCE_US
            });
            if clock.unconfirmed.is_some() || !shows_suspend {
                clock.add_unconfirmed_step(by_us, sample, previous);
            }
        }

        self.resolve_steps(sample.received);
    }

    /// Decides whether apparent jumps of the nodes' clocks were real, or were caused by a suspend
    /// of the proxy's host.
    ///
    /// Does nothing until all nodes have been sampled again or two seconds have passed.
    pub(crate) fn resolve_steps(&mut self, now: Duration) {
        let Some(began) = self.unconfirmed_steps().map(|step| step.since).min() else { return };

        // Wait for unreachable nodes too, because a suspend may have broken their connections.
        let mut sampled_nodes = self.nodes.iter().filter(|clock| clock.sampled.is_some());
        let all_replied = sampled_nodes.all(|clock| clock.has_replied_since(began));
        if !all_replied && now.saturating_sub(began) < ALL_NODES_TIMEOUT {
            return;
        }

        if let Some(by_us) = self.suspend_length_us(began) {
            self.suspend_count += 1;
            self.last_suspend = Some(UnconfirmedClockStep { by_us, since: now, from_ms: 0 });
            for clock in &mut self.nodes {
                clock.unconfirmed = None;
            }
        } else {
            for clock in &mut self.nodes {
                clock.confirm_step();
            }
        }
    }

    fn unconfirmed_steps(&self) -> impl Iterator<Item = UnconfirmedClockStep> {
        self.nodes.iter().filter_map(|clock| clock.unconfirmed)
    }

    /// Returns for how many microseconds the proxy's host was suspended, or `None` if a suspend
    /// does not explain the steps detected since `began`.
    fn suspend_length_us(&self, began: Duration) -> Option<i64> {
        let mut replied = self.nodes.iter().filter(|clock| clock.has_replied_since(began));
        if replied.any(|clock| clock.unconfirmed.is_none()) {
            return None;
        }

        // A single clock is not enough evidence for a suspend.
        let stepped = self.unconfirmed_steps().count();
        if stepped < 2 || !self.quorum.reached(stepped) {
            return None;
        }

        let min_us = self.unconfirmed_steps().map(|step| step.by_us).min()?;
        let max_us = self.unconfirmed_steps().map(|step| step.by_us).max()?;
        if max_us - min_us > SAME_STEP_TOLERANCE_US {
            return None;
        }
        Some(min_us)
    }

    /// Forgets the node's clock jump if a recovery of the node started after the jump.
    ///
    /// `written_ms` is the timestamp of that recovery in the node's membership record, on the
    /// node's clock. The proxy that wrote it has accounted for earlier jumps.
    pub(crate) fn on_recovery_record(&mut self, node: NodeIndex, written_ms: u64) {
        self.nodes[node].step.take_if(|step| written_ms >= step.from_ms);
    }

    /// Forgets the node's clock jumps when a different Redis process answers at its address. The
    /// new process might run on another host.
    pub(crate) fn on_new_process(&mut self, node: NodeIndex) {
        let clock = &mut self.nodes[node];
        clock.unconfirmed = None;
        clock.step = None;
    }

    /// Returns whether the node's clock might have jumped forward. If so, its replies must not
    /// count as votes.
    pub(crate) fn is_untrusted(&self, node: NodeIndex) -> bool {
        let clock = &self.nodes[node];
        clock.unconfirmed.is_some() || clock.step.is_some()
    }

    /// Returns whether the node's clock shows a jump that is not confirmed yet.
    ///
    /// The cause might still be a suspend of the proxy's host.
    pub(crate) fn has_unconfirmed_step(&self, node: NodeIndex) -> bool {
        self.nodes[node].unconfirmed.is_some()
    }

    /// Returns the confirmed forward jump of the node's clock, if there is one.
    ///
    /// Returns `None` once the node's recovery from the jump has started.
    pub(crate) fn step(&self, node: NodeIndex) -> Option<ClockStep> {
        self.nodes[node].step
    }

    /// Returns whether the clocks of all nodes must be read immediately, to confirm or rule out an
    /// apparent clock jump.
    pub(crate) fn needs_samples(&self) -> bool {
        self.nodes.iter().any(|clock| clock.unconfirmed.is_some())
    }

    /// Returns the number of detected suspends of the proxy's host. Operations in flight during a
    /// suspend must be abandoned.
    pub(crate) fn suspend_count(&self) -> u32 {
        self.suspend_count
    }

    /// Returns when the request for the node's latest clock sample was sent, or `None` if there is
    /// no sample.
    pub(crate) fn sampled(&self, node: NodeIndex) -> Option<Duration> {
        self.nodes[node].sampled
    }

    /// Returns the node's step detector, whose offset and rate are shown in status output and
    /// metrics.
    pub(crate) fn detector(&self, node: NodeIndex) -> &ClockStepDetector {
        &self.nodes[node].detector
    }
}
