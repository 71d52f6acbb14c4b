//! The arguments of `redlockd-bench load`, with their defaults and validation.

use std::fmt::Display;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args, value_parser};

use super::cluster_args::ClusterArgs;
use crate::Error;
use crate::commands::arguments::{
    MAX_THREADS, MIN_WINDOW, parse_duration_in_range, parse_window_length,
};
use crate::commands::completion;
use crate::commands::verdict::Requirements;
use crate::driver::arrivals::ArrivalProcess;
use crate::driver::lock_names::{DEFAULT_NAME_PREFIX, NameDistribution, run_prefix};
use crate::driver::runner::{RatePlan, RunSettings};
use crate::output;
use crate::results::FaultKind;
use crate::servers::etcd::EtcdArgs;
use crate::servers::external::ExternalServerArgs;
use crate::servers::fault::{FaultPlan, FaultTiming};
use crate::servers::redis_access::RedisAccess;
use crate::servers::redis_admin::mask_passwords;
use crate::servers::{BenchServers, ClusterSize, DEFAULT_NODE_COUNT, ServersArgs, block_on};
use crate::stats::saturation::ESTIMATED_SEARCH_WINDOWS;
use crate::targets::client::LockOptions;
use crate::targets::{BenchTarget, direct, permissions};

/// The rate in cycles per second at which `--rate find` starts its search.
const DEFAULT_SEARCH_START_RATE: f64 = 1000.0;

/// The ratio of the window length to the default warm-up time.
const WARM_UP_DIVISOR: u32 = 4;

/// The longest default warm-up with `--duration`, which should be close to the length of the run.
const MAX_WARM_UP_WITH_DURATION: Duration = Duration::from_secs(1);

