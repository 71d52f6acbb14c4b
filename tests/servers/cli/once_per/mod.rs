//! Tests `redlockd run --once-per` on machines whose wall clocks the tests set.

mod failures;
mod job;
mod versions;

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::SystemTime;

use redlockd::proto::{AcquireRequest, LockMode};

use super::run::wait_for_line;
use super::{CONFLICT, DONE, TEMPORARY, USAGE, assert_failed, assert_succeeded, objects};
use crate::api::access::permissions::AccessFixture;
use crate::support::clock::FakeWallClock;
use crate::support::*;

/// A job that prints its period.
const PRINT: &str = "echo $REDLOCK_PERIOD";

/// A machine in Berlin with its own wall clock.
struct Machine {
    clock: FakeWallClock,
    server: String,
    program: PathBuf,
}

impl Machine {
    fn new(proxy: &Proxy) -> Self {
        Self { clock: FakeWallClock::new(), server: proxy.url(), program: PROGRAM.into() }
    }

    /// Sets the clock to a UTC time, from which it keeps running.
    fn at(&self, time: &str) -> &Self {
        let micros = |time: SystemTime| {
            i64::try_from(time.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_micros()).unwrap()
        };
        self.clock.set_offset(
            micros(humantime::parse_rfc3339_weak(time).unwrap()) - micros(SystemTime::now()),
        );
        self
    }

    /// Builds the command `redlockd ARGS`.
    fn redlockd(&self, args: &str) -> Command {
        // A background test run ignores some signals. Reset them, or the command would inherit that.
        let mut command = Command::new("env");
        command
            .env_clear()
            .envs(self.clock.environment())
            .env("PATH", std::env::var_os("PATH").unwrap())
            .env("TZ", "Europe/Berlin")
            .env("REDLOCKD_SERVER", &self.server);
        command.arg("--default-signal").arg(&self.program);
        command.args(args.split_whitespace()).stdin(Stdio::null());
        command
    }

    /// Builds the command `redlockd run ARGS -- sh -c SCRIPT`.
    fn command(&self, args: &str, script: &str) -> Command {
        let mut command = self.redlockd(&format!("run {args}"));
        command.args(["--", "sh", "-c", script]);
        command
    }

    /// Runs `redlockd job ARGS`.
    fn job(&self, args: &str) -> CommandOutput {
        self.redlockd(&format!("job {args}")).output().unwrap().into()
    }

    fn run(&self, args: &str, script: &str) -> CommandOutput {
        self.command(args, script).output().unwrap().into()
    }

    /// Returns the period for which the job ran, or an empty string if it was skipped.
    fn attempt(&self, args: &str) -> String {
        let output = self.run(&format!("-q -E 0 {args}"), PRINT);
        assert_succeeded(&output);
        output.stdout.trim().to_owned()
    }

    /// Starts a job that succeeds when its standard input is closed, and waits until it runs.
    async fn start(&self, args: &str) -> Process {
        let file = tempfile::NamedTempFile::new().unwrap();
        let script = format!("echo > {}; cat", file.path().display());
        // The lease must outlast a pause of a busy machine.
        let args =
            if args.contains("--ttl") { args.to_owned() } else { format!("{args} --ttl 4m") };
        let job = Process::spawn(self.command(&args, &script).stdin(Stdio::piped()));
        wait_for_line(file.path()).await;
        job
    }
}

async fn finish(mut job: Process) {
    drop(job.stdin());
    assert!(job.wait_for_exit().await.success());
}

/// Returns the remaining time of a hold, in whole hours.
fn hours_left(lock: &CommandOutput) -> u64 {
    (objects(lock)[0]["hold_left_ms"].as_u64().unwrap() + 1_800_000) / 3_600_000
}

/// Returns the arguments of the first crontab entry in the manual that runs `subcommand`, without
/// the proxy addresses and the job's command.
fn recipe(subcommand: &str) -> String {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/scheduled-jobs.md");
    let page = std::fs::read_to_string(path).unwrap();
    let start =
        format!("* *  /usr/bin/redlockd {subcommand} --server proxy-1:50051,proxy-2:50051 ");
    let (_, entry) = page.lines().find_map(|line| line.split_once(&start)).unwrap();
    entry.split(" -- ").next().unwrap().to_owned()
}

