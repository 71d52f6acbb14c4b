//! Support for a `redlockd run` command that is started by another `redlockd run`.
//!
//! If the outer `run` already holds the requested lock, the inner `run` does not acquire it,
//! because waiting for its own ancestor would deadlock. This is safe because the outer `run`
//! terminates all its descendants before its lease expires.

use nix::unistd::Pid;
use redlock_types::text;

use super::RunArgs;
use crate::platform::is_ancestor;
use crate::{CliError, ExitCode};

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

/// Returns the proxy addresses to export to the command as `REDLOCK_SERVERS`.
pub(super) fn servers(args: &RunArgs) -> Vec<String> {
    args.server.proxies().iter().flatten().map(ToString::to_string).collect()
}

/// Returns whether an outer `redlockd run` process already holds the requested lock, according to
/// the environment variables that it set.
pub(super) fn is_held(args: &RunArgs) -> bool {
    let names = std::env::var("REDLOCK_NAME").unwrap_or_default();
    let mode = std::env::var("REDLOCK_MODE").unwrap_or_default();
    let run = std::env::var("REDLOCK_RUN").unwrap_or_default();
    // An older version exports no addresses.
    let is_same_cluster = !args.server.is_explicit()
        || std::env::var("REDLOCK_SERVERS").ok().is_none_or(|outer| shares_server(args, &outer));

    // The variables can outlive the `redlockd run` that set them, for example in an `at` job.
    is_same_cluster
        && is_covered_by(args, &names, &mode)
        && run.parse().is_ok_and(|run| is_ancestor(Pid::from_raw(run)))
}

/// Fails if the request requires a fencing token, and the outer lease has none.
///
/// Acquiring the lock instead would wait for the outer `run`, which waits for this one.
pub(super) fn check_token(args: &RunArgs) -> Result<(), CliError> {
    let has_token = std::env::var_os("REDLOCK_FENCING_TOKEN").is_some_and(|it| !it.is_empty());
    if has_token || args.lock.best_effort_token {
        return Ok(());
    }

    let text = format!(
        "{}: the outer `redlockd run` holds the lock without a fencing token; retry when the \
         counter server is back, or pass --best-effort-token to this run too",
        text::name(&args.name)
    );
    Err(CliError::new(ExitCode::UNAVAILABLE, text))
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

/// Returns whether one of the request's proxies is a line of `outer`.
fn shares_server(args: &RunArgs, outer: &str) -> bool {
    // The scheme of a bare address depends on the credentials, which the two runs need not share.
    let location = |url: &str| match url.split_once("://") {
        Some((_, authority)) => authority.trim_end_matches('/').to_ascii_lowercase(),
        None => url.to_owned(),
    };
    servers(args).iter().any(|own| outer.lines().any(|other| location(own) == location(other)))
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
    use clap::{CommandFactory, FromArgMatches, Parser};

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        run: RunArgs,
    }

    #[test]
    fn only_a_flag_or_variable_with_an_address_names_a_server() {
        let is_explicit = |flags: &[&str]| {
            let line = [&["run"], flags, &["a", "--", "true"]].concat();
            let parser = TestCli::command().mut_arg("written", |arg| arg.env(None));
            let args = TestCli::from_arg_matches(&parser.get_matches_from(line)).unwrap();
            args.run.server.is_explicit()
        };
        assert!(is_explicit(&["--server", "http://127.0.0.1:50051"]));
        assert!(!is_explicit(&[]) && !is_explicit(&["--server", ","]));
    }

    #[test]
    fn an_address_is_shared_in_any_notation() {
        for (server, is_shared) in [
            ("proxy-1:50051", true),
            ("proxy-3:50051,HTTP://Proxy-1:50051/", true),
            ("unix:///run/a.sock", true),
            ("proxy-1:50052", false),
            ("unix:/run/A.sock", false),
        ] {
            let line = ["run", "--server", server, "a", "--", "true"];
            let args = TestCli::try_parse_from(line).unwrap().run;
            let outer = "https://proxy-1:50051\nunix:/run/a.sock";
            assert_eq!(shares_server(&args, outer), is_shared, "{server}");
        }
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