/// Run a configurable load test against redlockd, rslock or etcd, and check every response
///
/// Each client repeatedly acquires and releases a lock; this is one cycle. The targets run in
/// alternating measurement windows (A B C A B C), so that machine noise affects them equally.
/// Ratios are calculated from adjacent windows. With --rate or a fault, the targets run one after
/// another instead.
///
/// With --rate, cycles start at scheduled times and latency is measured from the scheduled start.
/// Latency therefore includes queueing behind slow requests, and up to 1 ms of timer granularity.
/// With --stop-node, --kill-node or --slow-node, one long window reports results before, during and
/// after the fault.
///
/// The command starts temporary servers on loopback unless you specify your own with --server,
/// --nodes or --cluster URL. With --cluster, the report has a line for each shard, and
/// --fail-over, --kill-primary and --reshard inject faults.
///
/// The exit code is 1 after a safety violation: overlapping leases, a fencing token that does not
/// increase, an invalid response or a leftover lock key. It is also 1 if a target completes no
/// cycle, or if the run misses --strict, --max-failed or --fail-on-p99. An acquire that finds its
/// lock held is `contended`, which is not a failure. Neither are the double grants of set-nx.
/// Ctrl-C prints the results so far and exits with code 130.
///
/// CPU time per cycle is the user and system time of all processes in a window, divided by the
/// number of cycles. The `client` share is this process, including the target's client code: the
/// library for rslock, the coordinator for direct, the tonic client for tonic and stream, and a
/// minimal HTTP/2 client for unary, json and etcd.
#[derive(Args, Debug)]
#[command(group(ArgGroup::new("fault").args(["stop_node", "kill_node", "slow_node"])))]
pub struct LoadArgs {
    /// Measure these lock implementations [default: all except json, bare and set-nx; etcd is
    /// omitted if it is not installed, with a fault, with external servers, or with contended names
    /// and no --wait; targets that external servers cannot support, or that their ACL denies, are
    /// omitted; with --cluster: unary, tonic, stream and set-nx]
    #[arg(short, long, value_delimiter = ',', value_name = "TARGETS")]
    pub targets: Vec<BenchTarget>,
    /// Whether `targets` was filled with the defaults.
    #[arg(skip)]
    has_default_targets: bool,
    /// Number of concurrent clients; each value in the list is measured separately. With --rate,
    /// the maximum number of cycles in flight; further cycles wait for a free client [default: 64;
    /// with --rate: 1024]
    #[arg(
        short,
        long,
        value_delimiter = ',',
        value_name = "COUNTS",
        value_parser = value_parser!(u16).range(1..=8192)
    )]
    pub clients: Vec<u16>,
    /// Start this many acquire/release cycles per second, whether or not earlier ones have
    /// finished. Each rate in a list runs for one window. `find` or `find:FIRST` searches for the
    /// highest rate that the target sustains [default: each client starts a new cycle when its
    /// previous one ends]
    #[arg(short, long, value_name = "RATES", value_parser = rates)]
    pub rate: Option<RatePlan>,
    /// Distribution of the intervals between requests with --rate
    #[arg(long, value_enum, default_value = "poisson", requires = "rate")]
    pub arrivals: ArrivalProcess,
    /// Count a request rate as sustained only if the p99 acquire latency, measured from the
    /// scheduled start, is at most this duration. Also the limit for --fail-on-p99
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "100ms",
        value_parser = humantime::parse_duration
    )]
    pub p99: Duration,
    /// Also exit with code 1 if the p99 acquire latency of a measurement exceeds --p99, or if
    /// `--rate find` sustains no rate
    #[arg(long)]
    pub fail_on_p99: bool,
    /// Choose lock names with this distribution: `distinct` (one lock per client), `new` (a new
    /// lock for each cycle), `one` (all clients use the same lock), `uniform:COUNT`, `zipf:COUNT`
    /// or `zipf:COUNT:EXPONENT`
    #[arg(long, default_value = "distinct")]
    pub names: NameDistribution,
    /// Start all lock names with this prefix, such as one that your token may lock. A random ID
    /// follows it
    #[arg(long, value_name = "TEXT", default_value = DEFAULT_NAME_PREFIX)]
    pub name_prefix: String,
    /// Hold each lock for this duration before releasing it. A lease that would expire earlier is
    /// renewed
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = hold)]
    pub hold: Duration,
    /// Time to live of each lock
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = ttl)]
    pub ttl: Duration,
    /// Wait up to this duration for a lock that another client holds; 0s makes a single attempt
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = wait)]
    pub wait: Duration,
    /// Measure for this long in total, not counting warm-ups. The targets, client counts, rates and
    /// rounds get equal shares
    #[arg(
        short,
        long,
        value_name = "DURATION",
        value_parser = parse_window_length,
        conflicts_with_all = ["window", "quick", "fault"]
    )]
    pub duration: Option<Duration>,
    /// Duration of each measurement window [default: 3s; with --rate: 5s; with --quick: 1s]
    #[arg(
        short,
        long,
        value_name = "DURATION",
        value_parser = parse_window_length,
        conflicts_with = "fault"
    )]
    pub window: Option<Duration>,
    /// Number of measurement windows per target [default: 3; with --duration: 1]
    #[arg(long, value_parser = value_parser!(u16).range(1..=1000), conflicts_with = "fault")]
    pub rounds: Option<u16>,
    /// Run unmeasured load for this duration before the first window [default: a quarter of
    /// the window; with --duration: at most 1s]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    pub warm_up: Option<Duration>,
    /// Start the clients gradually over this duration during the warm-up, extending the warm-up if
    /// necessary. With --rate, the rate always rises from zero during the warm-up
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "0s",
        value_parser = humantime::parse_duration
    )]
    pub ramp: Duration,
    /// Interval between the samples in the results' timelines
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse_window_length)]
    pub interval: Duration,
    /// Pause a Redis node with SIGSTOP at time AT and resume it after LENGTH, for example 15s+60s
    #[arg(
        long,
        value_name = "AT+LENGTH",
        help_heading = "Fault injection (temporary servers only)"
    )]
    pub stop_node: Option<FaultTiming>,
    /// Kill a Redis node at time AT and continue the load for LENGTH
    #[arg(
        long,
        value_name = "AT+LENGTH",
        help_heading = "Fault injection (temporary servers only)"
    )]
    pub kill_node: Option<FaultTiming>,
    /// Slow down a Redis node from time AT for LENGTH, by pausing it for --slow-by after every 2 ms
    /// of running
    #[arg(
        long,
        value_name = "AT+LENGTH",
        help_heading = "Fault injection (temporary servers only)"
    )]
    pub slow_node: Option<FaultTiming>,
    /// Length of each pause with --slow-node, which is the maximum added response delay
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "20ms",
        value_parser = humantime::parse_duration,
        requires = "slow_node",
        help_heading = "Fault injection (temporary servers only)"
    )]
    pub slow_by: Duration,
    /// Number of Redis nodes to inject the fault into
    #[arg(
        long,
        value_name = "COUNT",
        default_value_t = 1,
        value_parser = value_parser!(u8).range(1..=9),
        requires = "fault",
        help_heading = "Fault injection (temporary servers only)"
    )]
    pub fault_nodes: u8,
    /// Number of temporary Redis lock nodes to start
    #[arg(
        long,
        value_name = "COUNT",
        default_value_t = DEFAULT_NODE_COUNT,
        value_parser = value_parser!(u8).range(1..=9),
        conflicts_with_all = ["server", "nodes"],
        help_heading = "Temporary servers"
    )]
    pub start_nodes: u8,
    /// Number of temporary proxies to start; the clients are distributed evenly among them
    #[arg(
        long,
        value_name = "COUNT",
        default_value_t = 1,
        value_parser = value_parser!(u8).range(1..=9),
        conflicts_with_all = ["server", "nodes"],
        help_heading = "Temporary servers"
    )]
    pub start_proxies: u8,
    /// Number of load generator threads that run the clients. 1 uses a single-threaded runtime,
    /// which is usually fastest if the servers need the other cores
    #[arg(
        long,
        value_parser = value_parser!(u8).range(1..=i64::from(MAX_THREADS)),
        default_value_t = 1
    )]
    pub threads: u8,
    /// Use 1-second measurement windows for faster but less accurate results
    #[arg(long)]
    pub quick: bool,
    /// Also exit with code 1 if a request fails, except after an injected fault or in the overload
    /// that `--rate find` causes. If over 1% of the cycles of a --rate do not start, they count as
    /// failed
    #[arg(long)]
    pub strict: bool,
    /// Also exit with code 1 if more than this share of a measurement's requests fails, for example
    /// 0.5%. Requests during a fault count, but not those in the overload that `--rate find`
    /// causes. If over 1% of the cycles of a --rate do not start, they count as failed
    #[arg(long, value_name = "PERCENT", value_parser = percentage)]
    pub max_failed: Option<f64>,
    /// Also write the results to this file as JSON
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    #[command(flatten)]
    pub cluster: ClusterArgs,
    #[command(flatten)]
    pub external: ExternalServerArgs,
    #[command(flatten)]
    pub etcd: EtcdArgs,
    #[command(flatten)]
    pub servers: ServersArgs,
}

