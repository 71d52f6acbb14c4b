//! A `run` within a `run` that holds the same lock. The outer one ends all that it has started before its lease ends, so the inner one needs no
//! lease, and would wait for ever for one: for its own ancestor.

use nix::unistd::{Pid, getpid};

use super::RunArgs;
use super::processes::descendants;

/// So many can be told of.
const MOST_AROUND: usize = 64;

/// How the lock around is held, for the environment of its command.
pub(super) fn mode(args: &RunArgs) -> &'static str {
    match (args.slots, args.shared) {
        (2.., _) => "slot",
        (_, true) => "shared",
        (_, false) => "exclusive",
    }
}

/// Whether the lock that this asks for is held around it, as its command can read in its environment.
pub(super) fn is_held(args: &RunArgs) -> bool {
    let [names, mode, run] =
        ["REDLOCK_NAME", "REDLOCK_MODE", "REDLOCK_RUN"].map(|name| std::env::var(name).unwrap_or_default());
    holds(args, &names, &mode) && run.parse().is_ok_and(|run| has_started_us(Pid::from_raw(run)))
}

/// The lock ids of all that hold a lock around this one. If they have ended, nobody waits for them.
pub(super) fn around() -> Vec<String> {
    let ids = std::env::var("REDLOCK_LOCK_IDS").unwrap_or_default();
    // The innermost come last.
    let skip = ids.lines().count().saturating_sub(MOST_AROUND);
    ids.lines().skip(skip).map(str::to_owned).collect()
}

/// An environment outlives its `run`, as `at` keeps it for its jobs: only what that one has started ends before its lease does.
fn has_started_us(run: Pid) -> bool {
    descendants(run, &[]).iter().any(|process| process.pid == getpid())
}

fn holds(args: &RunArgs, names: &str, mode: &str) -> bool {
    // What is to be done once in a while, and what is bounded in number or time, is not done by holding the lock.
    let wants_more = args.at_most_every.is_some() || args.max_hold.is_some() || args.slots > 1 || args.subtree;
    // Who has a lock alone may as well read.
    let is_enough = mode == "exclusive" || (mode == "shared" && args.shared);
    is_enough && !wants_more && args.names().all(|name| names.lines().any(|held| held == name))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        run: RunArgs,
    }

    #[test]
    fn only_the_same_lock_is_held_already() {
        let of = |args: &[&str], mode: &str| {
            let line = [&["run"], args, &["--", "true"]].concat();
            holds(&Line::try_parse_from(line).unwrap().run, "a\nc", mode)
        };
        assert!(of(&["a"], "exclusive") && of(&["--shared", "c"], "exclusive") && of(&["--shared", "a"], "shared"));
        assert!(!of(&["a"], "shared"), "others read too");
        assert!(!of(&["b"], "exclusive") && !of(&["--and", "b", "a"], "exclusive") && of(&["--and", "c", "a"], "exclusive"));
        assert!(!of(&["a"], "") && !of(&["a"], "slot"));
        assert!(!of(&["--slots", "2", "a"], "exclusive") && !of(&["--at-most-every", "1s", "a"], "exclusive"));
    }
}