async fn wait_for_waiter(proxy: &Proxy) {
    until("a waiter", || async {
        run(proxy, &["waits"]).stdout.contains("waiter-1").then_some(())
    })
    .await;
}

#[tokio::test]
async fn the_cron_recipe_retries_a_job_until_it_succeeds_and_runs_it_again_the_next_day() {
    let recipe = &recipe("run");
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let machine = Machine::new(proxy);

    assert_eq!(machine.at("2026-03-28 02:00:00").run(recipe, "exit 7").code, 7);
    assert_eq!(machine.attempt("report --once-per day"), "2026-03-28");
    assert_eq!(machine.run(recipe, PRINT).stdout, "");

    let skipped = machine.run("report --once-per day --wait 1h", PRINT);
    assert_failed(
        &skipped,
        CONFLICT,
        &["report is done for 2026-03-28, by ", "succeeded at 2026-03-28T02:"],
    );

    // A marker lasts until one hour after the next day. 29 March has 23 hours, and 25 October 25.
    let marker = |day: &str| run(proxy, &["get", &format!("report@{day}"), "-o", "json"]);
    assert_eq!(hours_left(&marker("2026-03-28")), 21 + 23 + 1);
    assert_eq!(machine.at("2026-10-24 01:00:00").run(recipe, PRINT).stdout, "2026-10-24\n");
    assert_eq!(hours_left(&marker("2026-10-24")), 21 + 25 + 1);

    let mistyped = run(proxy, &["unhold", "report@2026-24-10"]);
    assert_eq!(mistyped.code, CONFLICT);
    assert_contains(&mistyped.stdout, &["has no hold", "report@2026-03-28, report@2026-10-24"]);
    assert_eq!(run(proxy, &["unhold", "report@2026-10-24", "--reason", "again"]).code, DONE);
    assert_eq!(machine.attempt("report --once-per Daily"), "2026-10-24");

    assert_eq!(machine.run("mail --once-per week --also-after-failure", "exit 7").code, 7);
    assert_failed(
        &machine.run("mail --once-per week", PRINT),
        CONFLICT,
        &["2026-W43", "failed with exit code 7"],
    );
}

#[tokio::test]
async fn the_cron_recipe_starts_at_the_same_instant_in_every_time_zone() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let machine = Machine::new(&deployment.proxy);

    for (zone, day) in [("UTC", 14), ("America/New_York", 15), ("Asia/Tokyo", 16)] {
        let outputs = [(day - 1, "23:00"), (day, "01:50"), (day, "02:00")].map(|(day, time)| {
            let machine = machine.at(&format!("2027-01-{day} {time}:00"));
            let output = machine.command(&recipe("run"), PRINT).env("TZ", zone).output().unwrap();
            let output = CommandOutput::from(output);
            assert_eq!(output.code, DONE, "{}", output.stderr);
            output.stdout + &output.stderr
        });
        assert_eq!(outputs, ["", "", &format!("2027-01-{day}\n")], "{zone}");
    }

    let early = machine.run("mail --once-per day --not-before 9:30", PRINT);
    assert_failed(&early, CONFLICT, &["mail does not run for 2027-01-16 before 09:30"]);
}

