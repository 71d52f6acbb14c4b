//! The dimensions of a sweep case, and its printable name.

use std::fmt;

use redlockd_engine::membership::FencingCounterKind;

/// One lease, one operation on it and one event.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    pub nodes: usize,
    pub counter: FencingCounterKind,
    pub kind: Kind,
    /// The nodes that grant the lease.
    pub holders: NodeSet,
    /// The nodes with higher token buckets, or with the latest token block, before the grant.
    pub ahead: NodeSet,
    pub operation: CaseOperation,
    /// The nodes that the operation reaches before the event.
    pub reached: NodeSet,
    pub event: Event,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Exclusive,
    Shared,
    /// A shared lease beside a second one, which is released after the event.
    TwoReaders,
    /// One of two slots.
    Semaphore,
    /// Two names, of which the rival requests the second.
    MultiName,
    /// A subtree, in which the rival requests a path.
    Subtree,
    /// A path, above which the rival requests the subtree.
    Path,
    /// An exclusive lease with a long hold.
    Hold,
    /// The same, while a proxy repairs holds in the background.
    RepairedHold,
    /// The same, with a prefix that migrates and then returns.
    ReturningHold,
}

impl Kind {
    pub fn is_hold(self) -> bool {
        matches!(self, Self::Hold | Self::RepairedHold | Self::ReturningHold)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CaseOperation {
    None,
    Renew,
    Adopt,
    Downgrade,
    Revoke,
    RevokeNow,
    MinimumHold,
    Release,
    /// A rival's failed acquire whose cleanup is lost.
    RivalLeftover,
    /// The acquire itself, with its remaining votes delayed until after the event.
    PausedVote,
    /// The acquire itself, with its remaining counter raises delayed until after the event.
    PausedRaise,
}

impl CaseOperation {
    pub fn is_paused_acquire(self) -> bool {
        matches!(self, Self::PausedVote | Self::PausedRaise)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The lock node with this index loses data.
    Node(usize, Fault),
    /// The designated counter loses data.
    Counter(Fault),
    /// The node list changes. The node `restart` then restarts empty while both lists are live.
    List { change: ListChange, start: Start, restart: Option<usize> },
    /// The node list changes twice, with no grant in between.
    ListTwice(ListChange, ListChange),
    /// The prefix migrates. The operation also reaches `copies` nodes of the destination.
    Migration { start: Start, copies: usize, end: MigrationEnd },
}

/// The state of a migration when the probes start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MigrationEnd {
    Running,
    Commit,
    /// The destination group stops, and the proxies abort the migration.
    Abort,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    RestartEmpty,
    /// A restart from a snapshot.
    Restore(Start),
    /// A stale replica takes over behind connections that stay open.
    Failover(Start),
    /// A failover on a server that forbids `CONFIG` and does not report its replica.
    HiddenFailover,
    /// The same process returns as primary, with its replica's data from before the grant.
    Failback,
    /// An empty restart, after which a rival's pipeline is interrupted until the node has rejoined.
    RestartDuringPipeline,
    /// An empty restart, which a proxy with another key prefix recovers.
    RestartWithOtherPrefix,
    /// A failover during a partition. The old primary keeps serving the holder's side.
    PartitionedFailover,
}

impl Fault {
    /// Returns whether the fault needs a third proxy. Such faults concern only lock nodes.
    pub fn needs_third_proxy(self) -> bool {
        matches!(
            self,
            Self::RestartDuringPipeline | Self::RestartWithOtherPrefix | Self::PartitionedFailover
        )
    }
}

/// The point at which a snapshot is taken, or a list change or migration starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    BeforeGrant,
    BeforeOperation,
    AfterOperation,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListChange {
    Add,
    Remove(usize),
}

/// A bit set of server indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeSet(pub u16);

impl NodeSet {
    pub const EMPTY: Self = Self(0);
    pub const ALL: Self = Self(u16::MAX);

    pub fn contains(self, node: usize) -> bool {
        self.0 >> node & 1 == 1
    }

    pub fn iter(self) -> impl Iterator<Item = usize> {
        (0..u16::BITS as usize).filter(move |node| self.contains(*node))
    }

    pub fn count(self) -> usize {
        self.0.count_ones() as usize
    }

    pub fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    pub fn is_subset(self, other: Self) -> bool {
        self.without(other) == Self::EMPTY
    }
}

impl FromIterator<usize> for NodeSet {
    fn from_iter<I: IntoIterator<Item = usize>>(nodes: I) -> Self {
        Self(nodes.into_iter().fold(0, |bits, node| bits | 1 << node))
    }
}

impl fmt::Display for NodeSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::EMPTY {
            f.write_str("none")
        } else {
            self.iter().try_for_each(|node| write!(f, "{node}"))
        }
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node, fault) => write!(f, "event=Node fault={fault:?} target={node}"),
            Self::Counter(fault) => write!(f, "event=Counter fault={fault:?}"),
            Self::List { change, start, restart } => {
                write!(
                    f,
                    "event=List change={change:?} start={start:?} restart={}",
                    NodeSet::from_iter(*restart)
                )
            }
            Self::ListTwice(first, second) => {
                write!(f, "event=ListTwice first={first:?} second={second:?}")
            }
            Self::Migration { start, copies, end } => {
                write!(f, "event=Migration start={start:?} copies={copies} end={end:?}")
            }
        }
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { nodes, counter, kind, holders, ahead, operation, reached, event } = self;
        write!(
            f,
            "nodes={nodes} counter={} kind={kind:?} holders={holders} ahead={ahead} ",
            counter.as_str()
        )?;
        write!(f, "operation={operation:?} reached={reached} {event}")
    }
}

impl Case {
    /// Returns whether the name contains every `key=value` word of `filter`.
    pub fn matches(&self, filter: &str) -> bool {
        super::has_words(&self.to_string(), filter)
    }
}
