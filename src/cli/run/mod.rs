//! `redlockd run`: a command under a lock.
//!
//! The command, with all that it starts, is ended before another caller can have the lock, by this machine's monotonic clock: asked to end
//! `grace` and a margin before the lease does, killed the margin before. Whether a proxy answers makes no difference to that. `job` owns
//! the processes, `terminal` knows whose the terminal is, `child` is what becomes the command.

use std::ffi::OsString;
use std::io;
use std::str::FromStr;
use std::time::Duration;

use clap::Args;
use nix::sys::signal::{Signal, kill};
use nix::unistd::getpid;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::client::{AcquireError, Client, Contended, LockRequest};
use crate::{out, text};

use super::acquire::default_owner;
use super::{CliError, ExitCode, Servers, unreachable};

mod child;
mod job;
mod nested;
mod processes;
mod terminal;

pub use child::{RunChildArgs, run_child};
use job::Job;

/// What is passed on to the command.
const FORWARDED: [Signal; 6] =
    [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP, Signal::SIGQUIT, Signal::SIGUSR1, Signal::SIGUSR2];

/// The command is killed so long before the end of the lease: a fiftieth of the TTL within these bounds.
const MARGIN: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(500));

/// The default of `--grace`, unless a quarter of the TTL is less.
const LONGEST_DEFAULT_GRACE: Duration = Duration::from_secs(5);

/// Beyond the wait for the lock itself, as the client has for a proxy that stops answering.
const PROXY_PATIENCE: Duration = Duration::from_secs(10);

/// Arguments.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  redlockd run nightly-report -- ./report.sh           wait for the lock, then run the script under it
  redlockd run -nq -E 0 cleanup -- ./cleanup           do nothing, silently and with success, if another machine is at it
  redlockd run -q -E 0 --at-most-every 4m report -- ./report      from cron on many machines: one of them runs it each time
  redlockd run --slots 4 transcode -- ./transcode.sh   four at a time, on however many machines
  redlockd run --shared config -- ./reload.sh          beside others that say --shared, and while nobody has the lock alone
  redlockd run --and stock orders -- ./book.sh         both locks or none; others may name them in another order
  redlockd run --subtree //warehouse/eu -- ./move.sh   alone on //warehouse/eu and all below, such as //warehouse/eu/7
  redlockd run -w 30s --ttl 1m migrate -- sh -c 'psql -v token=$REDLOCK_FENCING_TOKEN -f migrate.sql'
  redlockd run --server proxy-1:50051,proxy-2:50051 job -- ./job

The lock is renewed while the command runs, through any of the proxies. If that fails, the command gets the signal of --on-lost, and \
SIGKILL after --grace, with all that it has started, before another caller can have the lock. What is still running when the command \
ends is ended in the same way, before the lock is released.

The command finds REDLOCK_NAME (a line for each), REDLOCK_MODE (exclusive, shared or slot), REDLOCK_SLOT, REDLOCK_FENCING_TOKEN (let the protected resource refuse a token lower than the highest it has \
seen) and REDLOCK_LOCK_ID (a secret; out of date as soon as another proxy takes over; REDLOCK_LOCK_IDS has those of all `run` around it) in its environment. Of a command that is \
suspended (Ctrl-Z, or in the background because it wants to read from the terminal) the lease ends with its TTL; if it goes on \
later, it is ended. If the command runs redlockd for a lock that it has already, that one starts its own command at once. If it runs \
redlockd for another one, and commands would wait for each other for ever, the one that came last ends with 75 and says who they are.

