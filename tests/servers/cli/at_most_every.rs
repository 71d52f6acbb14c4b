//! Tests `redlockd run --at-most-every`: a job that cron starts on many machines runs once per
//! period.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use super::run::{run_command, run_job};
use super::{CONFLICT, DONE, UNAVAILABLE, USAGE, assert_failed, assert_succeeded};
use crate::support::*;

/// Start delay of each simulated machine in milliseconds, which models clock skew.
const CLOCK_SKEWS_MS: [u64; 5] = [0, 250, 500, 750, 1_000];

/// Returns the cron command from `docs/scheduled-jobs.md`, with this period and job substituted.
fn cron_command(period: Duration, job: &str) -> String {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/scheduled-jobs.md");
    let page = std::fs::read_to_string(path).unwrap();
    let line = page
        .lines()
        .find(|line| line.contains("* * * *") && line.contains("--at-most-every"))
        .unwrap();

    let (_, command) = line.split_once("*  ").unwrap();
    let job = format!("sh -c '{job}'");
    command
        .replace("/usr/bin/redlockd run --server proxy-1:50051,proxy-2:50051", "redlockd run")
        .replace("4m", &format!("{}ms", period.as_millis()))
        .replace("/usr/local/bin/report", &job)
}

/// Starts the job on every simulated machine and returns the time until all have exited.
///
/// Returns `None` if a machine was so slow that `run` gave up.
async fn run_on_all_machines(proxy: &Proxy, period: Duration, job: &str) -> Option<Duration> {
    let started = Instant::now();
    let command = cron_command(period, job);
    let machines = CLOCK_SKEWS_MS.map(|skew_ms| {
        let mut cron = Command::new("sh");
        let program = Path::new(PROGRAM).parent().unwrap().to_owned();
        let path = format!("{}:{}", program.display(), std::env::var("PATH").unwrap());
        cron.args(["-c", &command]).env("PATH", path).env("REDLOCKD_SERVER", proxy.url());

        async move {
            tokio::time::sleep(Duration::from_millis(skew_ms)).await;
            let output: CommandOutput =
                tokio::task::spawn_blocking(move || cron.output().unwrap()).await.unwrap().into();
            if output.stderr.contains("no proxy granted the lock within") {
                return false;
            }

            assert_succeeded(&output);
            assert_eq!(output.stdout, "", "there is nothing to mail");
            true
        }
    });

    let were_in_time = futures::future::join_all(machines).await;
    (!were_in_time.contains(&false)).then(|| started.elapsed())
}

fn count_lines(file: &Path) -> usize {
    std::fs::read_to_string(file).unwrap_or_default().lines().count()
}

async fn is_free(proxy: &Proxy) -> Option<()> {
    run(proxy, &["get", "report"]).stdout.starts_with("free").then_some(())
}

#[tokio::test]
async fn cron_job_runs_once_per_period_on_five_skewed_machines() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("done");
    let job = format!("echo done >> {}", file.display());

    let mut period = Duration::from_secs(3);
    let mut firings = 0;
    while firings < 2 {
        let before = count_lines(&file);
        let took = run_on_all_machines(&deployment.proxy, period, &job).await;
        if took.is_some_and(|took| took < period) {
            assert_eq!(count_lines(&file) - before, 1, "in {took:?}");
            firings += 1;
        } else {
            // This machine is too slow for the period, so retry with a longer one.
            period *= 2;
        }
        until("the period to be over", || is_free(&deployment.proxy)).await;
    }
}

#[tokio::test]
async fn retries_end_before_they_could_repeat_a_firing() {
    let Deployment { mut cluster, proxy } = Deployment::nodes(1).patient().start().await;
    cluster.nodes[0].kill();
    let delayed = run_job(&proxy, &["-q", "-E", "0", "--at-most-every", "2s"], &["echo", "ran"]);
    assert_failed(&delayed, UNAVAILABLE, &["within 1s", "could repeat"]);
}

