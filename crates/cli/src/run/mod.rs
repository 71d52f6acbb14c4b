//! The `redlockd run` command, which runs a program while holding a lock.
//!
//! The program and all its descendants are terminated before another client can acquire the lock.
//! They get the `--on-lost` signal `grace + margin` before the lease expires, and SIGKILL `margin`
//! before it expires. Both deadlines use the local monotonic clock and do not depend on a response
//! from any proxy.
//!
//! `supervisor` supervises the processes, `terminal` handles job control, and `exec_wrapper`
//! executes the program.

use std::ffi::OsString;
use std::io;
use std::str::FromStr;
use std::time::Duration;

use clap::Args;
use nix::sys::signal::{Signal, kill};
use nix::unistd::getpid;
use redlock_client::{AcquireError, Client, Contended, LockRequest};
use redlock_types::text;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::{CliError, ExitCode, ServerOptions, connect_error, with_flag_names};
use crate::format::holder::{hold_terms, owner_label};
use crate::lock_args::LockArgs;
use crate::{hold_lookup, output};

mod calendar;
mod exec_wrapper;
mod nested_invocation;
mod once_per;
mod processes;
mod supervisor;
mod terminal;
mod wait_notice;

pub use exec_wrapper::{RunChildArgs, run_child};
use once_per::{OncePerArgs, PeriodicJob};
use supervisor::SupervisedCommand;

/// Signals that `run` forwards to the command.
const FORWARDED_SIGNALS: [Signal; 6] = [
    Signal::SIGINT,
    Signal::SIGTERM,
    Signal::SIGHUP,
    Signal::SIGQUIT,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
];

/// Minimum and maximum for how long before the lease expires the command receives SIGKILL.
///
/// Within these bounds, the margin is 2% of the TTL.
const KILL_MARGIN_BOUNDS: (Duration, Duration) =
    (Duration::from_millis(5), Duration::from_millis(500));

/// Cap on the default value of `--grace`, the time that the user's command gets to exit before
/// SIGKILL.
///
/// Below this cap, the default is a quarter of the TTL.
const MAX_DEFAULT_GRACE: Duration = Duration::from_secs(5);

/// How long to keep trying to connect to a proxy, in addition to the time given with `--wait`.
///
/// The value matches the client library's timeout for an unresponsive proxy.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Arguments of `redlockd run`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  # Wait for the lock, then run the script
  redlockd run nightly-report -- ./report.sh

  # Exit silently and successfully if another machine holds the lock
  redlockd run -nq -E 0 cleanup -- ./cleanup

  # Start from cron on many machines, and run until one succeeds each day
  redlockd run -q -E 0 --once-per day report -- ./report

  # Start every five minutes on many machines, but run on only one of them
  redlockd run -q -E 0 --at-most-every 4m sync -- ./sync

  # Run at most four at a time across all machines
  redlockd run --slots 4 transcode -- ./transcode.sh

  # Run alongside other --shared commands, but never an exclusive one
  redlockd run --shared config -- ./reload.sh

  # Acquire both locks or neither; their order does not matter
  redlockd run --and stock orders -- ./book.sh

  # Lock //warehouse/eu and every path below it, such as //warehouse/eu/7
  redlockd run --subtree //warehouse/eu -- ./move.sh

  # Pass the fencing token to the protected resource
  redlockd run -w 30s --ttl 1m migrate -- \\
    sh -c 'psql -v token=$REDLOCK_FENCING_TOKEN -f migrate.sql'

  # Fail over between two proxies
  redlockd run --server proxy-1:50051,proxy-2:50051 job -- ./job

The lease is renewed through any of the proxies while the command runs. If renewal fails, the command receives the \
--on-lost signal. After --grace, it and all its descendants receive SIGKILL, before another client can acquire the lock. \
Processes that are still running when the command exits are terminated in the same way before the lock is released.

While the command is suspended (by Ctrl-Z, or by reading from the terminal in the background), the lease is not renewed. \
If the command is resumed after the lease has expired, it is terminated.

A nested `redlockd run` for a lock that the outer one already holds starts its command immediately. If nested runs \
deadlock, the last one to start waiting exits with 75 and lists the clients involved.