fn ttl(text: &str) -> Result<Duration, String> {
    parse_duration_in_range(text, "the TTL", Duration::from_millis(10), Duration::from_secs(3600))
}

fn wait(text: &str) -> Result<Duration, String> {
    parse_duration_in_range(text, "the wait timeout", Duration::ZERO, Duration::from_secs(3600))
}

fn hold(text: &str) -> Result<Duration, String> {
    parse_duration_in_range(text, "the hold time", Duration::ZERO, Duration::from_secs(86_400))
}

fn percentage(text: &str) -> Result<f64, String> {
    let percent = text.strip_suffix('%').and_then(|number| number.parse().ok());
    let valid = percent.filter(|percent| (0.0..=100.0).contains(percent));
    valid.ok_or_else(|| "expected 0% to 100%, with the percent sign".to_owned())
}

fn rate(text: &str) -> Result<f64, String> {
    let rate = text.parse().ok().filter(|rate| (1.0..=10_000_000.0).contains(rate));
    rate.ok_or_else(|| {
        format!(
            "invalid rate {text:?}: expected 1 to 10000000 cycles per second, `find` or \
                 `find:FIRST`"
        )
    })
}

fn rates(text: &str) -> Result<RatePlan, String> {
    match text.strip_prefix("find") {
        Some("") => Ok(RatePlan::Search(DEFAULT_SEARCH_START_RATE)),
        Some(first) => Ok(RatePlan::Search(rate(first.strip_prefix(':').unwrap_or(first))?)),
        None => Ok(RatePlan::Steps(text.split(',').map(rate).collect::<Result<_, _>>()?)),
    }
}

fn note_skipped(target: BenchTarget, reason: &dyn Display) {
    output::note(&format!("Skipping {}: {reason}.", target.name()));
}

fn with_overrun(length: Duration, overrun: Duration) -> Duration {
    if length.is_zero() { length } else { length + overrun }
}

impl LoadArgs {
    /// Splits the address lists, and applies `REDLOCKD_SERVER`.
    pub fn resolve_addresses(&mut self) {
        // Without `--yes-load`, the variable must not redirect a local benchmark to a deployment.
        let names_servers = self.external.any() || self.cluster.is_used();
        if !names_servers
            && !self.external.yes_load.is_empty()
            && let Ok(list) = std::env::var("REDLOCKD_SERVER")
            && !list.is_empty()
        {
            self.external.server.push(list);
        }

        self.external.split_lists();
    }