#[tokio::test]
async fn failed_job_frees_the_lock_unless_also_after_failure_is_set() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let period = ["--at-most-every", "4m"];

    assert_eq!(run_job(proxy, &period, &["false"]).code, 1);
    assert_eq!(run_job(proxy, &period, &["sh", "-c", "exit 7"]).code, 7, "it was free");

    let also_after_failure = [&period[..], &["--also-after-failure"]].concat();
    assert_eq!(run_job(proxy, &also_after_failure, &["sh", "-c", "exit 7"]).code, 7);
    assert_failed(&run_job(proxy, &period, &["true"]), CONFLICT, &["orders/42 is held by"]);

    // The lease is released, but its minimum hold still blocks the lock until it is revoked.
    let revoked = run(proxy, &["revoke", "orders/42", "--now", "--reason", "again"]);
    assert_eq!(revoked.code, DONE, "{}", revoked.stderr);
    assert_eq!(run_job(proxy, &period, &["true"]).code, DONE);

    assert_failed(
        &run_job(proxy, &["--at-most-every", "36d"], &["true"]),
        USAGE,
        &["--at-most-every", "limits.max_hold", "35d"],
    );
}

/// The flags of a job that uses up its period whenever its command starts.
const AT_MOST_ONCE: [&str; 3] = ["--at-most-every", "22h", "--also-after-failure"];

#[tokio::test]
async fn only_a_command_that_has_started_uses_up_its_period() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let attempt = |command: &[&str]| run_job(&deployment.proxy, &AT_MOST_ONCE, command);

    assert_failed(&attempt(&["no-such-program-anywhere"]), 127, &["cannot execute no-such-"]);
    assert_eq!(attempt(&["sh", "-c", "exit 127"]).code, 127);
    assert_eq!(attempt(&["true"]).code, CONFLICT);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs util-linux")]
async fn a_machine_at_its_process_limit_leaves_the_period_to_the_others() {
    if !nix::unistd::getuid().is_root() {
        return println!("skipped: only root can switch to a user without processes");
    }
    if !toolchains::has_program("prlimit") || redlockd_cli::platform::is_portable() {
        return;
    }
    let deployment = Deployment::nodes(1).patient().start().await;
    let run = run_command(&[&deployment.proxy], &AT_MOST_ONCE, &["echo", "ran"]);
    let unused_user = 1_000_000 + std::process::id();

    // The limits stop the watchdog, the keeper and the command in turn.
    for limit in 1..=3 {
        // That user may have no access to the program's directory.
        let mut limited = Command::new("prlimit");
        limited.args([&format!("--nproc={limit}"), "/proc/self/fd/0"]).args(run.get_args());
        limited.stdin(std::fs::File::open(PROGRAM).unwrap()).uid(unused_user).current_dir("/");

        let output = CommandOutput::from(limited.output().unwrap());
        assert_eq!(output.stdout, "");
        assert_contains(&output.stderr, &["Resource temporarily unavailable"]);
        assert!(!output.stderr.contains("panicked"), "{}", output.stderr);
    }

    assert_eq!(run_job(&deployment.proxy, &AT_MOST_ONCE, &["echo", "ran"]).stdout, "ran\n");
}

#[tokio::test]
async fn a_signal_that_reopens_the_period_is_reported() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let proxy = &deployment.proxy;
    let script = "trap 'exit 0' TERM; kill $REDLOCK_RUN; while :; do sleep 0.05; done";
    let job = ["sh", "-c", script];

    let without_period = run_job(proxy, &[], &job);
    assert_eq!(without_period.code, DONE, "{}", without_period.stderr);
    assert!(!without_period.stderr.contains("interrupted"));

    let reopened = run_job(proxy, &["-q", "--at-most-every", "4m"], &job);
    assert_eq!(reopened.code, DONE);
    assert_contains(&reopened.stderr, &["can run again", "SIGTERM interrupted"]);

    let counted = run_job(proxy, &["--at-most-every", "4m", "--also-after-failure"], &job);
    assert_eq!(counted.code, DONE, "{}", counted.stderr);
    assert!(!counted.stderr.contains("interrupted"));
    assert_eq!(run_job(proxy, &["--at-most-every", "4m"], &["true"]).code, CONFLICT);
}