#[tokio::test]
async fn force_reruns_the_current_or_the_previous_period_and_marks_a_success() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let machine = Machine::new(proxy);

    for (name, unit, previous, current) in [
        ("a", "day", "2026-12-26", "2026-12-27"),
        ("b", "minute", "2026-12-27T11:59Z", "2026-12-27T12:00Z"),
    ] {
        let args = format!("{name} --once-per {unit}");
        let at_noon = || machine.at("2026-12-27 12:00:00");
        let marker = || run(proxy, &["get", &format!("{name}@{current}")]).stdout;

        assert_eq!(at_noon().attempt(&format!("{args} --force={previous}")), previous);
        assert_eq!(at_noon().run(&format!("{args} --force"), "exit 7").code, 7);
        assert_contains(&marker(), &["free"]);

        assert_eq!(at_noon().run(&format!("{args} --also-after-failure"), "exit 7").code, 7);
        assert_eq!(at_noon().attempt(&format!("{args} --force --owner ann")), current);
        assert_eq!(
            at_noon().run(&format!("{args} --force --also-after-failure"), "exit 7").code,
            7
        );
        assert_contains(&marker(), &["by ann", "succeeded at"]);

        assert_eq!(at_noon().attempt(&args), "");
        assert_eq!(machine.at("2026-12-27 11:59:00").attempt(&args), "");
    }

    assert_eq!(machine.at("2026-12-26 12:00:00").attempt("a --once-per day"), "");

    let stale = machine.run("a --once-per day --force=2026-12-24", PRINT);
    assert_failed(&stale, USAGE, &["2026-12-24 is neither", "2026-12-25", "2026-12-26"]);
    let spaced = machine.run("--once-per day --force 2026-12-25 a", PRINT);
    assert_failed(&spaced, USAGE, &["--force=2026-12-25"]);

    // It ignores `--not-before`, and waits for a running job.
    let job = machine.start("c --once-per day").await;
    let args = "c --once-per day --not-before 23:00 --force --owner waiter-1";
    let mut forced = Process::spawn(&mut machine.command(args, "exit 7"));
    wait_for_waiter(proxy).await;
    finish(job).await;
    assert_eq!(forced.wait_for_exit().await.code(), Some(7));
}

#[tokio::test]
async fn a_forced_run_reports_a_paused_job_instead_of_waiting() {
    let deployment = Deployment::nodes(1).patient().start().await;
    assert_eq!(
        run(&deployment.proxy, &["hold", "report", "--for", "2h", "--reason", "audit"]).code,
        DONE
    );

    let forced = Machine::new(&deployment.proxy).run("report --once-per day --force", PRINT);
    assert_failed(&forced, CONFLICT, &["report is paused", "audit", "redlockd unhold"]);
}

#[tokio::test]
async fn an_attempt_in_the_last_hour_waits_for_its_start_time() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let machine = Machine::new(&deployment.proxy);
    let args = "report --once-per day --time-zone UTC --not-before 23:55";

    assert_eq!(machine.at("2026-12-27 22:50:00").attempt(args), "");
    assert_eq!(machine.at("2026-12-27 23:50:00").attempt(&format!("-n {args}")), "");

    let started = std::time::Instant::now();
    assert_eq!(machine.at("2026-12-27 23:54:57").attempt(args), "2026-12-27");
    assert!(started.elapsed().as_secs() >= 2, "the command started early");
}

#[tokio::test]
async fn machines_with_different_clocks_run_each_period_once() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let fast = Machine::new(&deployment.proxy);
    let slow = Machine::new(&deployment.proxy);

    for (unit, before, after, periods) in [
        ("month", "2027-02-28 22:59:10", "2027-02-28 23:00:00", ["2027-02", "2027-03"]),
        // Both hours are 02:00 to 03:00 in Berlin.
        (
            "hour",
            "2026-10-25 00:59:10",
            "2026-10-25 01:00:00",
            ["2026-10-25T00:00Z", "2026-10-25T01:00Z"],
        ),
        (
            "minute",
            "2026-12-27 11:59:10",
            "2026-12-27 12:00:00",
            ["2026-12-27T11:59Z", "2026-12-27T12:00Z"],
        ),
    ] {
        let args = format!("report --once-per {unit}");
        let attempts = [(&fast, before), (&fast, after), (&slow, before), (&slow, after)];
        assert_eq!(
            attempts.map(|(machine, time)| machine.at(time).attempt(&args)),
            [periods[0], periods[1], "", ""]
        );
    }

    assert_eq!(
        fast.at("2026-12-27 12:00:00")
            .attempt("report --once-per day --time-zone Pacific/Auckland"),
        "2026-12-28"
    );
}