    /// Removes the default targets that cannot run here, and prints a note for each.
    pub fn skip_unavailable_defaults(&mut self) {
        if !self.targets.is_empty() {
            return;
        }

        self.has_default_targets = true;
        for target in self.targets() {
            let availability = match target {
                BenchTarget::Etcd if self.etcd.is_missing() => {
                    Err("it is not on PATH; install it, or pass --etcd".into())
                }
                BenchTarget::Direct => direct::check_environment(),
                _ => Ok(()),
            };
            match availability {
                Ok(()) => self.targets.push(target),
                Err(why) => note_skipped(target, &why),
            }
        }
    }

    /// Removes the default targets that the ACL of `servers` denies, and prints a note for each.
    async fn skip_denied_defaults(&mut self, servers: &BenchServers) {
        if !self.has_default_targets {
            return;
        }

        let name = format!("{}permissions", run_prefix(&self.name_prefix));
        for target in std::mem::take(&mut self.targets) {
            match permissions::find_denial(target, servers, &name).await {
                Some(denial) => note_skipped(target, &format!("the ACL denies it on {denial}")),
                None => self.targets.push(target),
            }
        }
    }

    /// Returns a sentence that names the servers to be measured.
    fn describe_servers(&self) -> Result<String, Error> {
        let proxies = Vec::from_iter(self.external.proxies()?.iter().map(ToString::to_string));
        let urls = self.external.nodes.iter().map(String::as_str).chain(self.cluster.url());
        let nodes = Vec::from_iter(urls.map(mask_passwords));

        Ok(if !proxies.is_empty() {
            format!("Measuring the proxies at {}.", proxies.join(", "))
        } else if !nodes.is_empty() {
            format!("Measuring a temporary proxy on {}.", nodes.join(", "))
        } else if self.external.yes_load.is_empty() {
            "Measuring temporary servers on this machine.".to_owned()
        } else {
            "Measuring temporary servers on this machine, not the hosts in --yes-load.\n\
             For your own, pass --nodes, --cluster URL or --server. REDLOCKD_NODES_URLS is ignored."
                .to_owned()
        })
    }

    /// Returns whether every Redis server can be reached with its URL alone, and without TLS.
    fn has_plain_nodes(&self) -> bool {
        let access = RedisAccess::from_settings(&self.servers.serve_settings(), "nodes");
        let urls = self.external.nodes.iter().chain(&self.external.fencing_url);
        urls.map(String::as_str).chain(self.cluster.url()).all(|url| access.is_plain(url))
    }

    /// Returns whether the run uses servers that it does not start.
    pub(super) fn is_external(&self) -> bool {
        self.external.any() || self.cluster.url().is_some()
    }

    pub(super) fn requirements(&self) -> Requirements {
        Requirements {
            strict: self.strict,
            max_failed_percent: self.max_failed,
            p99: self.fail_on_p99.then_some(self.p99),
            overloads: self.searches_for_rate(),
        }
    }

    fn searches_for_rate(&self) -> bool {
        matches!(self.rate, Some(RatePlan::Search(_)))
    }

    fn rounds(&self) -> u32 {
        let default = if self.duration.is_some() { 1 } else { 3 };
        self.rounds.map_or(default, u32::from)
    }

    /// Returns the number of windows that share `--duration`.
    fn window_count(&self) -> u32 {
        let per_target = match &self.rate {
            Some(RatePlan::Steps(rates)) => rates.len() as u32,
            _ => self.rounds() * self.clients().len() as u32,
        };
        per_target * self.targets().len() as u32
    }

    fn default_warm_up(&self) -> Duration {
        let share = self.window() / WARM_UP_DIVISOR;
        if self.duration.is_some() { share.min(MAX_WARM_UP_WITH_DURATION) } else { share }
    }

    fn window(&self) -> Duration {
        if let Some(duration) = self.duration {
            return duration / self.window_count();
        }

        let default = Duration::from_secs(if self.quick { 1 } else { 3 });
        let open = Duration::from_secs(5);
        self.window.unwrap_or(if self.rate.is_some() && !self.quick { open } else { default })
    }

    pub(super) fn clients(&self) -> Vec<usize> {
        match (self.clients.is_empty(), &self.rate) {
            (false, _) => self.clients.iter().copied().map(usize::from).collect(),
            (true, None) => vec![64],
            (true, Some(_)) => vec![1024],
        }
    }

    pub(super) fn settings(&self) -> RunSettings {
        let window = self.window();
        RunSettings {
            names: self.names,
            run_prefix: run_prefix(&self.name_prefix),
            options: LockOptions { ttl: self.ttl, wait: self.wait },
            hold: self.hold,
            window,
            rounds: self.rounds(),
            warm_up: self.warm_up.unwrap_or_else(|| self.default_warm_up()),
            ramp: self.ramp,
            interval: self.interval,
        }
    }