Environment of the command:
  REDLOCK_NAME           Lock names, one per line
  REDLOCK_MODE           exclusive, shared or slot
  REDLOCK_SLOT           Semaphore slot number, starting at 0
  REDLOCK_FENCING_TOKEN  Fencing token. The protected resource should reject
                         any token lower than the highest it has seen
  REDLOCK_LOCK_ID        Secret lock ID. It becomes invalid if the lease moves
                         to another proxy
  REDLOCK_LOCK_IDS       Lock IDs of this and all outer runs, one per line
  REDLOCK_PERIOD         The --once-per period, such as 2026-12-27

Exit codes (in all other cases, the command's own exit code is returned):
  1      The lock is held, or the --once-per period is done (change with -E)
  64     Invalid arguments
  69     No proxy is reachable, or the proxy cannot grant locks
  75     The lease was lost while the command ran, or a deadlock was detected
  77     Authentication failed or permission was denied
  126    The command cannot be executed
  127    The command was not found
  128+N  The command was killed by signal N")]
pub struct RunArgs {
    /// Lock name, 1 to 512 bytes
    name: String,
    /// Name of another lock to acquire. Can be repeated, up to 64 names; either all locks are
    /// acquired or none
    #[arg(long, value_name = "NAME")]
    and: Vec<String>,
    /// Command to run, with its arguments
    #[arg(trailing_var_arg = true, required = true, value_name = "CMD")]
    command: Vec<OsString>,
    /// Lease duration, which is renewed while the command runs. If this machine dies, the lock is
    /// freed within this time
    #[arg(long, value_parser = crate::duration_flag::parse, default_value = "10s", value_name = "DURATION")]
    ttl: Duration,
    /// Wait up to this long if the lock is held [default: no limit]
    #[arg(short, long, value_parser = crate::duration_flag::parse, value_name = "DURATION")]
    wait: Option<Duration>,
    /// Exit immediately if the lock is held
    #[arg(short = 'n', long = "try", conflicts_with = "wait")]
    is_try: bool,
    /// Exit code to use if another client holds the lock, or the --once-per period is done
    #[arg(short = 'E', long, default_value_t = ExitCode::CONFLICT.0, value_name = "N")]
    conflict_exit_code: u8,
    /// Do not print a message if another client holds the lock, or the --once-per period is done
    #[arg(short, long)]
    quiet: bool,
    /// Signal to send to the command when the lease is lost, by name or number
    #[arg(long, value_parser = parse_signal, default_value = "TERM", value_name = "SIGNAL")]
    on_lost: Signal,
    /// Time between the --on-lost signal and SIGKILL, in which the command can exit cleanly. At
    /// most about half the TTL [default: a quarter of the TTL, at most 5s]
    #[arg(long, value_parser = crate::duration_flag::parse, value_name = "DURATION")]
    grace: Option<Duration>,
    /// Run the command at most once in this period across all machines. The lock stays held for the
    /// whole period, counted from the grant, even if the command finishes sooner. Implies
    /// --try unless --wait is given
    #[arg(long, value_parser = crate::duration_flag::parse_hold, group = "period", conflicts_with_all = ["subtree", "shared"], value_name = "DURATION")]
    at_most_every: Option<Duration>,
    #[command(flatten)]
    calendar: OncePerArgs,
    /// Count a failed run too, so that the command is not retried in the same --at-most-every or
    /// --once-per period
    #[arg(long, requires = "period")]
    also_after_failure: bool,
    /// Never renew the lease, so that the lock is held for at most one TTL
    #[arg(long)]
    no_renew: bool,
    /// Hold the lock for at most this long. A command that is still running is terminated within
    /// this time, including its --grace period
    #[arg(long, value_parser = crate::duration_flag::parse, value_name = "DURATION")]
    max_hold: Option<Duration>,
    #[command(flatten)]
    lock: LockArgs,
    /// Proxy addresses, in the order in which they are tried
    #[command(flatten)]
    server: ServerOptions,
}

impl RunArgs {
    /// Returns all lock names: the positional one and those from `--and`.
    fn names(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.name).chain(&self.and)
    }

    /// Returns how many clients may hold the lock at once: the value of `--slots`, or 1.
    fn slots(&self) -> u32 {
        self.lock.slots.unwrap_or(1)
    }

    /// Returns whether `--at-most-every` or `--once-per` limits how often the command runs.
    fn has_period(&self) -> bool {
        self.at_most_every.is_some() || self.calendar.once_per.is_some()
    }

    fn lock_wait(&self) -> Duration {
        // Waiting for an `--at-most-every` period to end would just run the command again. With
        // `--once-per`, each attempt from cron would add another waiter behind a long run.
        let is_try = self.is_try || self.has_period();
        self.wait.unwrap_or(if is_try { Duration::ZERO } else { Duration::MAX })
    }
}

