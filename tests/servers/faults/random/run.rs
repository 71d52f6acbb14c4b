//! Executes a fault run: clients work while scheduled faults occur, and the oracle then checks the
//! history.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::StdRng;
use redlockd::proto;
use redlockd::proto::acquire_response::Outcome;
use redlockd::proto::lock_service_client::LockServiceClient;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::clients::{CLIENTS, Client, LONGEST_TTL_MS, PRIVATE_CLIENTS};
use super::deployment::FaultDeployment;
use super::lease_checks;
use super::lease_history::InjectedFault;
use super::plan::{MAX_CLOCK_STEP, PROXIES, PlannedFault, plan};
use super::recorder::{HistoryRecorder, RecorderState};
use super::report::Report;
use super::requests::{self, KINDS};
use crate::oracle::history::{Fault, History, LeftoverKey, RecoveryCheck, RunTime};
use crate::oracle::{Assumptions, Violation, check_history, overlaps};
use crate::support::millis;

/// The time after the last request by which all keys have expired, even after the worst clock step.
const EXPIRY_WAIT: Duration =
    MAX_CLOCK_STEP.saturating_add(Duration::from_millis(LONGEST_TTL_MS + 1_000));

/// The extra time allowed for the final acquires. It is generous because speed is not tested.
const SLACK: Duration = Duration::from_secs(30);

/// The maximum number of runs, of which one must have enough activity.
const MAX_RUNS: usize = 3;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The minimum grant rate of a meaningful run. This and the following rates are a tenth of those on
/// a machine with two busy cores.
const GRANTS_PER_MINUTE: f64 = 40.0;
const LOSSES_PER_MINUTE: f64 = 80.0;
const REFUSED_WRITES_PER_MINUTE: f64 = 1.5;

/// The minimum rate per minute of each situation that [`lease_checks::coverage`] counts. Minimums
/// are rounded down, so the rarest situations are required only in longer runs.
const COVERAGE_PER_MINUTE: &[(&str, f64)] = &[
    ("valid: Renew", 15.0),
    ("valid: session renewal", 12.0),
    ("valid: adoption", 5.0),
    ("valid: Check", 15.0),
    ("valid: Get", 15.0),
    ("valid: List", 5.0),
    ("valid: type alone", 12.0),
    ("valid: type slots", 20.0),
    ("valid: type shared", 12.0),
    ("valid: type several", 10.0),
    ("valid: type subtree", 5.0),
    ("valid: downgraded", 12.0),
    ("valid: adopted", 10.0),
    ("valid: migrating", 5.0),
    ("ended: Renew", 50.0),
    ("ended: adoption", 4.0),
    ("ended: Check", 25.0),
    ("ended: by Release", 25.0),
    ("ended: by MinimumHold", 3.0),
    ("ended: by Revoke", 2.0),
    ("ended: by RevokeNow", 1.5),
    ("ended: type alone", 5.0),
    ("ended: type slots", 10.0),
    ("ended: type shared", 8.0),
    ("ended: type several", 4.0),
    ("ended: type subtree", 3.0),
    ("ended: before a node restart", 6.0),
    ("ended: with a node cut off", 20.0),
    ("ended: migrating", 2.0),
    ("migrations: started", 0.5),
    ("migrations: to eu", 0.1),
    ("migrations: to default", 0.1),
    ("migrations: aborted", 0.05),
];

/// The additional minimum for runs in which nodes lose their data.
const DATA_LOSS_COVERAGE_PER_MINUTE: (&str, f64) =
    ("ended: with a node cut off, before a data loss", 5.0);

/// The number of clients that probe ended leases.
const PROBING_CLIENTS: usize = 3;

pub struct FaultRun {
    name: &'static str,
    seed: u64,
    assumptions: Assumptions,
    length: Duration,
    record: HistoryRecorder,
    faults: Vec<PlannedFault>,
}

impl FaultRun {
    /// Runs clients under faults for `length`. Panics if a guarantee is violated.
    ///
    /// A stalled machine can leave a run with too little activity. Another run then follows.
    pub async fn execute(name: &'static str, assumptions: Assumptions, length: Duration) {
        for _ in 0..MAX_RUNS {
            match Self::execute_once(name, assumptions, length).await {
                Some(shortfall) => eprintln!("{name}: too little activity: {shortfall}"),
                None => return,
            }
        }
        panic!("none of {MAX_RUNS} runs had enough activity");
    }