    pub(super) fn targets(&self) -> Vec<BenchTarget> {
        if !self.targets.is_empty() {
            return self.targets.clone();
        }

        let mut targets = vec![BenchTarget::Unary, BenchTarget::Tonic, BenchTarget::Stream];
        if !self.has_plain_nodes() {
            // The ACL of such servers usually denies the keys of other lock implementations.
            return targets;
        }

        if self.cluster.is_used() {
            targets.push(BenchTarget::SetNx);
            return targets;
        }
        if self.token_counter_is_known() {
            targets.push(BenchTarget::Direct);
        }
        if !self.external.any() || !self.external.nodes.is_empty() {
            targets.push(BenchTarget::Rslock);
        }
        if !self.external.any() && !self.needs_try_lock() && self.fault().is_none() {
            targets.push(BenchTarget::Etcd);
        }
        targets
    }

    /// Returns whether the token counter configuration is known, so that the `direct` target can
    /// use the same counter as the proxies.
    fn token_counter_is_known(&self) -> bool {
        let is_specified = self.external.fencing_url.is_some() || self.servers.quorum_counter;
        self.external.server.is_empty() || (is_specified && !self.external.nodes.is_empty())
    }

    /// Returns whether the workload needs a non-blocking attempt on a contended lock, which etcd's
    /// lock API does not support.
    fn needs_try_lock(&self) -> bool {
        self.names.is_contended() && self.wait.is_zero()
    }

    pub(super) fn fault(&self) -> Option<FaultPlan> {
        let kinds = [
            (FaultKind::Stop, self.stop_node),
            (FaultKind::Kill, self.kill_node),
            (FaultKind::Slow, self.slow_node),
        ];
        let Some((kind, when)) = kinds.into_iter().find_map(|(kind, when)| Some((kind, when?)))
        else {
            return self.cluster.fault();
        };
        let nodes = self.fault_nodes.into();
        Some(FaultPlan { kind, nodes, when, delay: self.slow_by, every: Duration::ZERO })
    }

    /// Estimates the duration of the run, excluding server startup.
    fn estimated_duration(&self) -> Duration {
        let settings = self.settings();
        let targets = self.targets().len() as u32;
        let clients = self.clients().len() as u32;

        // Each window also waits for the cycles that started just before its end.
        let wait = if self.names.is_contended() { self.wait } else { Duration::ZERO };
        let overrun = wait + self.hold;
        let window = with_overrun(settings.window, overrun);
        let warm_up = with_overrun(settings.warm_up.max(settings.ramp), overrun);

        let per_target = match (self.fault(), &self.rate) {
            (Some(fault), _) => (with_overrun(fault.length(), overrun) + warm_up) * clients,
            (None, Some(RatePlan::Steps(rates))) => window * rates.len() as u32 + warm_up,
            (None, Some(RatePlan::Search(_))) => window * ESTIMATED_SEARCH_WINDOWS + warm_up,
            (None, None) => (window * settings.rounds + warm_up) * clients,
        };
        per_target * targets
    }

    /// Rejects invalid flag combinations before any server is started.
    pub fn check(&self) -> Result<(), Error> {
        self.check_duration()?;
        self.check_proxy_ports()?;
        self.cluster.check(&self.external)?;
        if self.cluster.url().is_some() && self.start_proxies > 1 {
            return Err("--start-proxies applies only to temporary Redis servers; remove it or \
                the URL of --cluster"
                .into());
        }

        for target in self.targets() {
            self.check_target(target)?;
        }
        if let Some(plan) = self.fault() {
            self.check_fault(&plan)?;
        } else if self.rate.is_some() && self.clients().len() > 1 {
            return Err(
                "--rate accepts only one --clients value, which sets the maximum number of cycles \
                 in flight"
                    .into(),
            );
        }

        if !self.is_external() {
            return Ok(());
        }
        self.external.check()?;

        let length = self.estimated_duration();
        if length <= self.external.at_most {
            return Ok(());
        }
        Err(format!(
            "this run would take about {length:.0?}, which exceeds the time limit for external \
             servers; shorten it or pass --at-most {:.0?}",
            length + Duration::from_secs(10)
        )
        .into())
    }

    /// Rejects a fixed port that several temporary proxies would need.
    fn check_proxy_ports(&self) -> Result<(), Error> {
        // After `--kill-node`, each further measurement starts new servers.
        let restarts = self.kill_node.is_some() && self.targets().len() * self.clients().len() > 1;
        for flag in ["listen", "metrics-listen"] {
            if let Some(address) = self.servers.serve_flag(flag)
                && !address.ends_with(":0")
                && (self.start_proxies > 1 || restarts)
            {
                return Err(format!(
                    "several temporary proxies cannot share --{flag} {address}; remove \
                     --start-proxies, and with --kill-node, measure one target and client count"
                )
                .into());
            }
        }
        Ok(())
    }

