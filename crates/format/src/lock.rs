//! Describes the state of one lock for `redlockd get`, `redlockd job` and the status page.

use std::borrow::Cow;
use std::time::Duration;

use redlock_proto::get_response::State;
use redlock_proto::{GetResponse, Holder, NodeVote, NodeVoteState, TreeWaiter, Waiter};
use redlock_types::text;

use super::duration::{format_duration, format_proto_duration, from_proto};
use super::holder::{end_time, lease_state, reason_text};

/// The description of a subtree lock that blocks a name, for a caller who may not see that lock.
pub const HIDDEN_SUBTREE: &str =
    "a subtree lock is held or reserved on a parent that you do not have permission to see";

/// The way in which a lock is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occupancy {
    /// No lease holds the name itself.
    Free,
    /// One lease holds the name.
    Exclusive,
    /// Readers share the name.
    Shared,
    /// Each lease holds one slot of a semaphore.
    Slots,
}

/// The leases that hold or block a lock, and its waiters.
#[derive(Debug)]
pub struct LockDescription<'a> {
    /// The name of the lock.
    pub name: &'a str,
    /// The way in which `leases` hold the lock.
    pub occupancy: Occupancy,
    /// The exclusive holder, every reader, or the holder of every taken slot.
    pub leases: Vec<Lease<'a>>,
    /// The keys that waiters have reserved: the name, its slots or the subtree of an ancestor.
    pub reservations: Vec<Lease<'a>>,
    /// The subtree lock on an ancestor, which blocks this name.
    pub subtree: Option<Lease<'a>>,
    /// Whether a subtree lock that the caller may not see blocks this name.
    pub has_hidden_subtree: bool,
    /// The first waiter for the subtree of an ancestor, behind which newer requests wait.
    pub subtree_waiter: Option<&'a TreeWaiter>,
    /// The number of waiters at all proxies.
    pub waiters: usize,
    /// The waiters that have waited longest.
    pub queue: &'a [Waiter],
    leases_below: u32,
}

impl<'a> LockDescription<'a> {
    /// Describes the response to a `Get` without slots.
    pub fn new(name: &'a str, response: &'a GetResponse) -> Self {
        let (mode, all) = match holder(response) {
            Some(holder) if response.holders.is_empty() => {
                (Occupancy::Exclusive, vec![Lease::new(name.into(), holder, &response.votes)])
            }
            _ => {
                let reader = |holder| Lease::new(name.into(), holder, &[]);
                (Occupancy::Shared, response.holders.iter().map(reader).collect())
            }
        };
        let (mut reservations, leases): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|lease| lease.holder.waiting);

        let mut subtree = response.tree.as_ref().and_then(|tree| {
            Some(Lease::new(tree.name.as_str().into(), tree.holder.as_ref()?, &[]))
        });
        reservations.extend(subtree.take_if(|lease| lease.holder.waiting));

        Self {
            name,
            occupancy: if leases.is_empty() { Occupancy::Free } else { mode },
            leases,
            reservations,
            subtree,
            has_hidden_subtree: response.tree.as_ref().is_some_and(|tree| tree.holder.is_none()),
            subtree_waiter: response.tree_waiter.as_ref(),
            waiters: response.line.len().max(response.total_waiters as usize),
            queue: &response.line,
            leases_below: response.leases_below,
        }
    }

    /// Replaces the leases with those in `semaphore`, the response to a `Get` with slots.
    #[must_use]
    pub fn with_slots(self, semaphore: &'a GetResponse) -> Self {
        let lease = |holder: &'a Holder| match holder.slot {
            0 => Lease::new(self.name.into(), holder, &[]),
            slot => Lease::new(format!("{}#{slot}", self.name).into(), holder, &[]),
        };
        let (reservations, leases) =
            semaphore.holders.iter().map(lease).partition(|lease| lease.holder.waiting);
        Self { occupancy: Occupancy::Slots, leases, reservations, ..self }
    }

    /// Returns the word for a name that no lease holds, but that a new request would not get.
    /// Returns `None` if the name is held or available.
    pub fn obstacle(&self) -> Option<&'static str> {
        match self.occupancy {
            Occupancy::Free if self.subtree.is_some() || self.has_hidden_subtree => Some("blocked"),
            Occupancy::Free if !self.reservations.is_empty() => Some("reserved"),
            Occupancy::Free if self.subtree_waiter.is_some() => Some("blocked"),
            _ => None,
        }
    }

    /// States how many locks are held below a path such as `//a`. Returns `None` if there are none.
    pub fn nested_locks(&self) -> Option<String> {
        match self.leases_below {
            0 => None,
            1 => Some("1 lock is held on a name nested under this lock's name".to_owned()),
            more => Some(format!("{more} locks are held on names nested under this lock's name")),
        }
    }
}

