//! Tests `run --once-per` with outages, rate limits, signals and nodes that refuse markers.

use std::io::Read;

use nix::sys::signal::Signal;
use redlockd::proto::AcquireRequest;
use redlockd::proto::get_response::State;

use super::*;
use crate::cli::UNAVAILABLE;
use crate::support::fault_gate::FaultGate;

const NOON: &str = "2026-12-27 12:00:00";

fn read_to_end(job: &mut Process) -> String {
    let mut text = String::new();
    job.stdout().read_to_string(&mut text).unwrap();
    text
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_job_runs_once_after_an_outage_at_its_firing() {
    let cluster = Deployment::nodes(1).named_nodes().patient().bootstrap().await;
    let gate = FaultGate::in_front_of(cluster.nodes[0].port).await;
    let proxy = cluster.proxy().urls(&[gate.url()]).start().await;
    let machine = Machine::new(&proxy);

    gate.refuse();
    let mut jobs = [(); 3].map(|()| {
        let mut command = machine.at(NOON).command(&recipe("run"), PRINT);
        Process::spawn(command.stdout(Stdio::piped()))
    });
    until("several refused acquires", || async {
        let label = r#"rpc="Acquire",outcome="unavailable""#;
        (proxy.metric_sum("redlock_requests_total", label).await >= 3.0).then_some(())
    })
    .await;

    gate.open();
    for job in &mut jobs {
        assert!(job.wait_for_exit().await.success());
    }
    assert_eq!(jobs.each_mut().map(read_to_end).concat(), "2026-12-27\n");
}

#[tokio::test]
async fn a_lock_that_is_lost_before_the_command_starts_is_acquired_again() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let proxy = &deployment.proxy;
    let machine = Machine::new(proxy);
    let mut client = proxy.client().await;

    // A lease on the marker's name keeps the job between its grant and its command for one TTL.
    let request =
        AcquireRequest { ttl: seconds(240), wait: seconds(60), ..request_for("report@2026-12-27") };
    let blocker = granted(&mut client, request).await;

    let args = "report --once-per day --ttl 6s --owner waiter-1";
    let mut job = Process::spawn(machine.at(NOON).command(args, PRINT).stdout(Stdio::piped()));
    wait_for_waiter(proxy).await;

    assert_eq!(run(proxy, &["revoke", "report", "--now", "--reason", "test"]).code, DONE);
    until("a second grant", || {
        assert_eq!(job.exit_status(), None, "the job gave up its period");
        async {
            matches!(get(&mut client.clone(), "report").await.state, Some(State::Held(_)))
                .then_some(())
        }
    })
    .await;

    release(&mut client, &blocker.lock_id).await;
    assert!(job.wait_for_exit().await.success());
    assert_eq!(read_to_end(&mut job), "2026-12-27\n");
    assert_eq!(machine.attempt(args), "");
}

#[tokio::test]
async fn jobs_that_exceed_a_rate_limit_together_all_run_once() {
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let access = AccessFixture::new();
    access.write(&[("worker", "lock = [\"*\"]\nrate = 10")]);
    let proxy = access.proxy(&cluster, &[]).await;
    let machine = Machine::new(&proxy);
    let token = access.token("worker");

    let mut jobs = ["a", "b", "c", "a", "b"].map(|name| {
        let args = format!("-q -E 0 --once-per day --token-file {} {name}", token.display());
        let mut command = machine.at(NOON).command(&args, "echo $REDLOCK_NAME");
        Process::spawn(command.stdout(Stdio::piped()))
    });

    for job in &mut jobs {
        assert!(job.wait_for_exit().await.success());
    }
    let mut runs = jobs.each_mut().map(read_to_end);
    runs.sort();
    assert_eq!(runs.concat(), "a\nb\nc\n");
}