fn parse_signal(text: &str) -> Result<Signal, String> {
    let name = text.to_uppercase();
    let by_number = name.parse().ok().and_then(|number: i32| Signal::try_from(number).ok());
    by_number
        .or_else(|| Signal::from_str(&name).ok())
        .or_else(|| Signal::from_str(&format!("SIG{name}")).ok())
        .ok_or_else(|| {
            "unknown signal; expected a name such as TERM, or a signal number".to_owned()
        })
}

/// The signal and timing used to terminate a command whose lease is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct TerminationPolicy {
    signal: Signal,
    grace: Duration,
    margin: Duration,
}

impl TerminationPolicy {
    fn from_args(args: &RunArgs) -> Result<Self, CliError> {
        let margin = (args.ttl / 50).clamp(KILL_MARGIN_BOUNDS.0, KILL_MARGIN_BOUNDS.1);
        // A lease that is renewed on schedule always has more than half of its TTL left.
        let most = (args.ttl / 2).saturating_sub(margin);
        let grace = args.grace.unwrap_or_else(|| (args.ttl / 4).min(MAX_DEFAULT_GRACE).min(most));
        if grace > most {
            let (grace, most, ttl) = [grace, most, args.ttl].map(humantime::format_duration).into();
            return Err(CliError::usage(format!(
                "--grace {grace} is too long: the maximum is {most} with --ttl {ttl}"
            )));
        }
        if args.max_hold.is_some_and(|max_hold| max_hold <= grace + margin) {
            return Err(CliError::usage(format!(
                "--max-hold must be longer than --grace, which is {}",
                humantime::format_duration(grace)
            )));
        }
        Ok(Self { signal: args.on_lost, grace, margin })
    }
}

/// Acquires the lock, runs the command under it, and returns the exit code for `redlockd`.
pub async fn run(args: RunArgs) -> Result<ExitCode, CliError> {
    let ending = TerminationPolicy::from_args(&args)?;
    let periodic = PeriodicJob::from_args(&args)?;
    if nested_invocation::is_held(&args) {
        return Ok(exec_wrapper::exec_command(&args.command));
    }
    let mut signals = listen_for_signals()
        .map_err(|error| internal_error("cannot install signal handlers", &error))?;
    // Wait for a proxy that is restarting, but not forever, because the address may be wrong.
    let connect_timeout = args.wait.unwrap_or_default().saturating_add(CONNECT_TIMEOUT);
    let client = Client::builder(args.server.list())
        .credentials(args.server.credentials())
        .wait_for_proxy(connect_timeout)
        .connect();
    let client = match unless_signalled(client, &mut signals).await {
        Ok(client) => client.map_err(connect_error)?,
        Err(signal) => return Ok(killed_by(signal)),
    };
    let code = run_with(&client, &args, periodic.as_ref(), ending, &mut signals).await;
    client.shutdown().await;
    code
}

