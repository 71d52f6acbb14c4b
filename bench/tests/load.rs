//! End-to-end tests of the load generator against real servers.
//!
//! The tests check that it runs the requested measurements and detects safety violations. None of
//! them depends on the speed of the machine.
#![allow(clippy::unwrap_used)]

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use redlockd::dev::redis_cluster::RedisCluster;
use redlockd::dev::{self, Cluster, Server};
use results::{BenchResults, FaultKind, TimelineEventKind};

mod deployments;
#[allow(dead_code)]
#[path = "../src/results.rs"]
mod results;

fn bench() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_redlockd-bench"))
}

/// Returns the path of the redlockd binary next to the load generator. Builds it if it is missing,
/// because testing only this package does not.
fn redlockd() -> PathBuf {
    let program = bench().with_file_name("redlockd");
    if !program.exists() {
        let profile = if cfg!(debug_assertions) { "dev" } else { "release" };
        let arguments = [
            "build",
            "--locked",
            "--package",
            "redlockd",
            "--bin",
            "redlockd",
            "--profile",
            profile,
        ];
        assert!(Command::new(env!("CARGO")).args(arguments).status().unwrap().success());
    }
    program
}

/// Proxy arguments with long timeouts, so that a brief stall of the test machine does not fail a
/// run.
const LONG_TIMEOUT_ARGS: [&str; 5] = ["--", "--nodes-timeout", "20s", "--fencing-timeout", "20s"];

/// The process output of a load generator run, and its JSON results if it wrote any.
struct CommandOutcome {
    output: Output,
    results: Option<BenchResults>,
}

fn load(args: &[&str]) -> CommandOutcome {
    run("load", args)
}

fn run(command: &str, args: &[&str]) -> CommandOutcome {
    run_until(command, args, None)
}

/// Runs a subcommand. If `interrupt_at` is set, sends SIGINT once that text appears on standard
/// error.
fn run_until(command: &str, args: &[&str], interrupt_at: Option<&str>) -> CommandOutcome {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("new").join("results.json");
    let mut command_line = Command::new(bench());
    command_line.arg(command).args(args).arg("--json").arg(&file).arg("--redlockd").arg(redlockd());
    command_line.args(LONG_TIMEOUT_ARGS);
    // This variable affects only redlockd's client commands, so the load generator must ignore it.
    command_line
        .env("REDLOCKD_SERVER", "http://127.0.0.1:1")
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut process = command_line.spawn().unwrap();
    if let Some(trigger) = interrupt_at {
        let matching_line = BufReader::new(process.stderr.as_mut().unwrap())
            .lines()
            .find(|line| line.as_ref().unwrap().contains(trigger));
        assert!(matching_line.is_some(), "the load generator never printed {trigger}");
        kill(Pid::from_raw(process.id() as i32), Signal::SIGINT).unwrap();
    }
    let output = process.wait_with_output().unwrap();
    let results =
        std::fs::read_to_string(&file).ok().map(|text| serde_json::from_str(&text).unwrap());
    CommandOutcome { output, results }
}

impl CommandOutcome {
    fn combined_output(&self) -> String {
        let [out, err] = [&self.output.stdout, &self.output.stderr]
            .map(|bytes| String::from_utf8_lossy(bytes).into_owned());
        format!("{out}\n{err}")
    }

    /// Asserts that the run succeeded without safety violations, and returns its results.
    fn expect_success(self) -> BenchResults {
        let output_text = self.combined_output();
        assert!(self.output.status.success(), "{output_text}");
        let results = self.results.unwrap();
        let warns_about_proxy = ["the proxy is unoptimized", "the proxy are unoptimized"]
            .iter()
            .any(|warning| output_text.contains(warning));
        assert_eq!(warns_about_proxy, results.run.unoptimized_proxy, "{output_text}");
        assert_eq!(
            (results.version, results.checks.violation_count()),
            (results::VERSION, 0),
            "{results:?}"
        );
        results
    }

    /// Asserts that the run failed with a usage error and wrote no results, and returns its output.
    fn expect_usage_error(self) -> String {
        assert_eq!(
            (self.output.status.code(), self.results.is_none()),
            (Some(64), true),
            "{}",
            self.combined_output()
        );
        self.combined_output()
    }