#[tokio::test]
async fn a_termination_signal_leaves_the_period_due_whatever_the_exit_code() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let machine = Machine::new(&deployment.proxy);

    for (signal, flags, code, is_due) in [
        (Signal::SIGTERM, "", 0, true),
        (Signal::SIGINT, "", 0, true),
        (Signal::SIGHUP, "--also-after-failure", 7, true),
        (Signal::SIGUSR1, "", 0, false),
    ] {
        let [started, log] = [(); 2].map(|()| tempfile::NamedTempFile::new().unwrap());
        let args = format!("{signal} --once-per day {flags}");
        let script = format!(
            "trap 'exit {code}' TERM INT HUP USR1; echo > {}; while :; do sleep 0.05; done",
            started.path().display()
        );

        let mut command = machine.at(NOON).command(&args, &script);
        let mut job = Process::spawn(command.stderr(log.reopen().unwrap()));
        wait_for_line(started.path()).await;

        job.signal(signal);
        assert_eq!(job.wait_for_exit().await.code(), Some(code));

        let log = std::fs::read_to_string(log.path()).unwrap();
        assert_eq!(log.contains("2026-12-27 is not marked as done"), is_due, "{log}");
        assert_eq!(machine.attempt(&args).is_empty(), !is_due, "{signal}");
    }
}

#[tokio::test]
async fn a_termination_signal_ends_the_attempts_to_store_a_marker() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let machine = Machine::new(&deployment.proxy);
    let log = tempfile::NamedTempFile::new().unwrap();

    // The job blocks its own marker.
    let script = format!("{} acquire report@$REDLOCK_PERIOD --ttl 4m", machine.program.display());
    let args = "report --once-per day --ttl 4m --owner waiter-1";
    let mut command = machine.at(NOON).command(args, &script);
    let mut job = Process::spawn(command.stdout(Stdio::null()).stderr(log.reopen().unwrap()));
    wait_for_waiter(&deployment.proxy).await;

    job.signal(Signal::SIGTERM);
    assert!(job.wait_for_exit().await.success());
    assert_contains(
        &std::fs::read_to_string(log.path()).unwrap(),
        &["may run again", "interrupted by a signal", "redlockd hold report@2026-12-27"],
    );

    // The job's lock was released. The next attempt does not take that lease for a marker.
    let blocked = machine.run("-q -E 0 report --once-per day --ttl 2s -w 30s", PRINT);
    assert_failed(&blocked, TEMPORARY, &["marker lock report@2026-12-27", "holds the lock"]);
}

#[tokio::test]
async fn the_command_does_not_start_if_the_nodes_refuse_holds() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    cluster.nodes[0].cli(&["ACL", "SETUSER", "default", "-@sortedset"]);

    let refused = Machine::new(&proxy).at(NOON).run(&recipe("run"), PRINT);
    assert_failed(&refused, UNAVAILABLE, &["cannot record runs"]);
}

#[tokio::test]
async fn another_machine_runs_jobs_without_an_access_file_but_cannot_replace_a_marker() {
    if !private_network::enter() {
        return;
    }
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let mut proxy = cluster.proxy().flags(&["--listen", "0.0.0.0:0"]).spawn().await;
    proxy.grpc.set_ip(private_network::OWN_ADDRESS.into());
    proxy.ready().await;
    let machine = Machine::new(&proxy);

    assert_eq!(machine.at(NOON).attempt("report --once-per day --owner first"), "2026-12-27");
    let forced = machine.run("-q report --once-per day --force", PRINT);
    assert_eq!((forced.code, &*forced.stdout), (DONE, "2026-12-27\n"));
    assert_contains(&forced.stderr, &["keeps its earlier result", "the proxy's own machine"]);
    assert_failed(&machine.run("report --once-per day", PRINT), CONFLICT, &["by first"]);

    let mut holder = machine.start("sync --at-most-every 22h").await;
    assert_succeeded(&machine.run("sync --take-over", "true"));
    assert_eq!(holder.wait_for_exit().await.code(), Some(TEMPORARY));
}
