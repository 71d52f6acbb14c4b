//! Selects the locks that the status page and `redlockd top` show.

use redlock_proto::{HeldLock, OverviewResponse};

use super::counts::lock_count_summary;

/// The locks of an overview, divided so that finished jobs do not hide a stuck one.
#[derive(Debug)]
pub struct LockTables {
    /// The locks that have a holder, oldest first, and then the names that waiters have reserved.
    pub leases: Vec<HeldLock>,
    /// The locks that only a hold keeps locked, oldest first.
    pub holds: Vec<HeldLock>,
}

impl LockTables {
    /// Divides the locks of `overview`. Each lock appears once.
    pub fn new(overview: &OverviewResponse) -> Self {
        let mut leases = overview.longest_held.clone();
        let mut holds = overview.oldest_holds.clone();

        // Very recent leases have no recorded age yet, so they are only in the list by name.
        for lock in &overview.first {
            if leases.iter().chain(&holds).any(|listed| listed.name == lock.name) {
                continue;
            }
            let table = if lock.hold_left.is_some() { &mut holds } else { &mut leases };
            table.push(lock.clone());
        }
        leases.sort_by_key(|lock| lock.waiting);
        Self { leases, holds }
    }

    /// States how many locks exist and, if some are holds, how they divide between the tables.
    pub fn count_summary(&self, overview: &OverviewResponse) -> String {
        let total = lock_count_summary(overview);
        let (leases, holds) = (self.leases.len() as u64, self.holds.len() as u64);
        if leases == 0 || holds == 0 {
            return total;
        }
        if leases + holds != overview.locks {
            return format!("{total} That includes holds.");
        }

        let in_use = if leases == 1 { "is in use" } else { "are in use" };
        let are_holds = if holds == 1 { "is a hold" } else { "are holds" };
        format!("{total} {leases} {in_use}, and {holds} {are_holds}.")
    }
}
