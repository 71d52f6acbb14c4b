//! Chooses the Redis server for a node whose address is discovered through Redis Cluster or
//! Sentinel.
//!
//! See `docs/design/protocol/topologies.md`, "Redis Cluster and Sentinel".
//!
//! With Redis Cluster, a node is one hash slot. With Sentinel, a node is the server that a majority
//! of the configured Sentinels reports as the primary.

use std::collections::BTreeSet;
use std::time::Duration;

use super::membership_record::{EVICTED, MembershipRecord};

/// How long a Sentinel's report of the primary stays valid, counted from when it was requested.
pub(crate) const CONFIRMATION_VALIDITY: Duration = Duration::from_secs(5);

/// The shortest `nodes.failover_margin` that is allowed with Sentinel. It must exceed
/// `CONFIRMATION_VALIDITY`.
pub const MIN_SENTINEL_MARGIN: Duration = Duration::from_secs(10);

/// The server on which a slot's membership record was written, from the most preferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RecordOrigin {
    /// The slot's primary, so the slot needs no recovery.
    ThisServer,
    /// The primary before a failover, so the slot needs no recovery if that was lossless.
    PreviousPrimary,
    /// Any other server, or the slot has no valid record.
    Other,
}

impl RecordOrigin {
    /// Compares the text of a record with the primary's `run_id` and `master_replid2`.
    pub fn of(record: &str, run_id: &str, previous_replid: Option<&str>) -> Self {
        let Some(record) = MembershipRecord::parse(record) else { return Self::Other };
        if *record.run_id == *run_id {
            return Self::ThisServer;
        }
        if mutant!("failover-changes-the-voting-slot") {
            return Self::Other;
        }

        let is_inherited = previous_replid == Some(&*record.replid) && *record.run_id != *EVICTED;
        if is_inherited { Self::PreviousPrimary } else { Self::Other }
    }
}

/// Chooses the one hash slot that votes for a Redis Cluster primary.
///
/// A primary can own several configured slots, but may vote only once. Each entry of `owned` starts
/// with a slot number.
pub fn voting_slot(owned: impl IntoIterator<Item = (u16, RecordOrigin)>) -> Option<u16> {
    if mutant!("lowest-slot-always-votes") {
        return owned.into_iter().map(|(slot, _)| slot).min();
    }

    let (slot, _) = owned.into_iter().min_by_key(|&(slot, origin)| (origin, slot))?;
    Some(slot)
}

/// One Sentinel's latest report of which server is the primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SentinelAnswer<Address> {
    /// The Sentinel's run ID.
    pub id: String,
    /// The server that the Sentinel reported as the primary.
    pub primary: Address,
    /// The time at which the proxy sent the request.
    pub asked: Duration,
}

impl<Address> SentinelAnswer<Address> {
    /// Creates the report of the Sentinel `id`, for a request that was sent at `asked`.
    pub fn new(id: String, primary: Address, asked: Duration) -> Self {
        Self { id, primary, asked }
    }

    fn is_valid_at(&self, now: Duration) -> bool {
        if mutant!("sentinel-answers-never-expire") {
            return true;
        }
        now < self.asked + CONFIRMATION_VALIDITY
    }
}

/// Returns the primary that a majority of the `listed` Sentinels confirms at `now`, if there is one.
///
/// A Sentinel that is listed under two addresses counts once.
pub fn confirmed_primary<'a, Address: PartialEq + 'a>(
    answers: impl Iterator<Item = &'a SentinelAnswer<Address>> + Clone,
    listed: usize,
    now: Duration,
) -> Option<&'a Address> {
    let valid = answers.filter(move |answer| answer.is_valid_at(now));
    for SentinelAnswer { primary, .. } in valid.clone() {
        if mutant!("one-sentinel-decides") {
            return Some(primary);
        }

        let votes = count_sentinels(valid.clone().filter(|answer| answer.primary == *primary));
        if 2 * votes > listed {
            return Some(primary);
        }
    }
    None
}

fn count_sentinels<'a, Address: 'a>(
    answers: impl Iterator<Item = &'a SentinelAnswer<Address>>,
) -> usize {
    if mutant!("sentinels-are-counted-by-address") {
        return answers.count();
    }
    answers.map(|answer| &answer.id).collect::<BTreeSet<_>>().len()
}

#[cfg(test)]
mod tests {
    use super::RecordOrigin::{Other, PreviousPrimary, ThisServer};
    use super::*;

    #[test]
    fn the_slot_with_a_matching_record_votes_and_otherwise_the_lowest() {
        assert_eq!(voting_slot([(9, Other), (5, Other)]), Some(5));
        assert_eq!(voting_slot([(5, Other), (9, ThisServer)]), Some(9));
        assert_eq!(voting_slot([(9, ThisServer), (7, ThisServer), (5, Other)]), Some(7));
        assert_eq!(voting_slot([(5, Other), (9, PreviousPrimary)]), Some(9));
        assert_eq!(voting_slot([(5, PreviousPrimary), (9, ThisServer)]), Some(9));
        assert_eq!(voting_slot([]), None);
    }

    #[test]
    fn a_primary_needs_recent_answers_from_a_majority_of_distinct_sentinels() {
        let confirmed = |answers: &[(&str, char, u64)], listed, now| {
            let answer = |&(id, primary, asked): &(&str, char, u64)| {
                SentinelAnswer::new(id.to_owned(), primary, Duration::from_millis(asked))
            };
            let answers: Vec<_> = answers.iter().map(answer).collect();
            confirmed_primary(answers.iter(), listed, Duration::from_millis(now)).copied()
        };
        let split = [("x", 'a', 1_000), ("y", 'b', 0), ("z", 'b', 1_000)];
        assert_eq!(confirmed(&split, 3, 4_999), Some('b'));
        assert_eq!(confirmed(&split, 3, 5_000), None);
        assert_eq!(confirmed(&split, 4, 1_000), None);
        assert_eq!(confirmed(&[("x", 'a', 0), ("x", 'a', 0), ("z", 'b', 0)], 3, 0), None);
    }
}