#[tokio::test]
async fn an_hourly_job_runs_once_an_hour_on_machines_whose_hours_start_at_different_times() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let machine = Machine::new(&deployment.proxy);
    let args = |zone: &str| format!("sync --once-per hour --time-zone {zone}");
    let at = |time: &str| machine.at(&format!("2026-12-27 {time}:00"));

    let job = at("10:10").start(&args("Asia/Kolkata")).await;
    assert_eq!(machine.attempt(&args("UTC")), "", "that run is not from an earlier period");

    // A waiter finds the marker only under the lock.
    let waiter = format!("{} -q -w 1m --owner waiter-1", args("UTC"));
    let mut waiter = Process::spawn(&mut machine.command(&waiter, "true"));
    wait_for_waiter(&deployment.proxy).await;
    finish(job).await;
    assert_eq!(waiter.wait_for_exit().await.code(), Some(CONFLICT));

    for (time, zone, period) in [
        ("10:20", "Asia/Kathmandu", ""),
        ("10:50", "UTC", ""),
        ("11:00", "UTC", "2026-12-27T11:00Z"),
        ("11:20", "Asia/Kathmandu", ""),
        ("11:30", "Asia/Kolkata", ""),
        ("12:00", "UTC", "2026-12-27T12:00Z"),
    ] {
        assert_eq!(at(time).attempt(&args(zone)), period, "{time} in {zone}");
    }
    assert_eq!(at("12:40").job(&args("Asia/Kolkata")).code, DONE);
}

#[tokio::test]
async fn a_run_past_midnight_is_reported_on_the_next_day_and_does_not_count_for_it() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let first = Machine::new(&deployment.proxy);
    let second = Machine::new(&deployment.proxy);
    let args = "report --once-per day";

    let job = first.at("2026-12-27 22:00:00").start(args).await;
    first.at("2026-12-28 03:00:00");

    assert_eq!(second.at("2026-12-27 22:10:00").attempt(args), "");
    assert_failed(
        &second.at("2026-12-28 03:00:00").run(&recipe("run"), PRINT),
        TEMPORARY,
        &["report cannot run for 2026-12-28", "since an earlier period", "--max-hold"],
    );

    let other_job = second.run("-q -E 0 --once-per day --and report mail", PRINT);
    assert_failed(&other_job, TEMPORARY, &["mail cannot run", "report is held by"]);
    assert_contains(&second.job(args).stdout, &["running for", "run for the period 2026-12-27"]);

    finish(job).await;
    assert_eq!(second.at("2026-12-27 22:00:00").attempt(args), "");
    assert_eq!(second.at("2026-12-28 03:00:00").attempt(args), "2026-12-28");
}