async fn run_with(
    client: &Client,
    args: &RunArgs,
    periodic: Option<&PeriodicJob<'_>>,
    ending: TerminationPolicy,
    signals: &mut SignalReceiver,
) -> Result<ExitCode, CliError> {
    if let Some(job) = periodic {
        match unless_signalled(job.is_done(), signals).await {
            Ok(false) => {}
            Ok(true) => return Ok(ExitCode(args.conflict_exit_code)),
            Err(signal) => return Ok(killed_by(signal)),
        }
    }
    let acquire = async {
        tokio::select! {
            outcome = request(client, args, ending).acquire() => outcome,
            never = wait_notice::print_holder(args) => match never {},
        }
    };
    let lease = match unless_signalled(acquire, signals).await {
        Ok(Ok(lease)) => lease,
        Err(signal) => return Ok(killed_by(signal)),
        Ok(Err(AcquireError::Contended(by))) => return Ok(contended(args, &by).await),
        Ok(Err(error)) => return Err(failure(&error)),
    };
    let period = match periodic {
        None => None,
        Some(job) => match unless_signalled(job.due_period(client, &lease), signals).await {
            Ok(Ok(Some(period))) => Some(period),
            Ok(Ok(None)) => return Ok(ExitCode(args.conflict_exit_code)),
            Ok(Err(error)) => return Err(error),
            Err(signal) => return Ok(killed_by(signal)),
        },
    };
    // The process may have been suspended since the grant.
    if !lease.is_valid() {
        let lost = lease.lost().await;
        return Err(CliError {
            text: format!("{}: {lost}", text::name(&args.name)),
            code: ExitCode::TEMPORARY,
        });
    }
    let mut job =
        SupervisedCommand::start(args, &lease, period.as_ref().map(|period| &*period.label))?;
    let code = job.supervise(&lease, ending, signals).await?;
    let has_failed = code != ExitCode::DONE && !args.also_after_failure;
    // The next holder of the lock must find the marker, so store it before the release.
    if let Some((periodic, period)) = periodic.zip(period).filter(|_| !has_failed) {
        periodic.mark_done(client, &lease, &period, code).await;
    }
    // Release only now, when no process of the command can still rely on the lock.
    let released = if has_failed { lease.release_at_once().await } else { lease.release().await };
    if let Err(error) = released {
        output::note(format_args!("{}: {error}", text::name(&args.name)));
    }
    Ok(code)
}

fn request(client: &Client, args: &RunArgs, ending: TerminationPolicy) -> LockRequest {
    let mut request = client
        .lock(&args.name)
        .slots(args.slots())
        .ttl(args.ttl)
        .wait(args.lock_wait())
        .owner(args.lock.owner())
        .reason(&args.lock.reason)
        .notice(ending.grace + ending.margin);
    request = args.and.iter().fold(request, LockRequest::and);
    request = nested_invocation::enclosing_lock_ids()
        .into_iter()
        .fold(request, LockRequest::while_holding);
    if args.lock.take_over {
        request = request.take_over();
    }
    if args.lock.subtree {
        request = request.subtree();
    }
    if args.lock.shared {
        request = request.shared();
    }
    if let Some(period) = args.at_most_every {
        request = request.at_most_every(period);
    }
    let not_renewed = args.no_renew.then_some(args.ttl);
    if let Some(max_hold) = [args.max_hold, not_renewed].into_iter().flatten().min() {
        request = request.max_hold(max_hold);
    }
    if args.lock.best_effort_token { request.best_effort_token() } else { request }
}

/// Awaits a future, or returns `Err` with the signal if one arrives first.
///
/// SIGTSTP does not end the wait. It only suspends this process.
async fn unless_signalled<T>(
    waiting: impl Future<Output = T>,
    signals: &mut SignalReceiver,
) -> Result<T, Signal> {
    let mut waiting = std::pin::pin!(waiting);
    loop {
        tokio::select! {
            outcome = &mut waiting => return Ok(outcome),
            Some(signal) = signals.recv() => match signal {
                Signal::SIGTSTP => suspend_ourselves(),
                signal => return Err(signal),
            },
        }
    }
}

async fn contended(args: &RunArgs, by: &Contended) -> ExitCode {
    if !args.quiet {
        let (name, owner) =
            (text::name(&args.name), owner_label(by.owner.as_deref().unwrap_or_default()));
        let hold = hold_lookup::find(&args.server, &args.name).await;
        let terms = hold
            .map(|hold| format!(" {}", hold_terms(hold.left, &hold.reason)))
            .unwrap_or_default();
        output::note(format_args!("{name} is held by {owner}{terms}"));
    }
    ExitCode(args.conflict_exit_code)
}

fn failure(error: &AcquireError) -> CliError {
    let code = match error {
        AcquireError::Invalid(_) => ExitCode::USAGE,
        AcquireError::Unavailable { .. } => ExitCode::UNAVAILABLE,
        AcquireError::Busy { .. } | AcquireError::Deadlock(_) => ExitCode::TEMPORARY,
        AcquireError::NotAllowed(_) => ExitCode::NOT_ALLOWED,
        _ => ExitCode::SOFTWARE,
    };
    CliError {
        text: with_flag_names(&error.to_string()).replace("hold_for:", "--at-most-every:"),
        code,
    }
}

