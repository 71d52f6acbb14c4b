//! Detects deadlocks as cycles in the wait-for graph.
//!
//! See `docs/design/protocol/sessions.md`, "Deadlock detection".
//!
//! The graph is built from the leases that waiters claim to hold (`AcquireRequest.while_holding`).
//! A cycle is therefore only a suspected deadlock until the nodes confirm every lease in it.

use std::collections::HashMap;

use super::wait_report::{HeldLease, ReportedWaiter, WaitReport};
use crate::lease::identity::{lasting_lease_id, lease_id};
use crate::lease::{HoldMode, LockName};

/// The maximum number of cycles that one search returns.
const MAX_CYCLES: usize = 100;

/// One caller in a deadlock cycle, which waits for a lock that the next caller holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadlockParticipant {
    /// The name of the proxy at which the caller waits.
    pub proxy: String,
    /// The waiting caller.
    pub waiter: ReportedWaiter,
    /// The lock that the caller waits for.
    pub wants: LockName,
    /// The lease that this caller holds, which blocks the previous caller in the cycle.
    pub holds: HeldLease,
}

impl DeadlockParticipant {
    /// Returns whether the caller claims to hold the lease whose value the blocked lock stores.
    ///
    /// A lease in `while_holding` is reported under its lasting ID, because it may have been adopted
    /// since. A key that a waiting multi-key request keeps is reported under its lease ID.
    pub fn claims(&self, stored: &[u8]) -> bool {
        let ids = [Some(lease_id(stored)), lasting_lease_id(stored)];
        let mut claimed = self.waiter.holds.iter().filter(|held| held.name == self.holds.name);
        claimed.any(|held| ids.contains(&Some(held.lease)))
    }
}

/// A cycle of callers that each wait for the next one. The last waits for the first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadlockCycle(pub Vec<DeadlockParticipant>);

impl DeadlockCycle {
    /// Chooses the waiter whose request is failed to break the deadlock.
    ///
    /// This is the newest waiter that has asked to fail on a deadlock, or `None` if none has.
    ///
    /// All proxies choose the same waiter.
    pub fn victim(&self) -> Option<&DeadlockParticipant> {
        let candidates = self.0.iter().filter(|member| member.waiter.aborts_on_deadlock);
        candidates
            .max_by_key(|member| (member.waiter.since_ms, &member.proxy, member.holds.lease.0))
    }
}

/// Finds up to 100 deadlock cycles in the proxies' wait reports. Each waiter appears in at most one
/// cycle.
pub fn find_cycles(reports: &[WaitReport]) -> Vec<DeadlockCycle> {
    let mut graph = WaitForGraph::new(reports);
    let mut found = Vec::new();
    for start in 0..graph.nodes.len() {
        while found.len() < MAX_CYCLES
            && let Some(cycle) = graph.find_cycle_from(start)
        {
            found.push(cycle);
        }
    }
    found
}

/// A vertex of the wait-for graph: a waiter that also holds a lease.
struct WaitForGraphVertex<'a> {
    proxy: &'a str,
    waiter: &'a ReportedWaiter,
    wants: &'a LockName,
    state: VisitState,
}

impl WaitForGraphVertex<'_> {
    fn is_done(&self) -> bool {
        self.state == VisitState::Done
    }

    fn conflicts_with(&self, lease: &HeldLease) -> bool {
        self.waiter.mode == HoldMode::Exclusive || lease.mode == HoldMode::Exclusive
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum VisitState {
    New,
    OnPath,
    /// The waiter needs no further search: it is in no cycle, or its cycle has already been found.
    Done,
}

/// The holders of one lock that are themselves waiting for another lock.
///
/// The cycle search has already ruled out the entries before the index `from`.
#[derive(Default)]
struct LockHolders<'a> {
    from: usize,
    all: Vec<(usize, &'a HeldLease)>,
}

struct WaitForGraph<'a> {
    nodes: Vec<WaitForGraphVertex<'a>>,
    holders: HashMap<&'a LockName, LockHolders<'a>>,
}

/// One entry on the stack of the depth-first search for deadlocks.
///
/// Contains a waiter's index, and the lease with which that waiter blocks the previous one.
type SearchPathEntry<'a> = (usize, Option<&'a HeldLease>);

