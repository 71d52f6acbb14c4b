//! Records which locks a run uses on external servers, so that their keys can be found by name.
//!
//! A `SCAN` would also visit every key of the other programs on those servers.

use std::collections::{HashSet, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use redlockd_engine::lease::LeaseId;

/// The number of finished names, and of leases, that the log keeps. It limits the memory of a long
/// run and the time of its checks.
const MAX_RECENT: usize = 100_000;

/// The lock names that can still have a key, and the leases that can still have metadata.
#[derive(Debug, Default)]
pub struct LockLog(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    names: HashSet<String>,
    /// The names that will not be requested again, oldest first.
    finished: VecDeque<String>,
    leases: VecDeque<LeaseId>,
}

impl LockLog {
    /// Records a name that is about to be requested.
    pub fn add_name(&self, name: &str) {
        let names = &mut self.entries().names;
        if !names.contains(name) {
            names.insert(name.to_owned());
        }
    }

    /// Records that the only lease of `name` was released. The log later drops such a name.
    pub fn finish_name(&self, name: String) {
        let mut entries = self.entries();
        if let Some(oldest) = push_recent(&mut entries.finished, name) {
            entries.names.remove(&oldest);
        }
    }

    /// Records a lease that is old enough to have metadata.
    pub fn add_lease(&self, lease: LeaseId) {
        // The proxy has long deleted the metadata of a lease that drops out.
        push_recent(&mut self.entries().leases, lease);
    }

    /// Returns the recorded names that start with `name_prefix`, each behind `key_prefix`.
    pub fn keys(&self, key_prefix: &str, name_prefix: &str) -> Vec<String> {
        let entries = self.entries();
        let names = entries.names.iter().filter(|name| name.starts_with(name_prefix));
        names.map(|name| format!("{key_prefix}{name}")).collect()
    }

    /// Returns the recorded leases.
    pub fn leases(&self) -> Vec<LeaseId> {
        self.entries().leases.iter().copied().collect()
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Appends `entry`, and returns the oldest entry if that had to make room.
fn push_recent<T>(recent: &mut VecDeque<T>, entry: T) -> Option<T> {
    recent.push_back(entry);
    if recent.len() > MAX_RECENT { recent.pop_front() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_oldest_finished_names_are_dropped() {
        let log = LockLog::default();
        log.add_name("failed");
        for number in 0..=MAX_RECENT {
            let name = format!("done/{number}");
            log.add_name(&name);
            log.finish_name(name);
        }

        assert_eq!(log.keys("lock:", "fail"), ["lock:failed"]);
        assert_eq!(log.keys("", "done/").len(), MAX_RECENT);
        assert_eq!(log.keys("", "done/0"), [""; 0]);
    }
}