    /// Executes one run, and returns the activity that it lacked, if any.
    async fn execute_once(
        name: &'static str,
        assumptions: Assumptions,
        length: Duration,
    ) -> Option<String> {
        let seed = match std::env::var("FAULTS_SEED") {
            Ok(seed) => {
                seed.parse().unwrap_or_else(|_| panic!("FAULTS_SEED={seed} is not a number"))
            }
            Err(_) => rand::random::<u64>(),
        };
        eprintln!("{name}: FAULTS_SEED={seed}, {} s of faults", length.as_secs());

        let mut rng = StdRng::seed_from_u64(seed);
        let faults = plan(&mut rng, length, assumptions);
        let mut deployment = FaultDeployment::start().await;
        let run = Self { name, seed, assumptions, length, record: HistoryRecorder::new(), faults };

        let stopping = Arc::new(AtomicBool::new(false));
        let mut operator = Client {
            name: "operator".to_owned(),
            rng,
            proxies: deployment.channels.clone(),
            record: run.record.clone(),
            stopping: stopping.clone(),
            stale_ids: Vec::new(),
            private: None,
        };

        let clients = start_clients(&mut operator);
        run.drive(&mut deployment).await;
        stopping.store(true, Ordering::Relaxed);
        clients.join_all().await;

        let (group, ()) = tokio::join!(operator.wait_for_no_migration(), run.recover(&operator));
        // The last migration writes no lock keys, so it can run while the remaining ones expire.
        let migrate = async {
            if let Some(group) = group {
                operator.complete_migration(&group).await;
            }
        };
        tokio::join!(migrate, run.wait_for_expiry(&deployment));

        run.find_leftovers(&deployment);
        deployment.assert_foreign_keys_unchanged();
        run.conclude()
    }

    /// Starts and ends each fault on schedule. After a violation, ends all active faults and stops.
    async fn drive(&self, deployment: &mut FaultDeployment) {
        let mut due: Vec<(Duration, bool, usize)> = Vec::new();
        for (index, fault) in self.faults.iter().enumerate() {
            due.extend([(fault.from, true, index), (fault.until, false, index)]);
        }
        due.sort();

        let mut active = BTreeMap::new();
        let mut progress = PROGRESS_INTERVAL;
        let mut has_violation = false;
        for (when, begins, index) in due {
            while !has_violation && self.record.now() < when {
                sleep(when.min(progress).saturating_sub(self.record.now())).await;
                if self.record.now() >= progress {
                    progress += PROGRESS_INTERVAL;
                    has_violation = self.print_progress(active.len());
                }
            }

            let fault = &self.faults[index];
            if begins && !has_violation {
                self.record.note(format_args!("{fault:?}"));
                active.insert(index, self.record_start(fault));
                deployment.begin(fault);
            } else if let Some((recorded, from)) = active.remove(&index) {
                deployment.end(fault).await;
                self.record.state().leases.faults[recorded].during.end = self.record.now();
                self.record.count_fault(&fault.kind.label());
                for target in &fault.targets {
                    let what = fault.to_string();
                    let to = target.to_string();
                    self.record.fault(Fault { what, to, from, until: self.record.now() });
                }
            }
        }
    }

    /// Adds a fault to the lease history, and returns its index there and its start time.
    fn record_start(&self, fault: &PlannedFault) -> (usize, RunTime) {
        let action = fault.kind.action;
        let from = self.record.now();
        let only_proxy = fault.only_proxy.filter(|_| action.is_network_fault());

        let faults = &mut self.record.state().leases.faults;
        faults.push(InjectedFault {
            action,
            targets: fault.targets.clone(),
            only_proxy,
            during: from..RunTime::MAX,
        });
        (faults.len() - 1, from)
    }

    fn violations(&self, state: &RecorderState) -> Vec<Violation> {
        [check_history(&state.history, self.assumptions), lease_checks::check(&state.leases)]
            .concat()
    }

    /// Prints the progress, and returns whether a guarantee has already been violated.
    fn print_progress(&self, active: usize) -> bool {
        let state = self.record.state();
        let tally = state.history.tally();
        let violations = self.violations(&state).len();
        eprintln!(
            "{}: {} of {} s: {} grants, {} losses, {} writes, {} refused; {} faults over, {active} active; {} overlaps, {violations} \
             promises broken",
            self.name,
            self.record.now().as_secs(),
            self.length.as_secs(),
            tally.grants,
            tally.losses,
            tally.writes,
            tally.refused_writes,
            state.faults.values().sum::<usize>(),
            overlaps(&state.history),
        );
        violations > 0
    }