    /// Asserts that the run ended early with exit code `code` and reported partial results, and
    /// returns them.
    fn expect_early_exit(self, code: i32) -> BenchResults {
        let output_text = self.combined_output();
        assert_eq!(self.output.status.code(), Some(code), "{output_text}");
        let results = self.results.unwrap();
        let reason = results.run.ended_early.as_ref().unwrap();
        assert!(
            output_text.matches(reason.as_str()).count() == 2 && output_text.contains("| unary "),
            "{output_text}"
        );
        results
    }
}

#[test]
fn default_targets_are_compared() {
    let run = load(&[
        "--clients",
        "2,4",
        "--window",
        "400ms",
        "--rounds",
        "2",
        "--interval",
        "200ms",
        "--strict",
    ]);
    let output_text = run.combined_output();
    let results = run.expect_success();
    let rows: Vec<(&str, u32)> =
        results.rows.iter().map(|row| (row.target.as_str(), row.clients)).collect();
    let targets = ["unary", "tonic", "stream", "direct", "rslock", "etcd"];
    let expected: Vec<(&str, u32)> =
        [2, 4].into_iter().flat_map(|clients| targets.map(|target| (target, clients))).collect();
    assert_eq!(rows, expected);
    assert!(output_text.contains("\nLimit: "), "{output_text}");
    for row in &results.rows {
        assert!(row.pairs > 0 && row.windows == 2 && row.latency.count == row.pairs, "{row:?}");
        assert!(
            row.ratio_to_rslock.is_some()
                && row.cpu_us_per_pair.is_some()
                && row.fairness.is_some(),
            "{row:?}"
        );
        let through_a_proxy = ["unary", "tonic", "stream"].contains(&row.target.as_str());
        assert_eq!(row.cpu.proxy_us_per_pair.is_some(), through_a_proxy, "{row:?}");
        assert_eq!(row.redis.is_none(), row.target == "etcd", "{row:?}");
        assert!(output_text.contains(&format!("| {} ", row.target)), "{output_text}");
    }
    // The checks also cover the grants from the warm-up.
    let pairs: u64 = results.rows.iter().map(|row| row.pairs).sum();
    let checks = &results.checks;
    assert!(checks.grants > pairs && checks.tokens > 0, "{checks:?}");
    assert_eq!((checks.names, checks.sweeps, checks.servers_swept), (6 * (2 + 4), 2, 6));
    assert!(
        results.timelines.len() == 12
            && results.timelines.iter().all(|timeline| timeline.samples.len() >= 2)
    );
    let versions: Vec<&str> =
        results.run.versions.iter().map(|version| version.name.as_str()).collect();
    assert!(
        ["redlockd", "rslock", "etcd"].iter().all(|name| versions.contains(name)),
        "{versions:?}"
    );
}

#[test]
fn fault_results_cover_each_phase() {
    let results = load(&[
        "--targets",
        "unary",
        "--clients",
        "4",
        "--stop-node",
        "1s+2s",
        "--interval",
        "250ms",
    ])
    .expect_success();
    let [fault] = &results.faults[..] else { panic!("{results:?}") };
    assert_eq!((fault.kind, fault.nodes, fault.target.as_str()), (FaultKind::Stop, 1, "unary"));
    let after = fault.after.as_ref().unwrap();
    for phase in [&fault.before, &fault.during, after] {
        assert!(phase.pairs > 0 && phase.seconds > 0.5, "{phase:?}");
    }
    assert!(fault.ended_s.unwrap() - fault.began_s >= 1.0, "{fault:?}");
    let [timeline] = &results.timelines[..] else { panic!("{results:?}") };
    assert_eq!(
        timeline.marks.iter().map(|mark| mark.kind).collect::<Vec<_>>(),
        [TimelineEventKind::FaultBegins, TimelineEventKind::FaultEnds]
    );
    assert!(timeline.samples.iter().any(|sample| sample.at_s > timeline.marks[1].at_s));

    let results = load(&["--targets", "stream,json", "--clients", "4", "--kill-node", "1s+1s"])
        .expect_success();
    for fault in &results.faults {
        assert!(
            fault.kind == FaultKind::Kill && fault.before.pairs > 0 && fault.during.pairs > 0,
            "{fault:?}"
        );
        assert_eq!(fault.ended_s, None);
    }
    assert_eq!(
        (results.faults.len(), results.checks.servers_swept),
        (2, 4),
        "each target should have its own cluster with two of three nodes surviving"
    );
}