/// One lease on a lock.
#[derive(Debug)]
pub struct Lease<'a> {
    /// The name by which the lease is revoked, such as `pool#2` for a slot of `pool`.
    pub name: Cow<'a, str>,
    /// The holder of the lease.
    pub holder: &'a Holder,
    /// The time until the lease's hold ends, or `None` if it has no hold.
    pub hold_left: Option<Duration>,
}

impl<'a> Lease<'a> {
    fn new(name: Cow<'a, str>, holder: &'a Holder, votes: &[NodeVote]) -> Self {
        Self { name, holder, hold_left: hold_left(holder, votes) }
    }

    /// Formats the time until the hold ends, or else until the lease expires unless it is renewed.
    pub fn time_left(&self) -> String {
        self.hold_left.map_or_else(|| format_proto_duration(self.holder.time_left), format_duration)
    }

    /// Returns one line with the fencing token and the lease ID, and lines about any subtree,
    /// revocation and hold.
    pub fn terms(&self) -> Vec<String> {
        let Holder { fencing_token, lease, revoked, identity, .. } = self.holder;
        let token = fencing_token.map(|token| format!("token {token}, ")).unwrap_or_default();
        let mut lines = vec![format!("{token}lease {lease}")];

        if self.holder.subtree {
            lines.push("subtree: the lease also covers all names below this one".to_owned());
        }
        if *revoked {
            let effect = "the lock is free once it expires or is released";
            lines.push(format!("revoked: the lease cannot be renewed; {effect}"));
        }
        if let Some(left) = self.hold_left {
            let by = if identity.is_empty() { "" } else { ", set by " };
            let identity = text::visible(identity);
            lines.push(format!("hold: unavailable until {}{by}{identity}", end_time(left)));
            lines.push(lease_state(self.holder).to_owned());
        }
        lines
    }

    /// Returns whether the lease covers the subtree of an ancestor of `name`.
    pub fn is_above(&self, name: &str) -> bool {
        name.strip_prefix(&*self.name).is_some_and(|rest| rest.starts_with('/'))
    }

    /// Returns lines with the lease's age, proxy, client address, last renewal and reason. Returns
    /// none if the nodes do not store them yet.
    pub fn metadata(&self) -> Vec<String> {
        let Holder { held_for, proxy, peer, renewed_ago, reason, .. } = self.holder;
        let Some(age) = from_proto(*held_for).map(format_duration) else { return Vec::new() };

        let from = if peer.is_empty() { "" } else { ", requested from " };
        let mut lines = vec![format!("held for {age}, via proxy {proxy}{from}{peer}")];
        if let Some(ago) = from_proto(*renewed_ago) {
            lines.push(format!("last renewed {} ago", format_duration(ago)));
        }
        if !reason.is_empty() {
            lines.push(format!("reason: {}", reason_text(reason)));
        }
        lines
    }
}

/// Returns the holder in a lock's state, or `None` if the lock is free.
pub fn holder(response: &GetResponse) -> Option<&Holder> {
    if let Some(State::Held(holder)) = &response.state { Some(holder) } else { None }
}

/// Returns the time until a lock's hold expires on the nodes, or `None` if it has no hold.
///
/// `Holder::hold_left` is reduced by an allowance for clock drift, so it is minutes too short for a
/// hold of a day. The result is the median of the nodes' times, which one clock jump cannot change.
pub fn hold_left(holder: &Holder, votes: &[NodeVote]) -> Option<Duration> {
    let guaranteed = from_proto(holder.hold_left)?;
    let copies = votes.iter().filter(|vote| vote.state() == NodeVoteState::Holder);
    let mut times: Vec<Duration> = copies.filter_map(|vote| from_proto(vote.time_left)).collect();
    times.sort_unstable();
    let median = times.get(times.len() / 2).copied();
    Some(median.or(from_proto(holder.hold_ends_in)).unwrap_or(guaranteed))
}
