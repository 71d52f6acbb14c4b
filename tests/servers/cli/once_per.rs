//! Tests `redlockd run --once-per` on machines whose wall clocks the tests set.

use std::process::{Command, Stdio};
use std::time::SystemTime;

use super::run::wait_for_line;
use super::{CONFLICT, DONE, USAGE, assert_failed, objects};
use crate::api::access::permissions::AccessFixture;
use crate::support::clock::FakeWallClock;
use crate::support::*;

/// A job that prints its period.
const PRINT: &str = "echo $REDLOCK_PERIOD";

/// A machine in Berlin with its own wall clock.
struct Machine {
    clock: FakeWallClock,
    server: String,
}

impl Machine {
    fn new(proxy: &Proxy) -> Self {
        Self { clock: FakeWallClock::new(), server: proxy.url() }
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

    /// Builds the command `redlockd run ARGS -- sh -c SCRIPT`.
    fn command(&self, args: &str, script: &str) -> Command {
        let mut command = redlockd();
        command
            .envs(self.clock.environment())
            .env("TZ", "Europe/Berlin")
            .env("REDLOCKD_SERVER", &self.server);
        command
            .arg("run")
            .args(args.split_whitespace())
            .args(["--", "sh", "-c", script])
            .stdin(Stdio::null());
        command
    }

    fn run(&self, args: &str, script: &str) -> CommandOutput {
        self.command(args, script).output().unwrap().into()
    }

    /// Returns the period for which the job ran, or an empty string if it was skipped.
    fn attempt(&self, args: &str) -> String {
        let ran = self.run(&format!("-q -E 0 {args}"), PRINT);
        assert_eq!((ran.code, ran.stderr.as_str()), (DONE, ""));
        ran.stdout.trim().to_owned()
    }

    /// Starts a job that succeeds when its standard input is closed, and waits until it runs.
    async fn start(&self, args: &str) -> Process {
        let file = tempfile::NamedTempFile::new().unwrap();
        let script = format!("echo > {}; cat", file.path().display());
        let job = Process::spawn(self.command(args, &script).stdin(Stdio::piped()));
        wait_for_line(file.path()).await;
        job
    }
}

async fn finish(mut job: Process) {
    drop(job.stdin());
    assert!(job.wait_for_exit().await.success());
}

async fn wait_for_waiter(proxy: &Proxy) {
    until("a waiter", || async {
        run(proxy, &["waits"]).stdout.contains("waiter-1").then_some(())
    })
    .await;
}

#[tokio::test]
async fn the_cron_recipe_retries_a_job_until_it_succeeds_and_runs_it_again_the_next_day() {
    let page =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/recipes.md")).unwrap();
    let (_, recipe) = page.split_once("redlockd run ").unwrap();
    let (recipe, _) = recipe.split_once(" -- ").unwrap();
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let machine = Machine::new(&proxy);

    assert_eq!(machine.at("2026-03-28 02:00:00").run(recipe, "exit 7").code, 7);
    assert_eq!(
        [machine.attempt("report --once-per day"), machine.run(recipe, PRINT).stdout],
        ["2026-03-28", ""]
    );
    let skipped = machine.run("report --once-per day --wait 1h", PRINT);
    assert_failed(
        &skipped,
        CONFLICT,
        &["report is done for 2026-03-28, by ", "succeeded at 2026-03-28T02:"],
    );

    // The next two days have 23 and 25 hours. Each marker lasts one hour longer.
    for (midnight, day, hours) in
        [("2026-03-28 23:00:00", "2026-03-29", 24), ("2026-10-24 22:00:00", "2026-10-25", 26)]
    {
        assert_eq!(machine.at(midnight).run(recipe, PRINT).stdout.trim(), day);
        let left = objects(&run(&proxy, &["get", &format!("report@{day}"), "-o", "json"]))[0]["hold_left_ms"].as_f64().unwrap();
        assert_eq!((left / 3_600_000.0).round(), f64::from(hours));
    }

    // The two ways to run it again by hand.
    assert_eq!(machine.run("report -n", "echo again").stdout, "again\n");
    assert_eq!(run(&proxy, &["unhold", "report@2026-10-25", "--reason", "again"]).code, DONE);
    assert_eq!(machine.attempt("report --once-per day"), "2026-10-25");

    assert_eq!(machine.run("mail --once-per week --also-after-failure", "exit 7").code, 7);
    assert_failed(
        &machine.run("mail --once-per week", PRINT),
        CONFLICT,
        &["2026-W43", "failed with exit code 7"],
    );
}

#[tokio::test]
async fn machines_with_different_clocks_run_each_period_once() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let (fast, slow) = (Machine::new(&proxy), Machine::new(&proxy));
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
async fn a_run_past_midnight_blocks_the_next_day_and_does_not_count_for_it() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let (first, second, args) =
        (Machine::new(&proxy), Machine::new(&proxy), "report --once-per day");
    let job = first.at("2026-12-27 22:00:00").start(args).await;
    first.at("2026-12-28 03:00:00");
    assert_failed(
        &second.at("2026-12-28 03:00:00").run(args, PRINT),
        CONFLICT,
        &["report is held by"],
    );
    finish(job).await;
    assert_eq!(second.at("2026-12-27 22:00:00").attempt(args), "");
    assert_eq!(second.at("2026-12-28 03:00:00").attempt(args), "2026-12-28");
}

#[tokio::test]
async fn a_waiter_runs_only_if_the_period_of_its_grant_is_not_done() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let (first, second) = (Machine::new(&proxy), Machine::new(&proxy));
    for (name, granted_at, code) in
        [("a", "2026-12-27 13:00:00", CONFLICT), ("b", "2026-12-28 13:00:00", DONE)]
    {
        let args = format!("{name} --once-per day");
        let job = first.at("2026-12-27 12:00:00").start(&args).await;
        let (args, script) = (
            format!("{args} -q -w 1h --owner waiter-1"),
            "test $REDLOCK_PERIOD = 2026-12-28 || exit 7",
        );
        let mut waiter =
            Process::spawn(&mut second.at("2026-12-27 12:00:00").command(&args, script));
        wait_for_waiter(&proxy).await;
        second.at(granted_at);
        finish(job).await;
        assert_eq!(waiter.wait_for_exit().await.code(), Some(code));
    }
}

#[tokio::test]
async fn a_crash_leaves_the_period_due() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let machine = Machine::new(&proxy);
    machine.at("2026-12-27 12:00:00").start("report --once-per day --ttl 3s").await.kill();
    // A crash during the check leaves a plain lease on the marker's name.
    assert_eq!(run(&proxy, &["acquire", "report@2026-12-27", "--ttl", "4s"]).code, DONE);
    assert_eq!(machine.attempt("report --once-per day --wait 1m"), "2026-12-27");
}

#[tokio::test]
async fn a_waiting_subtree_request_does_not_block_the_marker() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let (machine, args) = (Machine::new(&proxy), "//jobs/report --once-per day");
    let job = machine.at("2026-12-27 12:00:00").start(args).await;
    let mut subtree =
        Process::spawn(&mut machine.command("//jobs --subtree --owner waiter-1", "true"));
    wait_for_waiter(&proxy).await;
    finish(job).await;
    assert!(subtree.wait_for_exit().await.success());
    assert_eq!(machine.attempt(args), "");
}

#[tokio::test]
async fn the_command_does_not_start_if_its_marker_could_not_be_stored() {
    let (cluster, access) = (Cluster::start(1), AccessFixture::new());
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