    fn check_duration(&self) -> Result<(), Error> {
        let Some(duration) = self.duration else { return Ok(()) };
        if self.searches_for_rate() {
            return Err(
                "`--rate find` has no fixed length; replace --duration with --window".into()
            );
        }

        let windows = self.window_count();
        let minimum = MIN_WINDOW * windows;
        if duration < minimum {
            return Err(format!(
                "--duration {duration:?} is too short for {windows} measurement windows; raise it \
                 to {minimum:?}, or select fewer --targets"
            )
            .into());
        }
        Ok(())
    }

    fn check_target(&self, target: BenchTarget) -> Result<(), Error> {
        if self.cluster.is_used() {
            if target.supports_cluster() {
                return Ok(());
            }
            return Err(format!(
                "target {} cannot run on a Redis Cluster; remove it from --targets",
                target.name()
            )
            .into());
        }

        if target.connects_to_nodes() && self.external.any() && self.external.nodes.is_empty() {
            return Err(format!(
                "target {} connects directly to the Redis nodes; specify them with --nodes",
                target.name()
            )
            .into());
        }

        let reason = match target {
            BenchTarget::Rslock | BenchTarget::Bare if !self.has_plain_nodes() => {
                "the targets rslock and bare need redis:// URLs that contain any password; remove \
                 them from --targets"
            }
            BenchTarget::Direct if !self.token_counter_is_known() => {
                "target direct needs the fencing token counter for --nodes; specify its Redis \
                 server with --fencing-url, or pass --quorum-counter if the lock nodes issue the \
                 tokens"
            }
            BenchTarget::Direct => return direct::check_environment(),
            BenchTarget::Etcd if self.needs_try_lock() => {
                "etcd's lock API cannot try a contended lock without waiting; set --wait, or \
                 remove etcd from --targets"
            }
            BenchTarget::Etcd if self.fault().is_some() => {
                "fault injection applies only to Redis nodes, which etcd does not use; remove etcd \
                 from --targets"
            }
            _ => return Ok(()),
        };
        Err(reason.into())
    }

    fn check_fault(&self, plan: &FaultPlan) -> Result<(), Error> {
        if self.external.any() {
            return Err(
                "cannot inject faults into external servers; remove --server and --nodes".into()
            );
        }
        if plan.nodes > self.start_nodes.into() {
            let nodes = self.start_nodes;
            let failing = plan.nodes;
            return Err(format!(
                "--fault-nodes {failing} exceeds the number of nodes ({nodes}); lower it or raise \
                 --start-nodes"
            )
            .into());
        }

        match &self.rate {
            None => Ok(()),
            Some(RatePlan::Steps(rates)) if rates.len() == 1 => Ok(()),
            Some(_) => Err(
                "a fault test has a single measurement window; pass exactly one number to --rate"
                    .into(),
            ),
        }
    }

    /// Checks the output file, then starts temporary servers or prepares the external ones. Must be
    /// called from the main thread.
    pub fn start(&mut self) -> Result<BenchServers, Error> {
        completion::check_output_file(self.json.as_deref())?;
        output::note(&self.describe_servers()?);

        if self.is_external() {
            let mut servers =
                BenchServers::external(&self.servers, &self.external, self.cluster.url())?;
            block_on(async {
                self.skip_denied_defaults(&servers).await;
                Ok(())
            })?;

            if !servers.has_external_proxies() || self.targets().contains(&BenchTarget::Direct) {
                servers.join_nodes(&self.servers)?;
            }
            Ok(servers)
        } else if self.cluster.is_used() {
            let proxies = self.start_proxies.into();
            BenchServers::start_redis_cluster(&self.servers, self.cluster.layout(), proxies)
        } else {
            self.start_servers()
        }
    }

    /// Starts a new set of temporary servers. Must be called from the main thread.
    pub(super) fn start_servers(&self) -> Result<BenchServers, Error> {
        BenchServers::start(
            &self.servers,
            ClusterSize { nodes: self.start_nodes, proxies: self.start_proxies.into() },
        )
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        args: LoadArgs,
    }

    fn parse(args: &[&str]) -> Result<LoadArgs, clap::Error> {
        Cli::try_parse_from([&["load"], args].concat()).map(|cli| cli.args)
    }

