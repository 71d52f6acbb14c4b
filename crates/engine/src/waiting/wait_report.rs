//! Wait reports: the lists of waiters that each proxy publishes.
//!
//! See `docs/design/protocol/sessions.md`, "Wait queue reports".
//!
//! Operators and deadlock detection use them. Granting a lock never depends on them.
//!
//! A report is stored on the nodes for a few seconds as lines of tab-separated fields. Names,
//! labels and addresses contain no control characters, so nothing is escaped. Unknown lines are
//! ignored, so that newer proxies can extend the format.

use std::fmt::Write;

use crate::lease::{HoldMode, LeaseId, LockName};

/// The maximum number of waiters per queue that a report lists individually.
pub const MAX_REPORTED_WAITERS: usize = 64;

/// One waiting caller in a wait report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReportedWaiter {
    /// The waiter's owner label. Empty if it has none.
    pub owner: String,
    /// The start of the wait, in Unix milliseconds on the clock of the waiter's proxy.
    pub since_ms: u64,
    /// The time waited so far, in milliseconds.
    pub waited_ms: u64,
    /// The time until the wait times out, in milliseconds.
    pub wait_left_ms: u64,
    /// The requested lock mode.
    pub mode: HoldMode,
    /// Whether the waiter accepts any slot of a semaphore, so that any holder's release unblocks
    /// it.
    pub any_slot: bool,
    /// Whether the caller has asked for its request to fail if it becomes part of a deadlock.
    pub aborts_on_deadlock: bool,
    /// The leases that the waiter claims to hold while it waits.
    pub holds: Vec<HeldLease>,
}

/// A lease that a waiter claims to hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeldLease {
    /// The lease's public ID.
    pub lease: LeaseId,
    /// The name of the held lock.
    pub name: LockName,
    /// The mode in which the lock is held.
    pub mode: HoldMode,
}

/// One lock's wait queue in a wait report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReportedQueue {
    /// The name of the lock.
    pub name: LockName,
    /// The total number of waiters in the queue.
    pub waiters: u32,
    /// The waiters that are listed individually, longest-waiting first. May be a subset.
    pub first: Vec<ReportedWaiter>,
}

/// A snapshot of the wait queues of one proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WaitReport {
    /// The proxy's display name.
    pub proxy: String,
    /// The wait queues, one per lock.
    pub queues: Vec<ReportedQueue>,
}

fn letter(mode: HoldMode) -> char {
    match mode {
        HoldMode::Exclusive => 'a',
        HoldMode::Shared => 's',
    }
}

fn parse_mode(text: &str) -> HoldMode {
    if text.starts_with('s') { HoldMode::Shared } else { HoldMode::Exclusive }
}

impl ReportedWaiter {
    /// Appends the waiter's `waits` row, and a `holds` row for each of its leases.
    fn write_rows(&self, text: &mut String) {
        let Self {
            owner,
            since_ms,
            waited_ms,
            wait_left_ms,
            mode,
            any_slot,
            aborts_on_deadlock,
            holds,
        } = self;
        let mut flags = String::from(letter(*mode));
        if *any_slot {
            flags.push('n');
        }
        if *aborts_on_deadlock {
            flags.push('r');
        }

        // Writing to a `String` cannot fail.
        let _ = writeln!(text, "waits\t{since_ms}\t{waited_ms}\t{wait_left_ms}\t{flags}\t{owner}");
        for HeldLease { lease, name, mode } in holds {
            let _ = writeln!(text, "holds\t{lease}\t{}\t{}", letter(*mode), name.as_str());
        }
    }

    /// Parses the fields of a `waits` row that is `age_ms` milliseconds old.
    fn parse(row: &str, age_ms: u64) -> Option<Self> {
        let mut fields = row.splitn(5, '\t');
        let since_ms = fields.next()?.parse().ok()?;
        let waited_ms: u64 = fields.next()?.parse().ok()?;
        let wait_left_ms: u64 = fields.next()?.parse().ok()?;
        let flags = fields.next()?;
        let owner = fields.next()?;

        Some(Self {
            owner: owner.to_owned(),
            since_ms,
            waited_ms: waited_ms.saturating_add(age_ms),
            wait_left_ms: wait_left_ms.saturating_sub(age_ms),
            mode: parse_mode(flags),
            any_slot: flags.contains('n'),
            aborts_on_deadlock: flags.contains('r'),
            holds: Vec::new(),
        })
    }
}

impl HeldLease {
    /// Parses the fields of a `holds` row.
    fn parse(row: &str) -> Option<Self> {
        let mut fields = row.splitn(3, '\t');
        let lease = LeaseId::parse(fields.next()?)?;
        let mode = parse_mode(fields.next()?);
        let name = LockName::parse_stored(fields.next()?).ok()?;
        Some(Self { lease, name, mode })
    }
}