#[tokio::test]
async fn a_waiter_neither_counts_as_a_hung_run_nor_hides_one() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let proxy = &deployment.proxy;
    let mut client = proxy.client().await;
    let machine = Machine::new(proxy);
    machine.at("2026-12-28 03:00:00");

    let lease = |name: &str, owner: &str, day: &str| AcquireRequest {
        owner: owner.to_owned(),
        reason: format!("run for the period {day}"),
        ttl: seconds(240),
        wait: seconds(200),
        ..request_for(name)
    };
    let mut waiters = tokio::task::JoinSet::new();
    for (tree, day) in [("//current", "2026-12-28"), ("//hung", "2026-12-27")] {
        let mode = LockMode::All.into();
        granted(&mut client, AcquireRequest { subtree: true, mode, ..lease(tree, "ann", day) })
            .await;

        let name = format!("{tree}/job");
        let (mut client, request) = (client.clone(), lease(&name, "bob", "2026-12-27"));
        waiters.spawn(async move { client.acquire(request).await });
        until("the reservation to have its reason", async || {
            let state = run(proxy, &["get", &name, "-o", "json"]).stdout;
            (state.contains(r#""waiting":true"#) && state.contains("2026-12-27")).then_some(())
        })
        .await;
    }

    let refused = machine.run("//current/job --once-per day", PRINT);
    assert_eq!(refused.code, CONFLICT, "{}", refused.stderr);
    let hung = machine.run("//hung/job --once-per day", PRINT);
    assert_failed(&hung, TEMPORARY, &["//hung is held by ann"]);
}

#[tokio::test]
async fn a_waiter_belongs_to_the_period_in_which_it_started() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let first = Machine::new(proxy);
    let second = Machine::new(proxy);

    // The day ends at 23:00 UTC. Only a holder with `--once-per` marks it.
    for (name, holder_args, granted_at, code) in [
        ("a", "--once-per day", "2026-12-27 23:00:05", CONFLICT),
        ("b", "", "2026-12-27 23:00:05", DONE),
        ("c", "", "2026-12-28 00:00:05", TEMPORARY),
    ] {
        let job = first.at("2026-12-27 22:50:00").start(&format!("{name} {holder_args}")).await;
        let args = format!("{name} --once-per day");
        let mut waiter = Process::spawn(&mut second.at("2026-12-27 22:50:00").command(
            &format!("{args} -q -w 3h --owner waiter-1"),
            "test $REDLOCK_PERIOD = 2026-12-27 || exit 7",
        ));
        wait_for_waiter(proxy).await;

        second.at(granted_at);
        finish(job).await;
        assert_eq!(waiter.wait_for_exit().await.code(), Some(code), "{name}");
        assert_eq!(second.attempt(&args), "2026-12-28");

        // The next case must not take a cached entry of this waiter for its own.
        until("the waiter to leave", || async {
            (!run(proxy, &["waits"]).stdout.contains("waiter-1")).then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn a_crash_leaves_the_period_due() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let machine = Machine::new(&deployment.proxy);

    machine.at("2026-12-27 12:00:00").start("report --once-per day --ttl 3s").await.kill();
    // A crash during the check leaves a plain lease on the marker's name.
    assert_eq!(run(&deployment.proxy, &["acquire", "report@2026-12-27", "--ttl", "4s"]).code, DONE);

    assert_eq!(machine.attempt("report --once-per day --wait 1m"), "2026-12-27");
}

#[tokio::test]
async fn a_waiting_subtree_request_does_not_block_the_marker() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let machine = Machine::new(&deployment.proxy);
    let args = "//jobs/report --once-per day";

    let job = machine.at("2026-12-27 12:00:00").start(args).await;
    let mut subtree =
        Process::spawn(&mut machine.command("//jobs --subtree --owner waiter-1", "true"));
    wait_for_waiter(&deployment.proxy).await;

    finish(job).await;
    assert!(subtree.wait_for_exit().await.success());
    assert_eq!(machine.attempt(args), "");
}

#[tokio::test]
async fn the_command_does_not_start_if_its_marker_could_not_be_stored() {
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let access = AccessFixture::new();
    let jobs = "lock = [\"report\", \"report@*\"]\nmax_ttl = \"1m\"";
    access.write(&[
        ("public", "lock = [\"report\"]"),
        ("oncall", jobs),
        ("worker", &format!("{jobs}\nmax_hold = \"26h\"")),
    ]);
    let proxy = access.proxy(&cluster, &[]).await;

    let job = |caller, args: &str| {
        let args: Vec<&str> =
            ["run"].into_iter().chain(args.split(' ')).chain(["--", "echo", "ran"]).collect();
        access.run_as(&proxy, caller, &args)
    };

    assert_failed(
        &job("public", "report --once-per day"),
        77,
        &["marker lock report@20", "`lock` permission on \"report@*\""],
    );
    assert_failed(
        &job("oncall", "report --once-per day"),
        USAGE,
        &["marker lock report@20", "`max_hold` of this identity"],
    );

    assert_eq!(job("worker", "report --once-per day").stdout, "ran\n");
    let forced = job("worker", "report --once-per day --force");
    assert_eq!(forced.code, DONE, "{}", forced.stderr);
    assert_eq!(forced.stdout, "ran\n");
    assert_contains(&forced.stderr, &["keeps its earlier result", "`force`"]);

    assert_failed(
        &job("worker", &format!("{} --once-per day", "a".repeat(502))),
        USAGE,
        &["502 bytes", "at most 501"],
    );

    for (flags, fragment) in [
        ("--once-per day --time-zone Berlin", "Europe/Berlin"),
        ("--time-zone UTC", "--once-per"),
        ("--time-zone UTC --at-most-every 1m", "--time-zone"),
        ("--also-after-failure", "--once-per"),
        ("--force", "--once-per"),
        ("--not-before 03:00", "--once-per"),
        ("--once-per day --not-before 3am", "such as 03:00"),
        ("--once-per hour --not-before 03:00", "day, week or month"),
        ("--once-per day --at-most-every 1m", "cannot be used"),
        ("--once-per day --slots 2", "cannot be used"),
    ] {
        assert_failed(&job("worker", &format!("report {flags}")), USAGE, &[fragment]);
    }

    let mistyped = Machine::new(&proxy)
        .command("report --once-per day", PRINT)
        .env("TZ", "Europe/Berln")
        .output()
        .unwrap();
    assert_failed(&mistyped.into(), USAGE, &["local time zone", "--time-zone"]);
}