    /// Acquires every name after the last fault. Each must be granted within its TTL plus a margin.
    async fn recover(&self, operator: &Client) {
        let asked = Instant::now();
        let due = asked + EXPIRY_WAIT + SLACK;
        let private = (CLIENTS..CLIENTS + PRIVATE_CLIENTS).flat_map(|client| {
            requests::requests_for_all_names().map(move |lock| requests::make_private(lock, client))
        });

        for (number, lock) in requests::requests_for_all_names().chain(private).enumerate() {
            let request =
                proto::AcquireRequest { ttl: millis(LONGEST_TTL_MS), wait: millis(5_000), ..lock };
            let mut granted = None;
            while granted.is_none() && Instant::now() < due {
                let mut client = LockServiceClient::new(operator.channel(number % PROXIES));
                let response = client
                    .acquire(request.clone())
                    .await
                    .ok()
                    .and_then(|response| response.into_inner().outcome);
                if let Some(Outcome::Granted(lease)) = response {
                    granted = Some(self.record.now());
                    // If the release fails, the next request waits for the lease to expire.
                    let _ = client
                        .release(proto::ReleaseRequest { lock_id: lease.lock_id, keep_for: None })
                        .await;
                }
            }

            let asked = self.record.at(asked);
            let due = self.record.at(due);
            self.record.state().history.recoveries.push(RecoveryCheck {
                name: request.name,
                asked,
                granted,
                due,
            });
        }
    }

    /// Waits until all locks must have expired.
    async fn wait_for_expiry(&self, deployment: &FaultDeployment) {
        deployment.wait_until_idle().await;
        sleep(EXPIRY_WAIT).await;
    }

    fn find_leftovers(&self, deployment: &FaultDeployment) {
        for (node, key) in deployment.leftovers() {
            self.record.state().history.leftovers.push(LeftoverKey {
                node: node.to_string(),
                key,
                excused: None,
            });
        }
    }

    /// Writes the report and checks the guarantees. Returns the activity that the run lacked.
    fn conclude(&self) -> Option<String> {
        let state = self.record.state();
        let violations = self.violations(&state);
        let coverage = lease_checks::coverage(&state.leases);

        let title =
            format!("{}: {} s of faults, seed {}", self.name, self.length.as_secs(), self.seed);
        let figures = self.figures(&state, &coverage);
        for (caption, rows) in &figures {
            eprintln!("{}: {caption}: {rows:?}", self.name);
        }
        self.write_report(&Report {
            title,
            history: &state.history,
            figures,
            violations: &violations,
        });

        for violation in &violations {
            eprintln!("{}: {violation}", self.name);
        }
        assert!(
            violations.is_empty(),
            "FAULTS_SEED={}: {} violations",
            self.seed,
            violations.len()
        );

        let planned = self.faults.iter().map(|fault| fault.kind.label());
        let missing: Vec<String> =
            planned.filter(|kind| !state.faults.contains_key(kind)).collect();
        assert!(missing.is_empty(), "planned and not done: {missing:?}");
        self.missing_activity(&state, &coverage)
    }

    /// Writes the HTML report and the full history to `target/faults`.
    fn write_report(&self, report: &Report<'_>) {
        let directory = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).parent().unwrap().join("faults");
        std::fs::create_dir_all(&directory).unwrap();