Exit codes: that of the command; 128 and the number of the signal that killed it; 126 it can not be executed, 127 it is not \
there; 1 another caller has the lock (-E); 64 usage; 69 no proxy, or it can not grant; 75 the lease was lost while the command ran, or commands wait \
for each other.")]
pub struct RunArgs {
    /// What to lock: 1 to 512 bytes
    name: String,
    /// Lock this name too: all or none, at most 64. May be given several times
    #[arg(long, value_name = "NAME")]
    and: Vec<String>,
    /// With everything below: for names that begin with `//`, such as //warehouse/eu
    #[arg(long, conflicts_with_all = ["slots", "shared", "at_most_every"])]
    subtree: bool,
    /// The command and its arguments
    #[arg(trailing_var_arg = true, required = true, value_name = "CMD")]
    command: Vec<OsString>,
    /// How long the lease lasts without a renewal: how soon the lock is free if this machine dies
    #[arg(long, value_parser = humantime::parse_duration, default_value = "10s", value_name = "DURATION")]
    ttl: Duration,
    /// How long to wait for a lock that is held [default: for ever]
    #[arg(short, long, value_parser = humantime::parse_duration, value_name = "DURATION")]
    wait: Option<Duration>,
    /// Do not wait
    #[arg(short = 'n', long = "try", conflicts_with = "wait")]
    is_try: bool,
    /// The exit code if another caller has the lock
    #[arg(short = 'E', long, default_value_t = ExitCode::CONFLICT.0, value_name = "N")]
    conflict_exit_code: u8,
    /// Do not say who has the lock, if another caller has it
    #[arg(short, long)]
    quiet: bool,
    /// What the command gets when the lease is lost, by name or number
    #[arg(long, value_parser = parse_signal, default_value = "TERM", value_name = "SIGNAL")]
    on_lost: Signal,
    /// From that signal to SIGKILL, at most about half of the TTL [default: a quarter of the TTL, 5s at most]
    #[arg(long, value_parser = humantime::parse_duration, value_name = "DURATION")]
    grace: Option<Duration>,
    /// So many run at a time: any of N slots will do, 1 to 1000. REDLOCK_SLOT says which one it is, from 0
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000), default_value_t = 1, hide_default_value = true, value_name = "N")]
    slots: u32,
    /// Beside others that say the same; those that do not have the lock alone, and wait until all of these are done
    #[arg(long, conflicts_with_all = ["slots", "at_most_every"])]
    shared: bool,
    /// Run it once within this time, wherever it is tried: others are kept out for so long after the lock was asked for, however soon the
    /// command is done. Does not wait, unless --wait says so
    #[arg(long, value_parser = humantime::parse_duration, value_name = "DURATION")]
    at_most_every: Option<Duration>,
    /// With --at-most-every: keep others out also if the command fails
    #[arg(long, requires = "at_most_every")]
    also_after_failure: bool,
    /// Hold the lock for one TTL at most
    #[arg(long)]
    no_renew: bool,
    /// Hold the lock for so long at most, the grace included
    #[arg(long, value_parser = humantime::parse_duration, value_name = "DURATION")]
    max_hold: Option<Duration>,
    /// Public label of the holder [default: user@host:pid]
    #[arg(long)]
    owner: Option<String>,
    /// Why, for everyone who asks who has the lock: at most 256 bytes
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TEXT")]
    reason: String,
    /// The newest wins: revoke the lease of whoever has the lock, then wait for it. Needs the right `force`
    #[arg(long)]
    take_over: bool,
    /// Take the lock even if the fencing counter can not be reached
    #[arg(long)]
    best_effort_token: bool,
    /// The proxies, in the order in which they are tried
    #[command(flatten)]
    server: Servers,
}

impl RunArgs {
    /// All that is locked.
    fn names(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.name).chain(&self.and)
    }

    fn lock_wait(&self) -> Duration {
        // Whoever waits for a period to end would run it again then.
        let is_try = self.is_try || self.at_most_every.is_some();
        self.wait.unwrap_or(if is_try { Duration::ZERO } else { Duration::MAX })
    }
}

fn parse_signal(text: &str) -> Result<Signal, String> {
    let name = text.to_uppercase();
    let by_number = name.parse().ok().and_then(|number: i32| Signal::try_from(number).ok());
    by_number
        .or_else(|| Signal::from_str(&name).ok())
        .or_else(|| Signal::from_str(&format!("SIG{name}")).ok())
        .ok_or_else(|| "no such signal; a name such as TERM is expected".to_owned())
}

