//! Support for a `redlockd run` command that is started by another `redlockd run`.
//!
//! If the outer `run` already holds the requested lock, the inner `run` does not acquire it,
//! because waiting for its own ancestor would deadlock. This is safe because the outer `run`
//! terminates all its descendants before its lease expires.

use nix::unistd::Pid;

use super::RunArgs;
use crate::platform::is_ancestor;

/// Maximum number of lock IDs that a nested `redlockd run` reports to the proxy for deadlock
/// detection.
///
/// These are the IDs of the locks that the outer `redlockd run` processes hold.
pub(super) const MAX_ENCLOSING_LOCKS: usize = 64;

/// Returns the lock mode to export to the command as `REDLOCK_MODE`.
pub(super) fn mode(args: &RunArgs) -> &'static str {
    match (args.slots(), args.lock.shared) {
        (2.., _) => "slot",
        (_, true) => "shared",
        (_, false) => "exclusive",
    }
}

/// Returns whether an outer `redlockd run` process already holds the requested lock, according to
/// the environment variables that it set.
pub(super) fn is_held(args: &RunArgs) -> bool {
    let names = std::env::var("REDLOCK_NAME").unwrap_or_default();
    let mode = std::env::var("REDLOCK_MODE").unwrap_or_default();
    let run = std::env::var("REDLOCK_RUN").unwrap_or_default();

    // The variables can outlive the `redlockd run` that set them, for example in an `at` job.
    is_covered_by(args, &names, &mode)
        && run.parse().is_ok_and(|run| is_ancestor(Pid::from_raw(run)))
}

/// Returns the IDs of the locks that outer `redlockd run` processes hold, from `REDLOCK_LOCK_IDS`.
///
/// Stale IDs are harmless, because no client waits for a lease that has ended.
pub(super) fn enclosing_lock_ids() -> Vec<String> {
    let ids = std::env::var("REDLOCK_LOCK_IDS").unwrap_or_default();
    // Keep the innermost IDs, which come last.
    let skip = ids.lines().count().saturating_sub(MAX_ENCLOSING_LOCKS);
    ids.lines().skip(skip).map(str::to_owned).collect()
}

fn is_covered_by(args: &RunArgs, names: &str, mode: &str) -> bool {
    // Holding the outer lock does not satisfy a request for a period, a hold limit, a slot or a
    // subtree.
    let wants_more =
        args.has_period() || args.max_hold.is_some() || args.slots() > 1 || args.lock.subtree;
    // An exclusive lock also covers a shared request.
    let is_enough = mode == "exclusive" || (mode == "shared" && args.lock.shared);
    is_enough && !wants_more && args.names().all(|name| names.lines().any(|held| held == name))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        run: RunArgs,
    }

    #[test]
    fn outer_lock_covers_only_equal_or_weaker_requests() {
        let of = |args: &[&str], mode: &str| {
            let line = [&["run"], args, &["--", "true"]].concat();
            is_covered_by(&TestCli::try_parse_from(line).unwrap().run, "a\nc", mode)
        };
        assert!(
            of(&["a"], "exclusive")
                && of(&["--shared", "c"], "exclusive")
                && of(&["--shared", "a"], "shared")
        );
        assert!(!of(&["a"], "shared"), "a shared lock does not cover an exclusive request");
        assert!(
            !of(&["b"], "exclusive")
                && !of(&["--and", "b", "a"], "exclusive")
                && of(&["--and", "c", "a"], "exclusive")
        );
        assert!(!of(&["a"], "") && !of(&["a"], "slot"));
        assert!(
            !of(&["--slots", "2", "a"], "exclusive")
                && !of(&["--at-most-every", "1s", "a"], "exclusive")
        );
        assert!(!of(&["--once-per", "day", "a"], "exclusive"));
    }
}
