//! Reads and extends the environment's list of the locks that outer `redlockd run` processes hold.
//!
//! Each lock has a line in `REDLOCK_LOCK_IDS`, and a line with its cluster IDs in
//! `REDLOCK_CLUSTER_IDS`. The innermost lock comes last.

use std::process::Command;

use redlock_client::Lease;

use crate::ServerOptions;

const LOCK_IDS_VARIABLE: &str = "REDLOCK_LOCK_IDS";
const CLUSTER_IDS_VARIABLE: &str = "REDLOCK_CLUSTER_IDS";

/// Maximum number of lock IDs that a nested `redlockd run` reports to the proxy for deadlock
/// detection.
pub(super) const MAX_ENCLOSING_LOCKS: usize = 64;

/// The cluster of an enclosing lock, compared with that of this run's proxies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cluster {
    Same,
    Other,
    /// One of the two runs has received no cluster IDs.
    Unknown,
}

struct EnclosingLock {
    lock_id: String,
    /// The cluster IDs, separated by commas. Empty if they are unknown.
    cluster_ids: String,
}

impl EnclosingLock {
    fn cluster(&self, own_ids: &str) -> Cluster {
        if self.cluster_ids.is_empty() || own_ids.is_empty() {
            return Cluster::Unknown;
        }
        // One ID suffices, because a proxy omits those of the node groups that it has not reached.
        let is_own = |id| own_ids.split(',').any(|own| own == id);
        if self.cluster_ids.split(',').any(is_own) { Cluster::Same } else { Cluster::Other }
    }
}

/// Compares the cluster of the nearest outer `run` with that of `servers`.
pub(super) fn nearest_cluster(servers: &ServerOptions) -> Cluster {
    read().last().map_or(Cluster::Unknown, |lock| lock.cluster(&servers.cluster_ids()))
}

/// Returns the lock IDs to send to `servers` for deadlock detection. A lock ID is a secret, so
/// another cluster must not receive it.
///
/// Stale IDs are harmless, because no client waits for a lease that has ended.
pub(super) fn ids_for(servers: &ServerOptions) -> Vec<String> {
    let own_ids = servers.cluster_ids();
    let locks = read().into_iter().filter(|lock| lock.cluster(&own_ids) != Cluster::Other);
    locks.map(|lock| lock.lock_id).collect()
}

/// Passes the list to `command`, with `lease` as its last entry.
pub(super) fn export(command: &mut Command, servers: &ServerOptions, lease: &Lease) {
    let (mut lock_ids, mut cluster_ids): (Vec<_>, Vec<_>) =
        read().into_iter().map(|lock| (lock.lock_id, lock.cluster_ids)).unzip();
    lock_ids.push(lease.lock_id().as_str().to_owned());
    cluster_ids.push(servers.cluster_ids());

    command.env(LOCK_IDS_VARIABLE, lock_ids.join("\n"));
    command.env(CLUSTER_IDS_VARIABLE, cluster_ids.join("\n"));
}

fn read() -> Vec<EnclosingLock> {
    let variable = |name| std::env::var(name).unwrap_or_default();
    parse(&variable(LOCK_IDS_VARIABLE), &variable(CLUSTER_IDS_VARIABLE))
}

fn parse(lock_ids: &str, cluster_ids: &str) -> Vec<EnclosingLock> {
    // A script or an older `run` may have changed only the lock IDs.
    let count = lock_ids.lines().count();
    let cluster_ids = if cluster_ids.split('\n').count() == count { cluster_ids } else { "" };

    let lines = lock_ids.lines().zip(cluster_ids.split('\n').chain(std::iter::repeat("")));
    lines
        .skip(count.saturating_sub(MAX_ENCLOSING_LOCKS))
        .map(|(lock_id, ids)| EnclosingLock { lock_id: lock_id.into(), cluster_ids: ids.into() })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::Cluster::{Other, Same, Unknown};
    use super::*;

    #[test]
    fn each_lock_is_compared_by_its_own_line_of_cluster_ids() {
        let clusters = |cluster_ids, own_ids| {
            Vec::from_iter(parse("x\ny\nz", cluster_ids).iter().map(|lock| lock.cluster(own_ids)))
        };

        assert_eq!(clusters("a,b\nc\n", "d,b"), [Same, Other, Unknown]);
        assert_eq!(clusters("a\nb\nc", ""), [Unknown; 3]);
        assert_eq!(clusters("a\na", "a"), [Unknown; 3], "the lines do not correspond");
    }
}
