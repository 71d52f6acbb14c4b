//! Process settings of a proxy that depend on the operating system.

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// The open file limits to try, in this order. Each client and node connection uses one file.
///
/// The first keeps the descriptor table small if there is no hard limit. macOS reports none, but may
/// refuse more than the second, which is its `OPEN_MAX`.
const OPEN_FILE_LIMITS: [u64; 2] = [1 << 20, 10_240];

/// Raises the soft limit on open files towards the hard limit. Shells and service managers usually
/// set a low soft limit, which stays in effect on failure.
pub(super) fn raise_file_limit() {
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else { return };

    for limit in OPEN_FILE_LIMITS {
        if setrlimit(Resource::RLIMIT_NOFILE, soft.max(hard.min(limit)), hard).is_ok() {
            return;
        }
    }
}

/// Disables transparent huge pages for this process.
///
/// Huge pages grow a 10 MB proxy to 40 MB without making it faster.
/// `redlockd run` and `redlockd dev` do not call this, because their child processes would inherit
/// the setting. A failure only increases memory use.
pub(super) fn disable_huge_pages() {
    #[cfg(target_os = "linux")]
    let _ = nix::sys::prctl::set_thp_disable(true);
}