#[test]
fn interrupted_run_reports_partial_results() {
    let args = ["--targets", "unary", "--clients", "2", "--window", "200ms", "--rounds", "1000"];
    let results = run_until("load", &args, Some("round 2 of")).expect_early_exit(130);
    assert!(
        results.rows[0].windows >= 2 && results.checks.grants >= results.rows[0].pairs,
        "{results:?}"
    );
}

#[test]
fn open_loop_accounts_for_every_scheduled_cycle() {
    let args = [
        "--targets",
        "stream",
        "--rate",
        "20,40",
        "--window",
        "1s",
        "--arrivals",
        "steady",
        "--p99",
        "60s",
    ];
    let results = load(&args).expect_success();
    let [open] = &results.open_loop[..] else { panic!("{results:?}") };
    let offered: Vec<f64> = open.steps.iter().map(|step| step.offered_per_s).collect();
    assert_eq!(
        (offered, open.arrivals.as_str(), open.knee.is_none()),
        (vec![20.0, 40.0], "steady", true)
    );
    for step in &open.steps {
        // Every scheduled cycle is counted as completed, contended, failed or never started.
        let failed: u64 = step.errors.iter().map(|error| error.count).sum();
        assert_eq!(
            (step.latency.count + step.contended + failed) as f64,
            step.offered_per_s - 1.0,
            "{step:?}"
        );
    }
}

#[test]
fn suite_reports_goals_first_and_marks_unmeasured_ones() {
    let args = [
        "--parts",
        "compare,held",
        "--clients",
        "64",
        "--held",
        "20",
        "--window",
        "200ms",
        "--rounds",
        "1",
    ];
    let run = run("suite", &args);
    let output_text = run.combined_output();
    let results = run.expect_success();
    assert!(
        output_text.find("| metric ").unwrap() < output_text.find("| target ").unwrap(),
        "{output_text}"
    );
    let measured: Vec<&str> = results
        .aims
        .iter()
        .filter(|aim| aim.measured.is_some())
        .map(|aim| aim.what.as_str())
        .collect();
    assert!(measured.contains(&"idle proxy memory"), "{measured:?}");
    assert!(
        !measured.iter().any(|what| what.contains("million")),
        "20 held locks must not count toward the million-lock goals: {measured:?}"
    );
    assert!(output_text.contains("not measured"), "{output_text}");
    let held: Vec<u64> = results.rows.iter().map(|row| row.setup.held).collect();
    assert_eq!(held, [0, 0, 0, 0, 0, 0, 0, 10, 20, 10, 20]);
}

#[test]
fn suite_measures_the_quorum_counter_against_rslock() {
    let args = ["--parts", "quorum", "--window", "200ms", "--rounds", "1"];
    let results = run("suite", &args).expect_success();
    let measured: Vec<_> =
        results.aims.iter().filter_map(|aim| Some((aim.what.as_str(), aim.measured?))).collect();
    assert_eq!(measured.len(), 5, "{measured:?}");
    assert!(measured.iter().all(|(what, value)| what.ends_with("quorum counter") && *value > 0.0));
    let commands = measured.iter().find(|(what, _)| what.starts_with("Redis commands")).unwrap();
    assert!(commands.1 >= 6.0, "a cycle sets and deletes a key on at least three nodes");
}

#[test]
fn suite_times_another_client_while_sessions_close() {
    let run = run(
        "suite",
        &[
            "--parts",
            "leases,sessions",
            "--session-leases",
            "100",
            "--sessions",
            "50",
            "--window",
            "200ms",
        ],
    );
    let output_text = run.combined_output();
    assert!(
        output_text.contains("200 leases were released")
            && output_text.contains("50 leases were released"),
        "{output_text}"
    );
}

#[test]
fn suite_counts_the_commands_of_idle_waiters_and_times_their_grants() {
    let run = run("suite", &["--parts", "waiters", "--waiters", "50", "--window", "200ms"]);
    let text = run.combined_output();
    let results = run.expect_success();

    assert!(text.contains("Redis commands/s"), "{text}");
    assert!(text.contains("50 waiters got their locks"), "{text}");
    assert!(!results.has_measurements(), "50 waiters must not count toward the goals");
}

/// A Redis cluster that the test starts and passes to the load generator as external servers.
struct ExternalCluster(Cluster);

impl ExternalCluster {
    fn start() -> Self {
        Self(dev::start(3, true, None).unwrap())
    }