    #[test]
    fn explicit_flags_override_defaults() {
        let default = parse(&[]).unwrap();
        assert_eq!(
            (default.window(), default.clients(), default.targets().len()),
            (Duration::from_secs(3), vec![64], 6)
        );
        assert_eq!(
            default.estimated_duration(),
            Duration::from_secs(54) + 6 * Duration::from_millis(750)
        );
        let quick = parse(&["--quick", "--clients", "8,9", "--targets", "unary"]).unwrap();
        assert_eq!((quick.window(), quick.clients()), (Duration::from_secs(1), vec![8, 9]));
        assert_eq!(quick.estimated_duration(), Duration::from_millis(6500));
        let open = parse(&["--rate", "100,200", "--targets", "unary", "--warm-up", "1s"]).unwrap();
        assert_eq!(
            (open.rate.clone(), open.estimated_duration()),
            (Some(RatePlan::Steps(vec![100.0, 200.0])), Duration::from_secs(11))
        );
        assert_eq!(open.clients(), [1024]);
        assert_eq!(parse(&["--rate", "find:500"]).unwrap().rate, Some(RatePlan::Search(500.0)));
    }

    #[test]
    fn all_windows_share_the_duration() {
        for (flags, window_s) in [
            ("--targets unary", 60),
            ("--targets unary,stream --clients 1,2 --rounds 3", 5),
            ("--targets unary,stream --rate 10,20,30", 10),
        ] {
            let flags = format!("--duration 1m {flags}");
            let settings = parse(&flags.split(' ').collect::<Vec<_>>()).unwrap().settings();
            assert_eq!(settings.window, Duration::from_secs(window_s), "{flags}");
            assert_eq!(settings.warm_up, MAX_WARM_UP_WITH_DURATION);
        }
    }

    #[test]
    fn hold_and_wait_times_extend_the_estimate() {
        let length = |args: &[&str]| {
            parse(&[args, &["--targets", "unary", "--warm-up", "0s"]].concat())
                .unwrap()
                .estimated_duration()
        };
        let seconds = Duration::from_secs;
        assert_eq!(length(&["--hold", "40s"]), seconds(3 * 43));
        assert_eq!(
            length(&["--wait", "5s"]),
            seconds(9),
            "clients never wait for uncontended locks"
        );
        assert_eq!(length(&["--wait", "5s", "--names", "one", "--hold", "1s"]), seconds(3 * 9));
        assert_eq!(length(&["--rate", "find", "--quick"]), seconds(12));
    }

    #[test]
    fn parses_fault_flags() {
        let args = parse(&[
            "--slow-node",
            "2s+3s",
            "--slow-by",
            "7ms",
            "--fault-nodes",
            "2",
            "--targets",
            "unary",
        ])
        .unwrap();
        let when = FaultTiming { at: Duration::from_secs(2), lasts: Duration::from_secs(3) };
        assert_eq!(
            args.fault(),
            Some(FaultPlan {
                kind: FaultKind::Slow,
                nodes: 2,
                when,
                delay: Duration::from_millis(7),
                every: Duration::ZERO
            })
        );
        assert!(
            parse(&["--slow-node", "2s+3s", "--kill-node", "2s+3s"]).is_err(),
            "only one fault flag is allowed"
        );
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        for args in [
            &["--clients", "0"][..],
            &["--rounds", "0"],
            &["--duration", "5s", "--window", "1s"],
            &["--duration", "5s", "--stop-node", "1s+1s"],
            &["--window", "1ms"],
            &["--threads", "0"],
            &["--targets", "all"],
            &["--rate", "0"],
            &["--rate", "fast"],
            &["--arrivals", "steady"],
            &["--names", "many"],
            &["--ttl", "1ms"],
            &["--max-failed", "0.01"],
            &["--max-failed", "101%"],
            &["--start-nodes", "3", "--nodes", "redis://r1"],
            &["--fault-nodes", "0", "--stop-node", "1s+1s"],
            &["--fault-nodes", "1"],
            &["--rounds", "2", "--stop-node", "1s+1s"],
        ] {
            assert!(parse(args).is_err(), "{args:?}");
        }
        for args in [
            &["--server", "http://h:1"][..],
            &["--server", "http://h:1", "--yes-load", "h", "--targets", "rslock"],
            &["--server", "http://h:1", "--yes-load", "h", "--stop-node", "1s+1s"],
            &["--server", "http://h:1", "--yes-load", "h", "--window", "1h"],
            &["--duration", "5s", "--rate", "find"],
            &["--duration", "200ms"],
            &["--start-proxies", "2", "--", "--metrics-listen", "127.0.0.1:1"],
            &["--names", "one", "--targets", "etcd"],
            &["--server", "http://h:1", "--yes-load", "h", "--rate", "find"],
            &[
                "--server",
                "http://h:1",
                "--nodes",
                "redis://h:2",
                "--yes-load",
                "h",
                "--targets",
                "direct",
            ],
            &["--rate", "find", "--kill-node", "1s+1s"],
            &["--rate", "500", "--clients", "1,2"],
            &["--rate", "500,1000", "--stop-node", "1s+1s"],
            &["--fault-nodes", "6", "--stop-node", "1s+1s"],
            &["--targets", "etcd", "--stop-node", "1s+1s"],
        ] {
            assert!(parse(args).unwrap().check().is_err(), "{args:?}");
        }
        assert!(parse(&["--server", "http://h:1", "--yes-load", "h"]).unwrap().check().is_ok());
    }

