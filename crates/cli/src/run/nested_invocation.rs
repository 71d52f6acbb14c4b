//! Support for a `redlockd run` command that is started by another `redlockd run`.
//!
//! If the outer `run` already holds the requested lock, the inner `run` does not acquire it,
//! because waiting for its own ancestor would deadlock. It borrows the lock instead. This is safe
//! because the outer `run` waits for its borrowers, or terminates them before its lease expires.

use std::os::fd::OwnedFd;
use std::time::Duration;

use nix::unistd::{Pid, getpid};
use redlock_proto::GetRequest;
use redlock_proto::lock_service_client::LockServiceClient;
use redlock_types::text;
use redlockd_format::lock;

use super::enclosing_locks::{self, Cluster};
use super::{RunArgs, borrowers, exec_wrapper};
use crate::platform::descends_from;
use crate::{CliError, ExitCode, hold_lookup, retry};

/// The permission to run a command under the lock of an outer `run`.
pub(super) struct BorrowedLock {
    /// The connection to the outer `run`, or `None` if that has no socket.
    connection: Option<OwnedFd>,
}

impl BorrowedLock {
    /// Replaces this process with the command. Returns only if that fails.
    pub(super) fn exec(self, args: &RunArgs) -> CliError {
        match check_token(args) {
            Ok(()) => {
                exec_wrapper::exec_command(&args.command, self.connection.filter(|_| !args.close))
            }
            Err(error) => error,
        }
    }
}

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

/// Borrows the lock of the outer `run`, if that covers the request and the addresses show that it
/// is in the same cluster.
pub(super) async fn borrow_by_address(args: &RunArgs) -> Result<Option<BorrowedLock>, CliError> {
    if is_covered(args) && has_outer_address(args) { borrow(args).await } else { Ok(None) }
}

/// Borrows the lock of an outer `run` that has other addresses for the same cluster. Call it once a
/// proxy has responded. `wait` is the rest of the time to wait for the lock.
pub(super) async fn borrow_by_cluster_id(
    args: &RunArgs,
    wait: Duration,
) -> Result<Option<BorrowedLock>, CliError> {
    let is_candidate = is_covered(args)
        && !has_outer_address(args)
        && enclosing_locks::nearest_cluster(&args.server) != Cluster::Other;
    if is_candidate && shows_outer_owner(args, wait).await? { borrow(args).await } else { Ok(None) }
}

/// Returns whether this run's proxies report the outer `run` as a holder of the lock. Proxies with
/// different key prefixes have the same cluster IDs, but separate locks.
async fn shows_outer_owner(args: &RunArgs, wait: Duration) -> Result<bool, CliError> {
    let Ok(owner) = std::env::var("REDLOCK_OWNER") else { return Ok(false) };
    let request = GetRequest { name: args.name.clone(), ..Default::default() };
    let get = async |calls| LockServiceClient::new(calls).get(request.clone()).await;
    let response = retry::call_with_wait(&args.server, wait, get).await?;
    // A proxy that was still starting has sent its IDs only now.
    if enclosing_locks::nearest_cluster(&args.server) != Cluster::Same {
        return Ok(false);
    }

    let subtree_holder = response.tree.iter().flat_map(|tree| &tree.holder);
    let mut holders = response.holders.iter().chain(lock::holder(&response)).chain(subtree_holder);
    if !holders.any(|holder| holder.owner == owner) {
        return Ok(false);
    }

    // Only the default owner names one process. The lock ID is exact, but an adoption outdates it.
    let variable = |name| std::env::var(name).unwrap_or_default();
    let is_unique = owner.ends_with(&format!(":{}", variable("REDLOCK_RUN")));
    if is_unique || hold_lookup::is_held(&args.server, &variable("REDLOCK_LOCK_ID")).await? {
        return Ok(true);
    }

    // Acquiring the lock instead could report a conflict with the outer `run`.
    let text = format!(
        "{}: the holder has the --owner of the outer `redlockd run`, but another lock ID; give \
         both runs the same --server, or remove --owner from the outer one",
        text::name(&args.name)
    );
    Err(CliError::new(ExitCode::UNAVAILABLE, text))
}

fn has_outer_address(args: &RunArgs) -> bool {
    // An older version exports no addresses.
    !args.server.is_explicit()
        || std::env::var("REDLOCK_SERVERS").ok().is_none_or(|outer| shares_server(args, &outer))
}

/// Returns whether the names and the mode of the outer lock satisfy the request.
fn is_covered(args: &RunArgs) -> bool {
    let names = std::env::var("REDLOCK_NAME").unwrap_or_default();
    let mode = std::env::var("REDLOCK_MODE").unwrap_or_default();
    is_covered_by(args, &names, &mode)
}

/// Returns `None` if the outer `run` does not hold its lock for this process.
async fn borrow(args: &RunArgs) -> Result<Option<BorrowedLock>, CliError> {
    // An older version has no socket, and terminates all its descendants before the release.
    let Ok(address) = std::env::var(borrowers::SOCKET_VARIABLE) else {
        return Ok(is_below_outer_run().then_some(BorrowedLock { connection: None }));
    };
    match borrowers::request(&address).await {
        Ok(reply) => Ok(reply.map(|connection| BorrowedLock { connection: Some(connection) })),
        Err(_) if !is_below_outer_run() => Ok(None),
        // Acquiring the lock instead would wait for the outer `run`, which waits for this one.
        Err(error) => {
            let text = format!(
                "{}: the outer `redlockd run` holds the lock, but its Unix socket is unreachable \
                 ({error}); start both runs in one network namespace, or remove the nested one",
                text::name(&args.name)
            );
            Err(CliError::new(ExitCode::UNAVAILABLE, text))
        }
    }
}

/// Returns whether `REDLOCK_RUN` is an ancestor. The variables can outlive the `run` that set them.
fn is_below_outer_run() -> bool {
    let run = std::env::var("REDLOCK_RUN").unwrap_or_default();
    run.parse().is_ok_and(|run| descends_from(getpid(), Pid::from_raw(run)))
}

/// Fails if the request requires a fencing token, and the outer lease has none.
///
/// Acquiring the lock instead would wait for the outer `run`, which waits for this one.
fn check_token(args: &RunArgs) -> Result<(), CliError> {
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
