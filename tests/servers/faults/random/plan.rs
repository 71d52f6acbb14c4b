//! Generates the fault schedule of a run from its seed: the type, target, start and duration of
//! each fault.

use std::ops::Range;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom, SliceRandom};

use crate::oracle::Assumptions;

/// The node indexes of the default group and of the group `eu`.
pub static GROUPS: [Range<usize>; 2] = [0..5, 5..NODES];
pub const NODES: usize = 8;
pub const PROXIES: usize = 3;

/// The largest clock step, which is longer than any TTL.
pub const MAX_CLOCK_STEP: Duration = Duration::from_secs(8);

pub fn majority(group: &Range<usize>) -> usize {
    group.len() / 2 + 1
}

/// The action with which a fault disrupts its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultAction {
    /// The process is killed with SIGKILL, and later restarted with its data.
    Killed,
    /// The process is killed with SIGKILL, and later restarted without data.
    Emptied,
    /// The process is paused with SIGSTOP for less than a typical TTL.
    Paused,
    /// The process is paused with SIGSTOP for longer than any TTL.
    StoppedLong,
    /// Requests to the server are held back.
    RequestsHeld,
    /// Replies from the server are held back.
    RepliesHeld,
    /// Traffic is held back in both directions.
    BlackHoled,
    /// Traffic is held back in both directions, and discarded when the fault ends.
    Discarded,
    /// All traffic is delayed.
    Slow,
    /// All open connections are reset.
    Reset,
    /// All open connections are reset, and new ones are refused.
    Refused,
    /// One reply is dropped, and its connection is closed.
    ReplySwallowed,
    /// The server's wall clock steps forward by more than a TTL, and back when the fault ends.
    ClockForward,
    /// The server's wall clock steps backward by more than a TTL, and forward when the fault ends.
    ClockBack,
}

impl FaultAction {
    pub fn is_network_fault(self) -> bool {
        use FaultAction::*;
        matches!(
            self,
            RequestsHeld
                | RepliesHeld
                | BlackHoled
                | Discarded
                | Slow
                | Reset
                | Refused
                | ReplySwallowed
        )
    }

    /// Returns whether the fault deletes keys or makes them expire early. A clock that was stepped
    /// back steps forward when the fault ends.
    pub fn loses_data(self) -> bool {
        matches!(self, Self::Emptied | Self::ClockForward | Self::ClockBack)
    }
}

/// The class of processes that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultScope {
    /// One node, while a majority of its group has no fault.
    Node,
    /// A majority of one group's nodes at the same time.
    Majority,
    /// The connections between one proxy and some nodes of one group.
    Partition,
    /// The counter server.
    Counter,
    /// One proxy.
    Proxy,
}

/// A type of fault, with its frequency and duration.
#[derive(Debug, PartialEq, Eq)]
pub struct FaultKind {
    pub action: FaultAction,
    pub scope: FaultScope,
    /// The class of guarantees that must hold despite this fault. `Hold` means all of them.
    pub class: Assumptions,
    /// The number of copies of this fault in each shuffled round of the schedule.
    weight: usize,
    /// The minimum and maximum duration in milliseconds.
    ms: (u64, u64),
}

const fn kind(
    action: FaultAction,
    scope: FaultScope,
    class: Assumptions,
    weight: usize,
    ms: (u64, u64),
) -> FaultKind {
    FaultKind { action, scope, class, weight, ms }
}