/// How a command whose lease is lost is ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Ending {
    signal: Signal,
    grace: Duration,
    margin: Duration,
}

impl Ending {
    fn of(args: &RunArgs) -> Result<Self, CliError> {
        let margin = (args.ttl / 50).clamp(MARGIN.0, MARGIN.1);
        // A lease that is renewed in time has more than half of its TTL left at any time.
        let most = (args.ttl / 2).saturating_sub(margin);
        let grace = args.grace.unwrap_or_else(|| (args.ttl / 4).min(LONGEST_DEFAULT_GRACE).min(most));
        if grace > most {
            let (grace, most, ttl) = [grace, most, args.ttl].map(humantime::format_duration).into();
            return Err(CliError::usage(format!("--grace {grace}: at most {most} with a --ttl of {ttl}")));
        }
        if args.max_hold.is_some_and(|max_hold| max_hold <= grace + margin) {
            return Err(CliError::usage(format!(
                "--max-hold: has to be longer than --grace, which is {}",
                humantime::format_duration(grace)
            )));
        }
        Ok(Self { signal: args.on_lost, grace, margin })
    }
}

/// Runs a command under a lock.
pub async fn run(args: RunArgs) -> Result<ExitCode, CliError> {
    let ending = Ending::of(&args)?;
    if nested::is_held(&args) {
        return Ok(child::become_command(&args.command));
    }
    let mut signals = listen().map_err(|error| software("signals", &error))?;
    // A proxy that restarts is as good as one that is asked a moment later. But it does not wait for ever for one that may never have been there.
    let patience = args.wait.unwrap_or_default().saturating_add(PROXY_PATIENCE);
    let client = Client::builder(args.server.list()).credentials(args.server.credentials()).wait_for_proxy(patience).connect();
    let client = match unless_signalled(client, &mut signals).await {
        Ok(client) => client.map_err(unreachable)?,
        Err(signal) => return Ok(killed_by(signal)),
    };
    let code = run_with(&client, &args, ending, &mut signals).await;
    client.shutdown().await;
    code
}

async fn run_with(client: &Client, args: &RunArgs, ending: Ending, signals: &mut Signals) -> Result<ExitCode, CliError> {
    let lease = match unless_signalled(request(client, args, ending).acquire(), signals).await {
        Ok(Ok(lease)) => lease,
        Err(signal) => return Ok(killed_by(signal)),
        Ok(Err(AcquireError::Contended(by))) => return Ok(contended(args, &by)),
        Ok(Err(AcquireError::Invalid(why))) if args.at_most_every.is_some() => {
            return Err(CliError::usage(format!(
                "the lease has to outlast --at-most-every, and the proxy does not grant it: {why}"
            )));
        }
        Ok(Err(error)) => return Err(failure(&error)),
    };
    // It may have been suspended since.
    if !lease.is_valid() {
        let lost = lease.lost().await;
        return Err(CliError { text: format!("{}: {lost}", text::name(&args.name)), code: ExitCode::TEMPORARY });
    }
    let mut job = Job::start(args, &lease)?;
    let code = job.guard(&lease, ending, signals).await?;
    // Only now is nothing of the command left that could rely on the lock.
    let has_failed = code != ExitCode::DONE && !args.also_after_failure;
    let released = if has_failed { lease.release_at_once().await } else { lease.release().await };
    if let Err(error) = released {
        out::note(format_args!("{}: {error}", text::name(&args.name)));
    }
    Ok(code)
}