        let file =
            if self.assumptions == Assumptions::Hold { "report.html" } else { "guarded.html" };
        let page = directory.join(file);
        std::fs::write(&page, report.html()).unwrap();
        std::fs::write(page.with_extension("log"), report.history.lines().join("\n")).unwrap();
        eprintln!("{}: {}", self.name, page.display());
    }

    fn figures(
        &self,
        state: &RecorderState,
        coverage: &BTreeMap<String, usize>,
    ) -> Vec<(&'static str, BTreeMap<String, String>)> {
        let history = &state.history;
        let tally = state.history.tally();
        let table = |rows: &[(&str, String)]| {
            rows.iter().map(|(what, value)| ((*what).to_owned(), value.clone())).collect()
        };
        let numbers = |counts: &BTreeMap<String, usize>| {
            counts
                .iter()
                .map(|(what, count)| (what.clone(), count.to_string()))
                .collect::<BTreeMap<_, _>>()
        };
        let latency = AcquireLatency::of(history);

        vec![
            (
                "Run",
                table(&[
                    ("grants", tally.grants.to_string()),
                    ("losses", tally.losses.to_string()),
                    ("writes accepted", tally.writes.to_string()),
                    ("stale writes refused", tally.refused_writes.to_string()),
                    ("calls", history.calls.len().to_string()),
                    ("dead lock ids used in vain", history.stale_id_uses.len().to_string()),
                    ("faults", state.faults.values().sum::<usize>().to_string()),
                    ("overlapping leases", overlaps(history).to_string()),
                    ("acquire to grant, median", format!("{:.0} ms", latency.median)),
                    ("acquire to grant, p99", format!("{:.0} ms", latency.p99)),
                    ("acquire to grant, longest", format!("{:.0} ms", latency.longest)),
                ]),
            ),
            (
                "Kinds",
                state
                    .kinds
                    .iter()
                    .map(|(kind, tally)| ((*kind).to_owned(), tally.to_string()))
                    .collect(),
            ),
            (
                "Losses",
                history
                    .losses
                    .iter()
                    .map(|(how, count)| ((*how).to_owned(), count.to_string()))
                    .collect(),
            ),
            ("Clients", numbers(&state.counts)),
            ("Lease checks", numbers(coverage)),
            ("Faults", numbers(&state.faults)),
        ]
    }

    fn missing_activity(
        &self,
        state: &RecorderState,
        coverage: &BTreeMap<String, usize>,
    ) -> Option<String> {
        let tally = state.history.tally();
        let minutes = self.length.as_secs_f64() / 60.0;
        // Expect less activity, because nothing is granted while a majority cannot vote.
        let share = if self.assumptions == Assumptions::Hold { 1.0 } else { 0.1 };
        let is_too_few =
            |count: usize, per_minute: f64| (count as f64) < per_minute * minutes * share;

        if is_too_few(tally.grants, GRANTS_PER_MINUTE)
            || is_too_few(tally.losses, LOSSES_PER_MINUTE)
            || is_too_few(tally.refused_writes, REFUSED_WRITES_PER_MINUTE)
        {
            return Some(format!("{tally:?}"));
        }
        if state.history.stale_id_uses.is_empty() {
            return Some("no client used the lock ID of an ended lease".to_owned());
        }

        for kind in &KINDS {
            let of_kind = state.kinds.get(kind.name).copied().unwrap_or_default();
            if is_too_few(of_kind.grants, kind.grants)
                || is_too_few(of_kind.refusals, kind.refusals)
            {
                return Some(format!("{}: {of_kind:?}", kind.name));
            }
        }

        let data_loss =
            (self.assumptions == Assumptions::Guarded).then_some(&DATA_LOSS_COVERAGE_PER_MINUTE);
        COVERAGE_PER_MINUTE.iter().chain(data_loss).find_map(|(situation, per_minute)| {
            let count = coverage.get(*situation).copied().unwrap_or_default();
            let minimum = (per_minute * minutes * share) as usize;
            (count < minimum).then(|| {
                format!("{situation:?} occurred {count} times; a meaningful run needs {minimum}")
            })
        })
    }
}

/// Starts the clients that hold leases, those that probe ended leases, and one that migrates names.
fn start_clients(operator: &mut Client) -> JoinSet<()> {
    let mut clients = JoinSet::new();
    for number in 0..CLIENTS + PRIVATE_CLIENTS {
        let private = (number >= CLIENTS).then_some(number);
        clients.spawn(Client { private, ..operator.fork(format!("client {number}")) }.run());
    }
    for number in 0..PROBING_CLIENTS {
        clients.spawn(operator.fork(format!("prober {number}")).run_probes());
    }
    clients.spawn(operator.fork("migrator".to_owned()).run_migrations());
    clients
}

/// The percentiles of the time from request to grant in milliseconds, including queueing.
struct AcquireLatency {
    median: f64,
    p99: f64,
    longest: f64,
}

impl AcquireLatency {
    fn of(history: &History) -> Self {
        let leases = history.leases.iter();
        let mut latency: Vec<f64> = leases
            .map(|lease| (lease.granted_by - lease.not_before).as_secs_f64() * 1_000.0)
            .collect();
        latency.sort_by(f64::total_cmp);

        let percentile = |quantile: f64| {
            latency.get((latency.len() as f64 * quantile) as usize).copied().unwrap_or_default()
        };
        Self {
            median: percentile(0.5),
            p99: percentile(0.99),
            longest: latency.last().copied().unwrap_or_default(),
        }
    }
}

/// Returns the length of the baseline run, from `DURATION`. The default is one minute.
fn duration() -> Duration {
    let written = std::env::var("DURATION").ok().filter(|text| !text.is_empty());
    written.map_or(Duration::from_secs(60), |text| {
        humantime::parse_duration(&text).expect("DURATION, such as 30m")
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow fault run"]
async fn every_guarantee_holds_under_tolerated_faults() {
    FaultRun::execute("hold", Assumptions::Hold, duration()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow fault run"]
async fn leases_never_overlap_under_data_loss_and_clock_steps() {
    FaultRun::execute("guarded", Assumptions::Guarded, duration() / 2).await;
}