/// All fault types. Under those of class `Guarded`, leases may be lost early but must not overlap.
pub const KINDS: &[FaultKind] = {
    use Assumptions::{Guarded, Hold};
    use FaultAction::*;
    use FaultScope::*;
    &[
        // The servers write every change to disk before they reply.
        kind(Killed, Node, Hold, 3, (100, 3_000)),
        kind(Paused, Node, Hold, 2, (50, 900)),
        kind(StoppedLong, Node, Hold, 1, (3_500, 5_500)),
        kind(RequestsHeld, Node, Hold, 2, (200, 4_000)),
        kind(RepliesHeld, Node, Hold, 2, (200, 4_000)),
        kind(BlackHoled, Node, Hold, 2, (200, 4_000)),
        kind(Slow, Node, Hold, 1, (500, 4_000)),
        kind(Reset, Node, Hold, 2, (100, 100)),
        kind(Refused, Node, Hold, 1, (200, 2_500)),
        kind(ReplySwallowed, Node, Hold, 3, (500, 500)),
        kind(Killed, Majority, Hold, 1, (100, 1_500)),
        kind(Paused, Majority, Hold, 1, (100, 900)),
        kind(RepliesHeld, Majority, Hold, 1, (100, 1_500)),
        kind(ReplySwallowed, Majority, Hold, 1, (300, 300)),
        kind(Killed, Counter, Hold, 1, (50, 1_000)),
        // An emptied counter must restart above all tokens that it has issued.
        kind(Emptied, Counter, Hold, 1, (50, 1_000)),
        kind(Paused, Counter, Hold, 1, (50, 900)),
        kind(RepliesHeld, Counter, Hold, 1, (100, 1_000)),
        kind(ReplySwallowed, Counter, Hold, 1, (300, 300)),
        kind(Killed, Proxy, Hold, 2, (50, 2_000)),
        kind(Paused, Proxy, Hold, 2, (50, 900)),
        kind(StoppedLong, Proxy, Hold, 1, (3_500, 5_500)),
        // The node has lost its locks and must not vote.
        kind(Emptied, Node, Guarded, 4, (50, 500)),
        // The node expires keys early and must not vote.
        kind(ClockForward, Node, Guarded, 3, (1_000, 4_000)),
        kind(ClockBack, Node, Guarded, 2, (1_000, 4_000)),
        kind(Emptied, Majority, Guarded, 1, (50, 300)),
        kind(ClockForward, Majority, Guarded, 1, (500, 2_000)),
    ]
};

/// The short partitions that occur in addition to the other faults. They leave operations done on
/// only some nodes.
const PARTITIONS: &[FaultKind] = {
    use FaultAction::*;
    const fn partition(action: FaultAction) -> FaultKind {
        kind(action, FaultScope::Partition, Assumptions::Hold, 1, (40, 400))
    }
    &[partition(Discarded), partition(Refused), partition(RequestsHeld), partition(RepliesHeld)]
};

impl FaultKind {
    /// Returns a human-readable name for the fault type.
    pub fn label(&self) -> String {
        format!("{:?} {:?}", self.scope, self.action)
    }
}

/// The server or proxy that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    Node(usize),
    /// The counter server of the second group.
    Counter,
    Proxy(usize),
}

impl Target {
    pub fn all() -> impl Iterator<Item = Self> {
        (0..NODES).map(Self::Node).chain([Self::Counter]).chain((0..PROXIES).map(Self::Proxy))
    }
}

impl std::fmt::Display for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Node(index) => write!(f, "node {}", index + 1),
            Self::Counter => write!(f, "counter"),
            Self::Proxy(index) => write!(f, "proxy {}", index + 1),
        }
    }
}

/// One scheduled fault, with its targets, parameters and timing.
#[derive(Clone, Debug)]
pub struct PlannedFault {
    pub kind: &'static FaultKind,
    pub targets: Vec<Target>,
    /// The proxy whose connections a network fault affects. `None` means all proxies.
    pub only_proxy: Option<usize>,
    /// The latency that a `Slow` fault adds.
    pub delay: Duration,
    /// The size of a clock step.
    pub clock_step: Duration,
    pub from: Duration,
    pub until: Duration,
}

impl std::fmt::Display for PlannedFault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.kind.label())?;
        match self.kind.action {
            FaultAction::ClockForward | FaultAction::ClockBack => {
                write!(f, " by {:?}", self.clock_step)
            }
            FaultAction::Slow => write!(f, " by {:?}", self.delay),
            _ => Ok(()),
        }?;
        match self.only_proxy.filter(|_| self.kind.action.is_network_fault()) {
            Some(proxy) => write!(f, " (proxy {} only)", proxy + 1),
            None => Ok(()),
        }
    }
}

/// The range of pauses between faults. Runs with quarantines use `LONG_PAUSE_MS` instead.
const PAUSE_MS: (u64, u64) = (200, 800);
const LONG_PAUSE_MS: (u64, u64) = (1_000, 3_000);

/// The range of pauses between the starts of two partitions.
const PARTITION_PAUSE_MS: Range<u64> = 100..700;

/// The time by which a partition starts before a node's data loss.
const BEFORE_DATA_LOSS: Duration = Duration::from_millis(1_500);

