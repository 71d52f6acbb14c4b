//! Phrases that describe the holders of a lock.
//!
//! A *hold* keeps a lock unavailable until a set time, even after its holder has released it.

use std::time::Duration;

use redlock_proto::{DeadlockMember, HeldLock, Holder, LockMode, Waiter};
use redlock_types::owner::is_drop_in;
use redlock_types::text;

use super::duration::{format_duration, from_proto};
use super::run_result::RunResult;

/// Explanation of what a revocation does not achieve for the lock of a drop-in.
pub const DROP_IN_NOTICE: &str = "If this drop-in is in the stage `both`, its library's key also \
    blocks the lock. `force_release` (Python) or `forceRelease` (Node) frees both.";

/// Returns the label that identifies a lock's owner, or a placeholder if the client set none.
pub fn owner_label(owner: &str) -> &str {
    if owner.is_empty() { "an unlabelled client" } else { owner }
}

/// Formats a lock's holders for a table cell, such as `ann +2` for `ann` and two other holders.
///
/// A waiter that has only reserved the name is shown as `ann (waiting)`.
pub fn holders_cell(lock: &HeldLock) -> String {
    let waiting = if lock.waiting { " (waiting)" } else { "" };
    if lock.holders > 1 {
        format!("{}{waiting} +{}", lock.owner, lock.holders - 1)
    } else {
        format!("{}{waiting}", lock.owner)
    }
}

/// Formats a lock's hold, such as `hold until 2026-12-22T14:07:00Z by oncall`.
///
/// A hold keeps a lock unavailable until a set time. Returns `None` for an ordinary lease.
pub fn listed_hold(lock: &HeldLock) -> Option<String> {
    let by = if lock.identity.is_empty() {
        String::new()
    } else {
        format!(" by {}", text::visible(&lock.identity))
    };
    Some(format!("hold until {}{by}", end_time(from_proto(lock.hold_ends_in)?)))
}

/// Formats a lock's hold like `listed_hold`, and appends the reason if one was given.
pub fn listed_hold_terms(lock: &HeldLock) -> Option<String> {
    listed_hold(lock).map(|hold| hold + &reason_suffix(&lock.reason))
}

/// Returns `: REASON`, or nothing for an empty reason.
pub fn reason_suffix(reason: &str) -> String {
    if reason.is_empty() { String::new() } else { format!(": {}", reason_text(reason)) }
}

/// Formats a lease's reason for display. The reason of a job's marker is decoded.
pub fn reason_text(reason: &str) -> String {
    match RunResult::parse(reason) {
        Some(result) => format!("{result}{}", result.period_suffix()),
        None => text::visible(reason).to_string(),
    }
}

/// Returns whether a hold is presented as released.
///
/// The nodes store the same value after a release with `keep_for` and after a quarantine. A drop-in
/// never uses `keep_for`, and does not notice a quarantine, so its job may still be running.
pub fn counts_as_released(holder: &Holder) -> bool {
    holder.released && !is_drop_in(&holder.owner)
}

/// Returns a phrase that states whether the holder has released its lease.
///
/// Used for a lock with a hold, which keeps it unavailable until a set time even after the release.
pub(crate) fn lease_state(holder: &Holder) -> &'static str {
    match counts_as_released(holder) {
        true => "released: by the holder or by a quarantine; the lock stays unavailable",
        false => "not released: the job is still running or has crashed",
    }
}

/// Returns text such as ` and 2 more` to append to the name of a lock's first holder.
///
/// `holders` is the total number of holders. The text is empty if there is at most one.
pub fn other_holders(holders: usize) -> String {
    if holders > 1 { format!(" and {} more", holders - 1) } else { String::new() }
}

/// Formats how long the holder has held the lock, such as ` for 2m5s`. Returns an empty string if
/// that time is unknown.
pub fn held_for(holder: &Holder) -> String {
    from_proto(holder.held_for)
        .map(|age| format!(" for {}", format_duration(age)))
        .unwrap_or_default()
}

/// Formats the UTC time that is `left` from now, such as `2026-12-22T14:07:00Z`.
pub fn end_time(left: Duration) -> String {
    crate::time_after(left)
}

/// Formats the end of a lock's reservation, such as `until 2026-12-22T14:07:00Z (4h)`.
pub fn hold_period(left: Duration) -> String {
    format!("until {} ({})", end_time(left), format_duration(left))
}

/// Formats the end of a lock's reservation, followed by the reason if one was given.
pub fn hold_terms(left: Duration, reason: &str) -> String {
    hold_period(left) + &reason_suffix(reason)
}

/// Describes what a waiter requests, relative to the name in whose queue it waits.
pub fn requested_lock(waiter: &Waiter) -> &'static str {
    match (waiter.below, waiter.mode() == LockMode::Shared) {
        (false, false) => "exclusive",
        (false, true) => "shared",
        (true, false) => "subtree",
        (true, true) => "a name below",
    }
}

/// Returns the path of the subtree lock that a deadlocked client has only partly acquired, if any.
///
/// A subtree lock consists of several Redis keys, which a deadlock report lists under one path.
/// The client holds one of these keys and waits for another.
pub fn contested_subtree(member: &DeadlockMember) -> Option<&str> {
    let is_one_subtree = member.holds == member.wants && member.holds.starts_with("//");
    if is_one_subtree { Some(&member.holds) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_holders_are_counted_only_for_a_shared_lock() {
        assert_eq!([0, 1, 3].map(other_holders), ["", "", " and 2 more"]);
        let cell = |holders| {
            holders_cell(&HeldLock { owner: "ann".to_owned(), holders, ..HeldLock::default() })
        };
        assert_eq!([0, 1, 3].map(cell), ["ann", "ann", "ann +2"]);
    }

    #[test]
    fn unknown_age_is_omitted() {
        let holder = Holder {
            held_for: Some(prost_types::Duration { seconds: 125, nanos: 0 }),
            ..Holder::default()
        };
        assert_eq!([held_for(&holder), held_for(&Holder::default())], [" for 2m5s", ""]);
    }
}