    fn load(&self, args: &[&str]) -> CommandOutcome {
        let nodes = self.0.nodes.iter().map(Server::url).collect::<Vec<_>>().join(",");
        let fence = self.0.fence.as_ref().unwrap().url();
        load(&[args, &["--nodes", &nodes, "--fencing-url", &fence]].concat())
    }
}

#[test]
fn external_servers_require_confirmation_and_have_a_time_limit() {
    let external = ExternalCluster::start();
    let short = ["--clients", "2", "--window", "300ms", "--rounds", "1"];
    assert!(external.load(&short).expect_usage_error().contains("--yes-load 127.0.0.1"));
    let allowed = [&short[..], &["--yes-load", "127.0.0.1"]].concat();
    assert!(
        external
            .load(&[&allowed[..], &["--at-most", "1s"]].concat())
            .expect_usage_error()
            .contains("--at-most")
    );
    assert!(
        external
            .load(&["--yes-load", "127.0.0.1", "--stop-node", "1s+1s"])
            .expect_usage_error()
            .contains("faults")
    );

    // The windows alone use up the time limit, so any overhead makes the run exceed it.
    let endless = [
        "--targets",
        "unary",
        "--warm-up",
        "0s",
        "--window",
        "200ms",
        "--clients",
        "2",
        "--rounds",
        "50",
        "--at-most",
        "10s",
    ];
    let cut_short =
        external.load(&[&endless[..], &["--yes-load", "127.0.0.1"]].concat()).expect_early_exit(1);
    assert!((1..=50).contains(&cut_short.rows[0].windows), "{cut_short:?}");

    let results = external.load(&allowed).expect_success();
    let targets: Vec<&str> = results.rows.iter().map(|row| row.target.as_str()).collect();
    assert_eq!(targets, ["unary", "tonic", "stream", "direct", "rslock"]);
    for row in &results.rows {
        assert!(row.pairs > 0 && row.redis.is_some(), "{row:?}");
        let cpu = row.cpu_use.unwrap();
        assert!(cpu.redis_cores > Some(0.0), "INFO reports the CPU use of external nodes: {row:?}");
        assert_eq!(cpu.proxy_cores.is_some(), row.setup.proxies > 0, "{row:?}");
        assert_eq!(
            (row.setup.nodes, row.cpu_us_per_pair),
            (3, None),
            "the CPU time of external servers cannot be measured"
        );
    }
}

#[test]
fn overlapping_leases_fail_the_run() {
    let external = ExternalCluster::start();
    let stop = AtomicBool::new(false);
    let run = std::thread::scope(|scope| {
        // Keep deleting the lock keys on all nodes, so that a waiter is granted a lock that is
        // still held.
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                external.0.nodes.iter().for_each(delete_locks);
                std::thread::sleep(Duration::from_millis(100));
            }
        });
        let args = [
            "--targets",
            "unary",
            "--names",
            "one",
            "--hold",
            "6s",
            "--wait",
            "60s",
            "--clients",
            "2",
            "--window",
            "7s",
        ];
        let run = external.load(
            &[&args[..], &["--rounds", "1", "--warm-up", "0s", "--yes-load", "127.0.0.1"]].concat(),
        );
        stop.store(true, Ordering::Relaxed);
        run
    });
    assert_eq!(run.output.status.code(), Some(1), "{}", run.combined_output());
    assert!(
        run.combined_output().contains("SAFETY VIOLATIONS")
            && run.combined_output().contains("TWO HOLDERS"),
        "{}",
        run.combined_output()
    );
    assert!(run.results.unwrap().checks.overlaps > 0);
}

/// Runs `load` with space-separated flags.
fn load_with(flags: &str) -> CommandOutcome {
    load(&flags.split_whitespace().collect::<Vec<_>>())
}