impl<'a> WaitForGraph<'a> {
    fn new(reports: &'a [WaitReport]) -> Self {
        let mut nodes = Vec::new();
        for report in reports {
            for queue in &report.queues {
                for waiter in &queue.first {
                    // A semaphore waiter accepts any slot, so no single holder blocks it.
                    if waiter.holds.is_empty() || waiter.any_slot {
                        continue;
                    }
                    nodes.push(WaitForGraphVertex {
                        proxy: &report.proxy,
                        waiter,
                        wants: &queue.name,
                        state: VisitState::New,
                    });
                }
            }
        }

        let mut holders: HashMap<&LockName, LockHolders<'_>> = HashMap::new();
        for (at, node) in nodes.iter().enumerate() {
            for lease in &node.waiter.holds {
                holders.entry(&lease.name).or_default().all.push((at, lease));
            }
        }

        Self { nodes, holders }
    }

    /// Returns the next lock holder that blocks the waiter at index `at`.
    ///
    /// Skips callers that the cycle search has finished with.
    fn next_blocker(&mut self, at: usize) -> Option<(usize, &'a HeldLease)> {
        let waiter = &self.nodes[at];
        let LockHolders { from, all } = self.holders.get_mut(waiter.wants)?;
        while all.get(*from).is_some_and(|(holder, _)| self.nodes[*holder].is_done()) {
            *from += 1;
        }

        let mut remaining = all[*from..].iter().copied();
        remaining
            .find(|(holder, lease)| !self.nodes[*holder].is_done() && waiter.conflicts_with(lease))
    }

    /// Runs a depth-first search from `start` and returns the first cycle that it finds.
    fn find_cycle_from(&mut self, start: usize) -> Option<DeadlockCycle> {
        let mut path: Vec<SearchPathEntry<'a>> = vec![(start, None)];
        while let Some((at, _)) = path.last().copied() {
            if self.nodes[at].is_done() {
                path.pop();
                continue;
            }

            self.nodes[at].state = VisitState::OnPath;
            let Some((next, holds)) = self.next_blocker(at) else {
                self.nodes[at].state = VisitState::Done;
                path.pop();
                continue;
            };
            if self.nodes[next].state == VisitState::New {
                path.push((next, Some(holds)));
                continue;
            }

            // `next` is already on the path, so the rest of the path is a cycle.
            let begin = path.iter().position(|(at, _)| *at == next).unwrap_or_default();
            path[begin].1 = Some(holds);
            let (lead_in, cycle) = path.split_at(begin);

            // The waiters that led to this cycle can still be part of another one.
            self.set_state(lead_in, VisitState::New);
            self.set_state(cycle, VisitState::Done);

            let participants = cycle.iter().filter_map(|entry| self.participant(*entry));
            return Some(DeadlockCycle(participants.collect()));
        }
        None
    }