impl ReportedQueue {
    /// Parses the fields of a `line` row, which starts a queue.
    fn parse(row: &str) -> Option<Self> {
        let (waiters, name) = row.split_once('\t')?;
        let name = LockName::parse_stored(name).ok()?;
        Some(Self { name, waiters: waiters.parse().ok()?, first: Vec::new() })
    }
}

impl WaitReport {
    /// Serializes the report to the text that the nodes store.
    pub fn write(&self) -> String {
        let mut text = format!("proxy\t{}\n", self.proxy);
        for ReportedQueue { name, waiters, first } in &self.queues {
            // Writing to a `String` cannot fail.
            let _ = writeln!(text, "line\t{waiters}\t{}", name.as_str());
            for waiter in first {
                waiter.write_rows(&mut text);
            }
        }
        text
    }

    /// Parses a stored wait report that is `age_ms` milliseconds old, and adjusts its times to the
    /// present.
    ///
    /// Ignores rows of an unknown kind. Stops at a malformed row, because the rows after it would
    /// be attributed to the wrong lock or waiter.
    pub fn read(text: &str, age_ms: u64) -> Self {
        let mut report = Self::default();
        for line in text.lines() {
            if report.parse_line(line, age_ms).is_none() {
                break;
            }
        }
        report
    }

    fn parse_line(&mut self, line: &str, age_ms: u64) -> Option<()> {
        let (kind, rest) = line.split_once('\t').unwrap_or((line, ""));
        match kind {
            "proxy" => self.proxy = rest.to_owned(),
            "line" => self.queues.push(ReportedQueue::parse(rest)?),
            "waits" => {
                let queue = self.queues.last_mut()?;
                queue.first.push(ReportedWaiter::parse(rest, age_ms)?);
            }
            "holds" => {
                let waiter = self.queues.last_mut()?.first.last_mut()?;
                waiter.holds.push(HeldLease::parse(rest)?);
            }
            _ => {}
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn waiter(text: &str, number: u64, flags: u8) -> ReportedWaiter {
        let mode = if flags & 1 > 0 { HoldMode::Shared } else { HoldMode::Exclusive };
        let lease = LeaseId::parse("0123456789abcdef").unwrap();
        let holds = (0..flags % 3)
            .map(|_| HeldLease { lease, name: LockName::new(text).unwrap(), mode })
            .collect();
        ReportedWaiter {
            owner: text.to_owned(),
            since_ms: number,
            waited_ms: number / 2,
            wait_left_ms: number / 3,
            mode,
            any_slot: flags & 2 > 0,
            aborts_on_deadlock: flags & 4 > 0,
            holds,
        }
    }

    proptest! {
        #[test]
        fn reports_round_trip(lines in prop::collection::vec(("[^\\p{Cc}]{1,20}", any::<u32>(), any::<u8>()), 0..5), age in 0_u64..100) {
            let line = |(text, number, flags): &(String, u32, u8)| ReportedQueue {
                name: LockName::new(text).unwrap_or_else(|_| LockName::new("x").unwrap()),
                waiters: *number,
                first: vec![waiter("name", u64::from(*number), *flags), waiter("x y", 7, 0)],
            };
            let report = WaitReport { proxy: "web-1:50051".to_owned(), queues: lines.iter().map(line).collect() };
            prop_assert_eq!(WaitReport::read(&report.write(), 0), report.clone());
            let older = WaitReport::read(&report.write(), age);
            for (old, new) in older.queues.iter().flat_map(|line| &line.first).zip(report.queues.iter().flat_map(|line| &line.first)) {
                prop_assert_eq!(old.waited_ms, new.waited_ms + age);
                prop_assert_eq!(old.wait_left_ms, new.wait_left_ms.saturating_sub(age));
            }
        }

        #[test]
        fn the_parser_never_panics(text in "(proxy|line|waits|holds|other|[0-9]{1,3}|as|\\t|\\n|\\PC){0,40}") {
            WaitReport::read(&text, 5).write();
        }
    }

    #[test]
    fn rows_after_a_malformed_row_are_not_attributed_to_an_earlier_lock() {
        let report = WaitReport::read("line\t1\ta\nline\tmany\tb\nwaits\t1\t2\t3\ta\tann\n", 0);
        assert_eq!(report.queues.len(), 1);
        assert_eq!(report.queues[0].first, []);
    }

    #[test]
    fn unknown_lines_and_flags_are_ignored() {
        let text = "proxy\tp\nline\t2\ta\nwaits\t1\t2\t3\tanr?\tann\nmood\tbad\nholds\t0123456789abcdef\ta\tb\n";
        let report = WaitReport::read(text, 0);
        let waiter = &report.queues[0].first[0];
        assert!(
            waiter.any_slot
                && waiter.aborts_on_deadlock
                && waiter.owner == "ann"
                && waiter.holds[0].name.as_str() == "b"
        );
    }
}
