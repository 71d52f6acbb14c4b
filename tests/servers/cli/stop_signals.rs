//! Tests which processes of a command receive a signal from `redlockd run`, and how often.

use std::fs;
use std::process::Stdio;

use nix::sys::signal::Signal;

use super::run::{run_command, wait_for_line, wait_for_process_exit};
use super::{CONFLICT, DONE, TEMPORARY};
use crate::support::*;

/// A step that logs each signal, and runs until the file `finish` exists.
const STEP: &str = r#"
for name in TERM HUP USR1 USR2 INT QUIT; do trap "echo $name >> log" $name; done
echo > started
until [ -e finish ] || [ ! -e step ]; do sleep 0.02; done
echo finished >> log
"#;

/// A job under `run` in a directory with the script `step`.
struct Job {
    run: Process,
    directory: tempfile::TempDir,
}

impl Job {
    /// Starts `script`, and waits until the file `started` has a line.
    async fn start(proxy: &Proxy, flags: &[&str], script: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("step"), STEP).unwrap();

        let mut command = run_command(&[proxy], flags, &["bash", "-c", script]);
        let run = Process::spawn(command.current_dir(&directory).stderr(Stdio::null()));
        let job = Self { run, directory };
        job.wait_for_line("started").await;
        job
    }

    async fn wait_for_line(&self, name: &str) -> String {
        wait_for_line(&self.directory.path().join(name)).await
    }

    /// Lets the step finish. Returns the exit code of `run`, and the words of the log.
    async fn finish(mut self) -> (i32, String) {
        fs::write(self.directory.path().join("finish"), "").unwrap();
        let code = self.run.wait_for_exit().await.code().unwrap();
        let log = fs::read_to_string(self.directory.path().join("log")).unwrap_or_default();
        (code, log.trim().replace('\n', " "))
    }
}

#[tokio::test]
async fn only_the_signals_of_the_keyboard_reach_the_workers_of_a_server() {
    let deployment = Deployment::nodes(1).patient().start().await;

    for name in ["TERM", "HUP", "USR1", "USR2", "INT", "QUIT"] {
        // Unlike `&`, a process substitution does not make the worker ignore SIGINT and SIGQUIT.
        let server = format!(
            "ulimit -c 0; trap 'echo > received' {name}; exec 3< <(exec bash step); \
             until [ -e finish ]; do sleep 0.02; done; cat <&3"
        );
        let job = Job::start(&deployment.proxy, &[], &server).await;

        job.run.signal(format!("SIG{name}").parse().unwrap());
        job.wait_for_line("received").await;

        let is_keyboard = ["INT", "QUIT"].contains(&name);
        let log = if is_keyboard { format!("{name} finished") } else { "finished".to_owned() };
        assert_eq!(job.finish().await, (DONE, log), "{name}");
    }
}

/// `su` does that if it has seen the broadcast stop its child.
#[tokio::test]
async fn a_step_that_suspends_itself_after_the_sigterm_is_resumed() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let step = "trap 'kill -STOP $$; echo resumed > log; exit' TERM; echo > started; \
                while :; do sleep 0.02; done";
    let job = Job::start(
        &deployment.proxy,
        &[],
        &format!("bash -c \"{}\"; true", step.replace('$', "\\$")),
    )
    .await;

    job.run.signal(Signal::SIGTERM);
    assert_eq!(job.wait_for_line("log").await, "resumed");
    assert_eq!(job.finish().await.0, 128 + 15);
}

#[tokio::test]
async fn the_step_of_a_stopped_script_gets_one_sigterm_and_cleans_up_under_the_lock() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let proxy = &deployment.proxy;
    let nested =
        format!("{PROGRAM} run --server {} inner -- sh -c 'bash step; true'; true", proxy.url());

    for (script, signal, code) in [
        ("bash step; true", Signal::SIGTERM, 128 + 15),
        ("bash step; true", Signal::SIGUSR1, 128 + Signal::SIGUSR1 as i32),
        ("trap 'exit 0' HUP; bash step & wait", Signal::SIGHUP, TEMPORARY),
        (&nested, Signal::SIGTERM, 128 + 15),
    ] {
        // After a stop, the descriptor does not matter, and neither does the grace period.
        let job = Job::start(proxy, &["--close", "--grace", "10ms"], script).await;

        job.run.signal(signal);
        assert_eq!(job.wait_for_line("log").await, "TERM", "{script}");
        // Leave time for a second signal. A nested run would send it after a second.
        let pause = if script == nested { 1_500 } else { 300 };
        tokio::time::sleep(std::time::Duration::from_millis(pause)).await;

        assert_eq!(run(proxy, &["acquire", "orders/42"]).code, CONFLICT, "{script}");
        assert_eq!(job.finish().await, (code, "TERM finished".to_owned()), "{script}");
    }
}

#[tokio::test]
async fn the_step_of_a_script_gets_the_grace_period_of_a_lost_lease() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let flags = ["--ttl", "1m", "--max-hold", "23s", "--grace", "20s"];
    let job = Job::start(&deployment.proxy, &flags, "bash step; true").await;

    assert_eq!(job.wait_for_line("log").await, "TERM");
    // Leave time for the shell's exit, which must not end the grace period.
    tokio::time::sleep(std::time::Duration::from_millis(300)).await;

    assert_eq!(job.finish().await, (TEMPORARY, "TERM finished".to_owned()));
}

#[tokio::test]
async fn the_reader_of_a_terminated_pipeline_never_sees_the_end_of_its_input() {
    let deployment = Deployment::nodes(1).patient().start().await;

    // One reader starts after its writer and one before it. The idle processes separate them, so
    // that signalling one process after the other gives a reader time to commit.
    let idle = "for _ in {1..50}; do sleep 600 & done";
    let store = "read _; echo committed >> log";
    let script = format!(
        "exec 3< <(exec sleep 600); exec 4> >({store}); {{ {idle}; }} 4>&-
         sleep 600 >&4 & exec 4>&-; ({store}) <&3 & echo > started; wait"
    );

    for is_revoked in [false, true] {
        let mut job = Job::start(&deployment.proxy, &[], &script).await;
        if is_revoked {
            assert_eq!(
                run(&deployment.proxy, &["revoke", "--reason=test", "orders/42"]).code,
                DONE
            );
        } else {
            job.run.signal(Signal::SIGTERM);
        }
        job.run.wait_for_exit().await;

        assert_eq!(job.finish().await.1, "", "revoked: {is_revoked}");
    }
}

#[tokio::test]
async fn killing_run_does_not_let_a_reader_in_another_group_see_the_end_of_its_input() {
    if redlockd_cli::platform::is_portable() {
        return;
    }
    let deployment = Deployment::nodes(1).patient().start().await;

    // The idle processes make the listing slower than a signal to the command's group.
    let script = "for _ in {1..50}; do sleep 600 & done
        sleep 600 | setsid sh -c 'echo $$ > started; read _; echo committed >> log'";
    let mut job = Job::start(&deployment.proxy, &[], script).await;
    let reader = job.wait_for_line("started").await;

    job.run.kill();
    wait_for_process_exit(&reader).await;

    assert!(!job.directory.path().join("log").exists());
}