/// The time by which that partition outlasts the node's restart. A resync starts after one second,
/// and can reread conflicting keys for another.
const AFTER_DATA_LOSS: Duration = Duration::from_millis(3_500);

/// The time for which faults keep starting before the next calm period.
const FAULT_PERIOD: Duration = Duration::from_secs(12);

/// The length of a period without any fault. A migration can start only while all nodes are up.
const CALM_PERIOD: Duration = Duration::from_secs(2);

/// Generates the faults for a run of the given length. Includes severe faults only if `assumptions`
/// is `Guarded`.
pub fn plan(rng: &mut StdRng, length: Duration, assumptions: Assumptions) -> Vec<PlannedFault> {
    let (mut planned, mut calm) = plan_faults(rng, length, assumptions);
    for index in 0..planned.len() {
        let partition = partition_around_data_loss(rng, &planned[index], &planned);
        if let Some(partition) = partition.filter(|partition| partition.until <= length) {
            // Short partitions would delay the resync until the leftover keys have expired.
            calm.push(partition.from..partition.until);
            planned.push(partition);
        }
    }

    let mut now = Duration::from_secs(1);
    loop {
        now += Duration::from_millis(rng.random_range(PARTITION_PAUSE_MS));
        let kind = PARTITIONS.choose(rng).expect("a partition type");
        let until = now + Duration::from_millis(rng.random_range(kind.ms.0..=kind.ms.1));
        if until > length {
            return planned;
        }

        let active: Vec<&PlannedFault> =
            planned.iter().filter(|fault| fault.from <= until && now <= fault.until).collect();
        let is_calm = calm.iter().any(|calm| calm.start < until && now < calm.end);
        if let Some(targets) = targets(rng, kind.scope, &active).filter(|_| !is_calm) {
            let only_proxy = Some(rng.random_range(0..PROXIES));
            planned.push(PlannedFault {
                kind,
                targets,
                only_proxy,
                delay: Duration::ZERO,
                clock_step: Duration::ZERO,
                from: now,
                until,
            });
        }
    }
}

/// Returns a partition that lasts from before one node's data loss until after its resync. Returns
/// `None` for other faults, or if too few nodes are free.
///
/// The proxy's releases miss the largest possible minority. Those nodes and the resynced one would
/// form a quorum for a released lease.
fn partition_around_data_loss(
    rng: &mut StdRng,
    loss: &PlannedFault,
    planned: &[PlannedFault],
) -> Option<PlannedFault> {
    let (FaultAction::Emptied, &[Target::Node(emptied)]) = (loss.kind.action, &loss.targets[..])
    else {
        return None;
    };

    let from = loss.from.saturating_sub(BEFORE_DATA_LOSS);
    let until = loss.until + AFTER_DATA_LOSS;
    let is_busy = |node: &Target| {
        planned
            .iter()
            .any(|fault| fault.from <= until && from <= fault.until && fault.targets.contains(node))
    };

    let group = GROUPS.iter().find(|group| group.contains(&emptied))?;
    let minority = group.len() - majority(group);
    let targets =
        group.clone().map(Target::Node).filter(|node| !is_busy(node)).sample(rng, minority);

    let only_proxy = Some(rng.random_range(0..PROXIES));
    (targets.len() == minority).then(|| PlannedFault {
        kind: &PARTITIONS[0],
        targets,
        only_proxy,
        from,
        until,
        ..loss.clone()
    })
}