    fn set_state(&mut self, path: &[SearchPathEntry<'a>], state: VisitState) {
        for (at, _) in path {
            self.nodes[*at].state = state;
        }
    }

    fn participant(&self, (at, holds): SearchPathEntry<'a>) -> Option<DeadlockParticipant> {
        debug_assert!(holds.is_some(), "each waiter in a cycle blocks the previous one");

        let WaitForGraphVertex { proxy, waiter, wants, .. } = self.nodes[at];
        Some(DeadlockParticipant {
            proxy: proxy.to_owned(),
            waiter: waiter.clone(),
            wants: wants.clone(),
            holds: holds?.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::lease::{LeaseId, LockValue};
    use crate::waiting::wait_report::ReportedQueue;

    fn name(number: u8) -> LockName {
        LockName::new(&format!("n{number}")).unwrap()
    }

    /// Returns a queue with one waiter that holds `holds` and waits for `wants`.
    fn queue(number: u64, holds: &[u8], wants: u8) -> ReportedQueue {
        let holds = holds
            .iter()
            .map(|held| HeldLease {
                lease: LeaseId(number),
                name: name(*held),
                mode: HoldMode::Exclusive,
            })
            .collect();
        let (owner, mode) = (number.to_string(), HoldMode::Exclusive);
        let waiter = ReportedWaiter {
            owner,
            since_ms: number,
            waited_ms: 0,
            wait_left_ms: 0,
            mode,
            any_slot: false,
            aborts_on_deadlock: true,
            holds,
        };
        ReportedQueue { name: name(wants), waiters: 1, first: vec![waiter] }
    }

    fn report(queues: Vec<ReportedQueue>) -> WaitReport {
        WaitReport { proxy: "p".to_owned(), queues }
    }

    fn owners(cycles: &[DeadlockCycle]) -> Vec<Vec<&str>> {
        cycles
            .iter()
            .map(|cycle| cycle.0.iter().map(|member| &*member.waiter.owner).collect())
            .collect()
    }

    #[test]
    fn two_waiters_on_different_proxies_form_a_cycle() {
        let reports = [
            report(vec![queue(1, &[1], 2)]),
            report(vec![queue(2, &[2], 1), queue(3, &[], 1), queue(4, &[4], 1)]),
        ];
        let found = find_cycles(&reports);
        assert_eq!(owners(&found), [["1", "2"]]);
        assert_eq!(
            found[0].victim().unwrap().waiter.owner,
            "2",
            "the latest arrival is the victim"
        );
        for DeadlockParticipant { holds, waiter, .. } in &found[0].0 {
            assert_eq!(
                holds.name.as_str(),
                format!("n{}", waiter.owner),
                "each holds the lock that the other wants"
            );
        }
        assert_eq!(
            owners(&find_cycles(&[report(vec![queue(1, &[1], 2), queue(2, &[2], 3)])])),
            Vec::<Vec<&str>>::new()
        );
        assert_eq!(
            owners(&find_cycles(&[report(vec![queue(1, &[1], 1)])])),
            [["1"]],
            "a caller can wait for itself"
        );
    }

    #[test]
    fn a_lease_is_claimed_under_its_lasting_id_or_its_lease_id() {
        let [value, other] = [7 << 64, 8 << 64].map(|nonce| LockValue::new(nonce, None, None));
        let stored = value.as_str().as_bytes();

        for lease in [lasting_lease_id(stored).unwrap(), lease_id(stored)] {
            let mut queue = queue(1, &[1], 1);
            queue.first[0].holds[0].lease = lease;
            let member = &find_cycles(&[report(vec![queue])])[0].0[0];
            assert!(member.claims(stored) && !member.claims(other.as_str().as_bytes()));
        }
    }

    #[test]
    fn compatible_shared_locks_and_semaphore_waits_form_no_cycle() {
        let mut both = vec![queue(1, &[1], 2), queue(2, &[2], 1)];
        both[0].first[0].any_slot = true;
        assert_eq!(find_cycles(&[report(both.clone())]), []);
        (both[0].first[0].any_slot, both[0].first[0].mode) = (false, HoldMode::Shared);
        assert_eq!(find_cycles(&[report(both.clone())]).len(), 1);
        both[1].first[0].holds[0].mode = HoldMode::Shared;
        assert_eq!(find_cycles(&[report(both)]), []);
    }

    #[test]
    fn a_chain_of_100_000_waiters_is_searched_quickly() {
        let name = |number: u64| LockName::new(&number.to_string()).unwrap();
        let in_a_row = |number: u64| {
            let mut queue = queue(number, &[0], 0);
            (queue.name, queue.first[0].holds[0].name) = (name(number + 1), name(number));
            queue
        };
        let mut queues: Vec<ReportedQueue> = (0..100_000).map(in_a_row).collect();
        assert_eq!(find_cycles(&[report(queues.clone())]), []);
        queues[99_999].name = name(0);
        assert_eq!(find_cycles(&[report(queues)])[0].0.len(), 100_000);
    }

    proptest! {
        /// A cycle exists if and only if some waiters remain after repeatedly removing those that
        /// are not blocked.
        #[test]
        fn a_cycle_is_found_exactly_when_a_waiter_is_stuck(waits in prop::collection::vec((0_u8..6, 0_u8..6), 0..6)) {
            // Each waiter holds a different lock.
            let waits: Vec<(u8, u8)> = waits.iter().enumerate().map(|(at, (_, wants))| (at as u8, *wants)).collect();
            let queues = waits.iter().map(|(holds, wants)| queue(u64::from(*holds) + 1, &[*holds], *wants)).collect();
            let found = find_cycles(&[report(queues)]);
            let mut left = waits;
            loop {
                let held: Vec<u8> = left.iter().map(|(holds, _)| *holds).collect();
                let before = left.len();
                left.retain(|(_, wants)| held.contains(wants));
                if left.len() == before { break; }
            }
            prop_assert_eq!(found.is_empty(), left.is_empty());
            for DeadlockCycle(members) in &found {
                for (at, member) in members.iter().enumerate() {
                    prop_assert_eq!(&member.wants, &members[(at + 1) % members.len()].holds.name);
                }
            }
        }
    }
}