    #[test]
    fn impossible_cluster_flags_are_rejected() {
        let check = |flags: &str| {
            let args = parse(&flags.split(' ').collect::<Vec<_>>())?;
            args.check()
        };
        let own = "--cluster redis+cluster://:secret@a,b:7000";
        for (flags, hint) in [
            ("--fail-over 1s+1s", "--cluster"),
            ("--cluster-replicas 0", "--cluster"),
            ("--cluster --nodes redis://a", "--nodes"),
            ("--cluster --start-nodes 3", "--start-nodes"),
            ("--cluster --kill-node 1s+1s", "--kill-node"),
            ("--cluster --reshard 1s+1s --fail-over 1s+1s", "--reshard"),
            ("--cluster --reshard 1s+1s --fault-nodes 2", "--fault-nodes"),
            ("--cluster --reshard 1s+1s --rounds 2", "--rounds"),
            ("--cluster --reshard 1s+1s --rate find", "--rate"),
            ("--cluster --fault-every 5s", "--reshard"),
            ("--cluster --replication-lag 1s", "--kill-primary"),
            ("--cluster --fail-over 1s+1s --replication-lag 1s", "--replication-lag"),
            ("--cluster --cluster-replicas 0 --kill-primary 1s+1s", "--cluster-replicas"),
            ("--cluster --targets rslock", "rslock"),
            ("--cluster --server http://a:1 --yes-load a", "--server"),
            ("--cluster --fencing-url redis://f --yes-load f", "--cluster URL"),
            ("--fencing-url redis://f --yes-load f", "--nodes"),
            (&format!("{own} --yes-load a,b --fencing-url redis://f"), "--yes-load f"),
            (&format!("{own} --yes-load a"), "--yes-load b"),
            (&format!("{own} --yes-load a,b --reshard 1s+1s"), "your own cluster"),
            (&format!("{own} --yes-load a,b --cluster-replicas 1"), "temporary"),
            (&format!("{own} --yes-load a,b --start-proxies 2"), "--start-proxies"),
            (&format!("{own} --yes-load a,b --window 1h"), "--at-most"),
        ] {
            let error = check(flags).expect_err(flags).to_string();
            assert!(error.contains(hint) && !error.contains("secret"), "{flags}: {error}");
        }
        for flags in [
            "--cluster --cluster-replicas 0 --reshard 1s+1s",
            &format!("{own} --yes-load a,b"),
            &format!("{own} --yes-load a,b,p --server http://p:1"),
        ] {
            check(flags).expect(flags);
        }
    }

    #[test]
    fn default_targets_depend_on_the_external_servers() {
        let args = parse(&["--server", "http://h:1", "--yes-load", "h"]).unwrap();
        assert_eq!(args.targets(), [BenchTarget::Unary, BenchTarget::Tonic, BenchTarget::Stream]);
        let args =
            parse(&["--nodes", "redis://h:1", "--yes-load", "h", "--quorum-counter"]).unwrap();
        assert_eq!(
            args.targets(),
            [
                BenchTarget::Unary,
                BenchTarget::Tonic,
                BenchTarget::Stream,
                BenchTarget::Direct,
                BenchTarget::Rslock
            ]
        );
        let args = parse(&["--server", "http://h:1", "--nodes", "redis://h:1", "--yes-load", "h"])
            .unwrap();
        assert_eq!(
            args.targets(),
            [BenchTarget::Unary, BenchTarget::Tonic, BenchTarget::Stream, BenchTarget::Rslock],
            "direct should be omitted if the token counter is unknown"
        );
        let refused = parse(&["--server", "http://h:1", "--yes-load", "h", "--rounds", "50"])
            .unwrap()
            .check()
            .unwrap_err();
        assert!(refused.to_string().contains("--at-most"), "{refused}");
    }
}