/// Generates all faults except the partitions. Also returns the calm periods.
fn plan_faults(
    rng: &mut StdRng,
    length: Duration,
    assumptions: Assumptions,
) -> (Vec<PlannedFault>, Vec<Range<Duration>>) {
    let is_allowed =
        |kind: &&FaultKind| assumptions == Assumptions::Guarded || kind.class == Assumptions::Hold;
    let mut planned: Vec<PlannedFault> = Vec::new();
    let mut round: Vec<&'static FaultKind> = Vec::new();
    let mut now = Duration::from_secs(1);
    let mut calm: Vec<Range<Duration>> = Vec::new();

    loop {
        if now > calm.last().map_or(Duration::ZERO, |calm| calm.end) + FAULT_PERIOD {
            let healed = planned.iter().map(|fault| fault.until).fold(now, Duration::max);
            now = healed + CALM_PERIOD;
            calm.push(healed..now);
        }

        if round.is_empty() {
            let weight = |kind: &FaultKind| if kind.class == assumptions { kind.weight } else { 1 };
            round = KINDS
                .iter()
                .filter(is_allowed)
                .flat_map(|kind| std::iter::repeat_n(kind, weight(kind)))
                .collect();
            round.shuffle(rng);
        }

        let kind = round.pop().expect("a refilled round");
        let targets = loop {
            let active: Vec<&PlannedFault> =
                planned.iter().filter(|fault| fault.until > now).collect();
            match targets(rng, kind.scope, &active) {
                Some(targets) => break targets,
                None => {
                    now = active.iter().map(|fault| fault.until).min().expect("an active fault")
                }
            }
        };

        let until = now + Duration::from_millis(rng.random_range(kind.ms.0..=kind.ms.1));
        if until > length {
            return (planned, calm);
        }
        planned.push(PlannedFault {
            kind,
            targets,
            only_proxy: rng.random_bool(0.5).then(|| rng.random_range(0..PROXIES)),
            delay: Duration::from_millis(rng.random_range(10..200)),
            clock_step: rng.random_range(MAX_CLOCK_STEP / 2..MAX_CLOCK_STEP),
            from: now,
            until,
        });

        let pause = if assumptions == Assumptions::Guarded { LONG_PAUSE_MS } else { PAUSE_MS };
        now += Duration::from_millis(rng.random_range(pause.0..=pause.1));
    }
}

/// Picks targets that have no active fault. Returns `None` if too few are available.
fn targets(rng: &mut StdRng, scope: FaultScope, active: &[&PlannedFault]) -> Option<Vec<Target>> {
    let busy: Vec<Target> = active.iter().flat_map(|fault| fault.targets.iter().copied()).collect();
    let free_of = |targets: &mut dyn Iterator<Item = Target>| {
        targets.filter(|target| !busy.contains(target)).collect::<Vec<_>>()
    };

    // The default group stores most of the leases.
    let index = usize::from(rng.random_bool(0.35));
    let group = &GROUPS[index];
    let free_nodes = free_of(&mut group.clone().map(Target::Node));
    let free_proxies = free_of(&mut (0..PROXIES).map(Target::Proxy));

    let (count, free) = match scope {
        FaultScope::Node if free_nodes.len() > majority(group) => (1, free_nodes),
        FaultScope::Majority => (majority(group), free_nodes),
        FaultScope::Partition => (rng.random_range(1..=majority(group)), free_nodes),
        FaultScope::Counter => (1, free_of(&mut [Target::Counter].into_iter())),
        FaultScope::Proxy if free_proxies.len() > 1 => (1, free_proxies),
        _ => return None,
    };
    let chosen = free.into_iter().sample(rng, count);
    (chosen.len() == count).then_some(chosen)
}

/// For any seed, a plan contains the fault types that its run must cover and never overlaps two
/// faults on one target.
#[test]
fn plans_cover_the_required_faults_without_overlapping_targets() {
    use rand::SeedableRng;
    for seed in 0..200 {
        for (assumptions, seconds) in [(Assumptions::Hold, 60), (Assumptions::Guarded, 30)] {
            let length = Duration::from_secs(seconds);
            let plan = plan(&mut StdRng::seed_from_u64(seed), length, assumptions);

            let count = |kind: &FaultKind| plan.iter().filter(|fault| fault.kind == kind).count();
            let guarded: usize =
                KINDS.iter().filter(|kind| kind.class == Assumptions::Guarded).map(count).sum();
            if assumptions == Assumptions::Hold {
                assert_eq!(guarded, 0, "{seed}");
                for kind in KINDS.iter().filter(|kind| kind.class != Assumptions::Guarded) {
                    assert!(count(kind) >= 1, "{seed}: {kind:?}");
                }
            } else {
                assert!(guarded >= 1, "{seed}: {guarded}");
            }
            assert!(PARTITIONS.iter().map(count).sum::<usize>() >= 5, "{seed}");

            for fault in &plan {
                assert!(fault.from < fault.until);
                assert!(fault.until <= length);

                let concurrent = plan
                    .iter()
                    .filter(|other| other.from <= fault.from && fault.from < other.until);
                let mut targets: Vec<Target> =
                    concurrent.flat_map(|other| other.targets.iter().copied()).collect();
                let all = targets.len();
                targets.sort();
                targets.dedup();
                assert_eq!(targets.len(), all, "{seed}: a target has two faults at once");
            }
        }
    }
}