fn internal_error(what: &str, error: &dyn std::error::Error) -> CliError {
    CliError { text: format!("{what}: {error}"), code: ExitCode::SOFTWARE }
}

fn killed_by(signal: Signal) -> ExitCode {
    ExitCode(u8::try_from(128 + signal as i32).unwrap_or(u8::MAX))
}

type SignalReceiver = mpsc::Receiver<Signal>;

/// Starts listening for the signals to forward to the command. Signals that were ignored when this
/// process started stay ignored, so that `nohup` works.
fn listen_for_signals() -> io::Result<SignalReceiver> {
    let (sender, signals) = mpsc::channel(16);
    let ignored = ignored_signals();
    for kind in FORWARDED_SIGNALS
        .into_iter()
        .chain([Signal::SIGTSTP])
        .filter(|kind| ignored & (1 << (*kind as u32 - 1)) == 0)
    {
        let (mut stream, sender) = (signal(SignalKind::from_raw(kind as i32))?, sender.clone());
        tokio::spawn(async move {
            while stream.recv().await.is_some() && sender.send(kind).await.is_ok() {}
        });
    }
    Ok(signals)
}

/// Returns the `SigIgn` mask from `/proc/self/status`, with one bit per ignored signal.
fn ignored_signals() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default()
}

/// Stops this process with SIGSTOP and returns once it is resumed.
fn suspend_ourselves() {
    // Signalling our own process cannot fail.
    let _ = kill(getpid(), Signal::SIGSTOP);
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

    fn ending(args: &[&str]) -> Result<TerminationPolicy, CliError> {
        let line = [&["run", "orders/42"], args, &["--", "true"]].concat();
        TerminationPolicy::from_args(&TestCli::try_parse_from(line).unwrap().run)
    }

    #[test]
    fn grace_and_margin_fit_in_half_the_ttl() {
        let of = |ttl: &str| {
            let ending = ending(&["--ttl", ttl]).unwrap();
            (ending.grace.as_millis(), ending.margin.as_millis())
        };
        assert_eq!(of("10s"), (2_500, 200));
        assert_eq!(of("1m"), (5_000, 500));
        assert_eq!(of("100ms"), (25, 5));
        assert_eq!(of("10ms"), (0, 5));
        for args in [
            &["--grace", "4900ms"][..],
            &["--max-hold", "2s"],
            &["--ttl", "1s", "--grace", "490ms"],
        ] {
            assert_eq!(ending(args).unwrap_err().code, ExitCode::USAGE, "{args:?}");
        }
        assert_eq!(ending(&["--grace", "4800ms"]).unwrap().grace, Duration::from_millis(4_800));
    }

    #[test]
    fn signals_parse_by_name_or_number() {
        for text in ["TERM", "SIGTERM", "term", "15"] {
            assert_eq!(parse_signal(text), Ok(Signal::SIGTERM), "{text}");
        }
        assert!(parse_signal("NONE").is_err() && parse_signal("0").is_err());
    }

    #[test]
    fn incompatible_lock_flags_are_rejected() {
        let parses = |flags: &[&str]| {
            TestCli::try_parse_from([&["run", "a"], flags, &["--", "true"]].concat()).is_ok()
        };
        let (slots, period) = ("--slots=2", "--at-most-every=1s");
        for flags in [
            ["--shared", "--subtree"],
            ["--shared", slots],
            ["--subtree", slots],
            ["--shared", period],
            ["--subtree", period],
        ] {
            assert!(!parses(&flags) && parses(&flags[..1]) && parses(&flags[1..]), "{flags:?}");
        }
        assert!(parses(&[slots, period]));
    }

    #[test]
    fn acquire_errors_recommend_flags() {
        let error = AcquireError::Unavailable {
            message: "Use TOKEN_REQUIREMENT_BEST_EFFORT".to_owned(),
            retry_after: None,
        };
        assert_eq!(failure(&error).text, "UNAVAILABLE: Use --best-effort-token");
    }
}