fn request(client: &Client, args: &RunArgs, ending: Ending) -> LockRequest {
    let owner = args.owner.clone().unwrap_or_else(default_owner);
    let mut request = client
        .lock(&args.name)
        .slots(args.slots)
        .ttl(args.ttl)
        .wait(args.lock_wait())
        .owner(owner)
        .reason(&args.reason)
        .notice(ending.grace + ending.margin);
    request = args.and.iter().fold(request, LockRequest::and);
    request = nested::around().into_iter().fold(request, LockRequest::while_holding);
    if args.take_over {
        request = request.take_over();
    }
    if args.subtree {
        request = request.subtree();
    }
    if args.shared {
        request = request.shared();
    }
    if let Some(period) = args.at_most_every {
        request = request.at_most_every(period);
    }
    let not_renewed = args.no_renew.then_some(args.ttl);
    if let Some(max_hold) = [args.max_hold, not_renewed].into_iter().flatten().min() {
        request = request.max_hold(max_hold);
    }
    if args.best_effort_token { request.best_effort_token() } else { request }
}

/// What comes of waiting, unless a signal ends it.
async fn unless_signalled<T>(waiting: impl Future<Output = T>, signals: &mut Signals) -> Result<T, Signal> {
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

fn contended(args: &RunArgs, by: &Contended) -> ExitCode {
    if !args.quiet {
        let (name, owner) = (text::name(&args.name), by.owner.as_deref().unwrap_or("a caller without a label"));
        out::note(format_args!("{name} is held by {owner}"));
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
    CliError { text: error.to_string(), code }
}

fn software(what: &str, error: &dyn std::error::Error) -> CliError {
    CliError { text: format!("{what}: {error}"), code: ExitCode::SOFTWARE }
}

fn killed_by(signal: Signal) -> ExitCode {
    ExitCode(u8::try_from(128 + signal as i32).unwrap_or(u8::MAX))
}

type Signals = mpsc::Receiver<Signal>;

/// What is sent to this process and is meant for the command. What our parent wants to be ignored stays ignored, as
/// `nohup` expects.
fn listen() -> io::Result<Signals> {
    let (sender, signals) = mpsc::channel(16);
    let ignored = ignored_signals();
    for kind in FORWARDED.into_iter().chain([Signal::SIGTSTP]).filter(|kind| ignored & (1 << (*kind as u32 - 1)) == 0) {
        let (mut stream, sender) = (signal(SignalKind::from_raw(kind as i32))?, sender.clone());
        tokio::spawn(async move { while stream.recv().await.is_some() && sender.send(kind).await.is_ok() {} });
    }
    Ok(signals)
}

/// As the system shows them: a bit for each.
fn ignored_signals() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default()
}

/// Comes back when we are continued.
fn suspend_ourselves() {
    // Can not fail: it is our own process.
    let _ = kill(getpid(), Signal::SIGSTOP);
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        run: RunArgs,
    }

    fn ending(args: &[&str]) -> Result<Ending, CliError> {
        let line = [&["run", "orders/42"], args, &["--", "true"]].concat();
        Ending::of(&Line::try_parse_from(line).unwrap().run)
    }

    #[test]
    fn the_command_is_ended_within_half_of_the_ttl() {
        let of = |ttl: &str| {
            let ending = ending(&["--ttl", ttl]).unwrap();
            (ending.grace.as_millis(), ending.margin.as_millis())
        };
        assert_eq!(of("10s"), (2_500, 200));
        assert_eq!(of("1m"), (5_000, 500));
        assert_eq!(of("100ms"), (25, 5));
        assert_eq!(of("10ms"), (0, 5));
        for args in [&["--grace", "4900ms"][..], &["--max-hold", "2s"], &["--ttl", "1s", "--grace", "490ms"]] {
            assert_eq!(ending(args).unwrap_err().code, ExitCode::USAGE, "{args:?}");
        }
        assert_eq!(ending(&["--grace", "4800ms"]).unwrap().grace, Duration::from_millis(4_800));
    }

    #[test]
    fn signals_have_names_and_numbers() {
        for text in ["TERM", "SIGTERM", "term", "15"] {
            assert_eq!(parse_signal(text), Ok(Signal::SIGTERM), "{text}");
        }
        assert!(parse_signal("NONE").is_err() && parse_signal("0").is_err());
    }
}