#[test]
fn an_external_cluster_must_be_bootstrapped_and_reports_each_shard() {
    let cluster = RedisCluster::start(None, 3, 0, |_| vec![]).unwrap();
    let on_each = |words: &[&str]| [0, 1, 2].map(|member| cluster.command(member, words).unwrap());
    on_each(&["ACL", "SETUSER", "tester", "on", ">s3cret", "~*", "&*", "+@all"]);
    let url = cluster.url().replace("://", "://tester:s3cret@");
    let flags =
        format!("--cluster {url} --yes-load 127.0.0.1 --clients 16 --window 300ms --rounds 1");

    let refused = load_with(&flags);
    let text = refused.combined_output();
    assert_eq!(refused.output.status.code(), Some(1), "{text}");
    assert!(text.contains("redlockd bootstrap") && !text.contains("s3cret"), "{text}");
    assert_eq!(on_each(&["DBSIZE"]).concat(), ["0", "0", "0"]);

    let bootstrap = Command::new(redlockd()).args(["bootstrap", "--nodes-urls", &url]).output();
    assert!(bootstrap.as_ref().unwrap().status.success(), "{bootstrap:?}");
    let run = load_with(&flags);
    let text = run.combined_output();
    let results = run.expect_success();
    assert!(!format!("{text}{results:?}").contains("s3cret"), "{text}");
    let targets: Vec<&str> = results.rows.iter().map(|row| row.target.as_str()).collect();
    assert_eq!(targets, ["unary", "tonic", "stream", "set-nx"]);
    assert!(results.run.versions.iter().all(|version| version.name != "rslock"));
    assert_eq!((results.shards.len(), results.checks.servers_swept), (3, 3));
    for (shard, member) in results.shards.iter().zip(cluster.members()) {
        assert_eq!((&shard.primary, shard.lock_slots.len()), (&member.address().to_string(), 1));
        assert!(shard.commands > Some(0) && shard.cpu_s > Some(0.0), "{shard:?}");
        assert!(text.contains(&format!("| {} |", shard.primary)), "{text}");
    }

    // The targets share their 16 names. The other fields are the base and the trial acquire's.
    let buckets = cluster.command(0, &["KEYS", "*fence:buckets"]).unwrap();
    let fields: u32 = cluster.command(0, &["HLEN", &buckets[0]]).unwrap()[0].parse().unwrap();
    assert!((2..=18).contains(&fields), "the counter hash has {fields} fields");
}

#[test]
fn a_planned_failover_and_a_slot_move_are_reported_on_their_shard() {
    for (flags, kind, lock_slots) in [
        ("--fail-over 500ms+1s", FaultKind::Failover, &[1, 1, 1][..]),
        ("--reshard 500ms+1s --cluster-replicas 0", FaultKind::Reshard, &[1, 0, 1, 1]),
    ] {
        let results =
            load_with(&format!("--cluster --targets unary --clients 4 {flags}")).expect_success();
        let shards = &results.shards;
        let slot_counts: Vec<usize> = shards.iter().map(|shard| shard.lock_slots.len()).collect();
        assert_eq!(slot_counts, lock_slots, "{shards:?}");
        let faults: Vec<_> = shards.iter().flat_map(|shard| &shard.faults).collect();
        let [fault] = faults[..] else { panic!("{shards:?}") };
        assert!(fault.kind == kind && fault.recovered_s.is_some(), "{fault:?}");
        assert!(fault.what.ends_with(&format!("to {}", shards[0].primary)), "{shards:?}");
    }
}

#[test]
fn a_killed_primary_gives_double_grants_only_to_set_nx() {
    // Many locks are first granted while the replica is disconnected. Their holders keep them for
    // several node timeouts, while other clients keep requesting them.
    let run = |target: &str| {
        load_with(&format!(
            "--cluster --cluster-node-timeout 2s --kill-primary 500ms+12s --replication-lag 2s \
             --targets {target} --rate 100 --names uniform:200 --hold 13s --ttl 60s --warm-up 0s"
        ))
        .expect_success()
    };
    let (set_nx, unary) = std::thread::scope(|scope| {
        let set_nx = scope.spawn(|| run("set-nx"));
        let unary = run("unary");
        (set_nx.join().unwrap(), unary)
    });
    assert!(set_nx.checks.set_nx_double_grants > 0, "{:?}", set_nx.shards);
    assert_eq!(set_nx.faults[0].double_grants, Some(set_nx.checks.set_nx_double_grants));
    assert!(unary.checks.grants > 0 && unary.faults[0].double_grants == Some(0), "{unary:?}");
    for results in [set_nx, unary] {
        let [fault] = &results.shards[0].faults[..] else { panic!("{:?}", results.shards) };
        assert!(fault.kind == FaultKind::KillPrimary && fault.recovered_s.is_some(), "{fault:?}");
    }
}

fn delete_locks(node: &Server) {
    let mut connection = redis::Client::open(node.url()).unwrap().get_connection().unwrap();
    let keys: Vec<String> = redis::cmd("KEYS").arg("lock:*").query(&mut connection).unwrap();
    for key in keys {
        redis::cmd("DEL").arg(key).exec(&mut connection).unwrap();
    }
}
