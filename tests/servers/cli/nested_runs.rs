//! Tests when a nested `redlockd run` reuses the lock of the outer one.

use std::process::Stdio;

use redlockd::proto::AcquireRequest;

use super::leftovers::{AFTER_THE_COMMAND, CLOSE_DESCRIPTOR};
use super::run::{run_command, run_job, wait_for_line};
use super::{CONFLICT, DONE, TEMPORARY, UNAVAILABLE, assert_failed, assert_succeeded};
use crate::support::fault_gate::FaultGate;
use crate::support::*;

/// Runs `PREFIX redlockd run -n FLAGS orders/42 -- echo ran` under an outer run of that lock.
fn run_nested(proxy: &Proxy, outer_flags: &[&str], prefix: &str, flags: &str) -> CommandOutput {
    let script = format!("{prefix} {PROGRAM} run -n {flags} orders/42 -- echo ran");
    run_job(proxy, outer_flags, &["sh", "-c", &script])
}

#[tokio::test]
async fn a_nested_run_for_another_cluster_needs_the_lock_of_that_cluster() {
    let staging = Deployment::nodes(1).patient().start().await;
    let production = Deployment::nodes(1).patient().start().await;
    let request = AcquireRequest { ttl: seconds(240), ..request_for("orders/42") };
    granted(&mut production.proxy.client().await, request).await;
    let (own, other) = (staging.proxy.url(), production.proxy.url());
    let nested = |prefix: &str, flags: &str| run_nested(&staging.proxy, &[], prefix, flags);

    for refused in
        [nested("", &format!("--server {other}")), nested(&format!("REDLOCKD_SERVER={other}"), "")]
    {
        assert_failed(&refused, CONFLICT, &["orders/42 is held by"]);
    }

    for joined in [
        nested("", &format!("--server {other},{}", own.trim_start_matches("http://"))),
        // An older outer run exports no addresses.
        nested("unset REDLOCK_SERVERS;", &format!("--server {other}")),
    ] {
        assert_succeeded(&joined);
        assert_eq!(joined.stdout, "ran\n");
    }
}

#[tokio::test]
async fn a_nested_run_recognizes_its_cluster_at_another_address_but_not_another_key_prefix() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let second = cluster.proxy().start().await;
    let other_prefix = cluster.proxy().flags(&["--nodes-key-prefix", "other:"]).start().await;
    let request =
        AcquireRequest { ttl: seconds(240), wait: seconds(60), ..request_for("orders/42") };
    granted(&mut other_prefix.client().await, request).await;

    for mode in ["--try", "--shared"] {
        let shared = if mode == "--shared" { mode } else { "" };
        let joined =
            run_nested(&proxy, &[mode], "", &format!("{shared} --server {}", second.url()));
        assert_succeeded(&joined);
        assert_eq!(joined.stdout, "ran\n");
    }

    // The holder under the other prefix has the owner `test` too, so it may be the outer run.
    for (flags, code, message) in [
        (&[][..], CONFLICT, "orders/42 is held by"),
        (&["--owner", "test"], UNAVAILABLE, "give both runs the same --server"),
    ] {
        assert_succeeded(&run_nested(&proxy, flags, "", &format!("--server {}", second.url())));
        let refused = run_nested(&proxy, flags, "", &format!("--server {}", other_prefix.url()));
        assert_failed(&refused, code, &[message]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_nested_run_waits_for_a_cluster_whose_proxy_has_no_node_yet() {
    let staging = Deployment::nodes(1).patient().start().await;
    let node = Redis::start(&[]);
    let gate = FaultGate::in_front_of(node.port).await;
    gate.refuse();
    let builder = Proxy::builder().urls(&[gate.url()]).patient().flags(&BOOTSTRAP_NOW);
    let production = builder.spawn().await;

    let nested = format!("{PROGRAM} run -w 2m --server {} orders/42 -- echo ran", production.url());
    let mut run = run_command(&[&staging.proxy], &[], &["sh", "-c", &nested]);
    let run = tokio::task::spawn_blocking(move || run.output().unwrap());
    // The outage outlasts the retries of a run without `--wait`.
    tokio::time::sleep(std::time::Duration::from_secs(12)).await;
    gate.open();

    let output = CommandOutput::from(run.await.unwrap());
    assert_succeeded(&output);
    assert_eq!(output.stdout, "ran\n");
}

#[tokio::test]
async fn only_its_own_cluster_receives_the_id_of_an_outer_lock() {
    let staging = Deployment::nodes(1).patient().start().await;
    let production = Deployment::nodes(1).patient().start().await;

    // A proxy that receives this ID rejects the request.
    for (proxy, is_sent) in [(&staging.proxy, true), (&production.proxy, false)] {
        let server = proxy.url();
        let script = format!("REDLOCK_LOCK_IDS=invalid {PROGRAM} run --server {server} b -- true");
        let output = run_job(&staging.proxy, &[], &["sh", "-c", &script]);

        assert_eq!(output.code != DONE, is_sent, "{}", output.stderr);
        assert_eq!(output.stderr.contains("while_holding"), is_sent, "{}", output.stderr);
    }
}

/// Runs an outer command that exits once its nested run, which lacks the outer lock descriptor,
/// has started the bash script `work`. That script must create the file `$1`.
fn leave_nested_run(proxy: &Proxy, outer_flags: &[&str], work: &str) -> CommandOutput {
    let directory = tempfile::tempdir().unwrap();
    let started = directory.path().join("started");
    let script = format!(
        r#"{CLOSE_DESCRIPTOR}; {PROGRAM} run -n --server {} orders/42 -- bash -c "$0" x "$1" &
        until [ -e "$1" ]; do sleep 0.01; done"#,
        proxy.url()
    );
    run_job(proxy, outer_flags, &["bash", "-c", &script, work, started.to_str().unwrap()])
}

#[tokio::test]
async fn a_nested_run_without_the_descriptor_never_outlives_the_lock() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let proxy = &deployment.proxy;

    // Other processes without the descriptor get only one second.
    let get = format!(": > $1; sleep 2; {PROGRAM} get --server {} orders/42", proxy.url());
    for work in [format!("{CLOSE_DESCRIPTOR}; {get}"), format!("({AFTER_THE_COMMAND}; {get}) &")] {
        let output = leave_nested_run(proxy, &[], &work);

        assert_succeeded(&output);
        assert!(output.stdout.starts_with("held"), "{work}: {}", output.stdout);
    }

    let flags = ["--max-hold", "4s", "--grace", "100ms"];
    let cut = leave_nested_run(proxy, &flags, ": > $1; sleep 30; echo survived");
    assert_failed(&cut, TEMPORARY, &["terminated", "sleep (process "]);
}

#[tokio::test]
async fn a_copy_of_the_environment_does_not_borrow_the_lock() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let proxy = &deployment.proxy;
    let file = tempfile::NamedTempFile::new().unwrap();
    let script = "echo $REDLOCK_RUN $REDLOCK_RUN_SOCKET > $0; exec cat";
    let mut outer =
        run_command(&[proxy], &[], &["sh", "-c", script, file.path().to_str().unwrap()]);
    let mut outer = Process::spawn(outer.stdin(Stdio::piped()));
    let line = wait_for_line(file.path()).await;
    let (pid, socket) = line.split_once(' ').unwrap();

    let stray = || {
        let mut stray = run_command(&[proxy], &["-n", "--best-effort-token"], &["printenv"]);
        stray.env("REDLOCK_NAME", "orders/42").env("REDLOCK_MODE", "exclusive");
        stray.env("REDLOCK_RUN", pid).env("REDLOCK_RUN_SOCKET", socket);
        CommandOutput::from(stray.output().unwrap())
    };
    assert_failed(&stray(), CONFLICT, &["orders/42 is held by"]);

    drop(outer.stdin());
    outer.wait_for_exit().await;
    assert_contains(&stray().stdout, &["REDLOCK_LOCK_ID="]);
}

#[tokio::test]
async fn a_nested_run_fails_if_the_socket_is_unreachable_but_not_if_there_is_none() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let server = format!("--server {}", deployment.proxy.url());

    let cut_off = run_nested(&deployment.proxy, &[], "REDLOCK_RUN_SOCKET=", &server);
    assert_failed(&cut_off, UNAVAILABLE, &["outer", "socket"]);

    // An older outer run has no socket.
    let joined = run_nested(&deployment.proxy, &[], "unset REDLOCK_RUN_SOCKET;", &server);
    assert_succeeded(&joined);
    assert_eq!(joined.stdout, "ran\n");
}

#[tokio::test]
async fn a_lease_without_a_token_shows_none_and_is_joined_only_on_request() {
    let Deployment { mut cluster, proxy } =
        Deployment::nodes(1).counter_server().patient().start().await;
    cluster.counter_mut().kill();
    let server = format!("--server {}", proxy.url());
    let best_effort = ["--best-effort-token"];

    // The variable is that of an outer run of another lock.
    let script = "echo ${REDLOCK_FENCING_TOKEN-unset}";
    let mut command = run_command(&[&proxy], &best_effort, &["sh", "-c", script]);
    let output = CommandOutput::from(command.env("REDLOCK_FENCING_TOKEN", "7").output().unwrap());
    assert_eq!(output.stdout, "unset\n", "{}", output.stderr);

    let refused = run_nested(&proxy, &best_effort, "", &server);
    assert_failed(&refused, UNAVAILABLE, &["outer", "without a fencing token"]);

    let joined = run_nested(&proxy, &best_effort, "", &format!("{server} --best-effort-token"));
    assert_succeeded(&joined);
    assert_eq!(joined.stdout, "ran\n");
}

/// Without `--mount-proc`, `/proc` shows the PIDs of the parent namespace.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs util-linux")]
async fn a_nested_run_borrows_the_lock_if_proc_belongs_to_another_namespace() {
    if !toolchains::probe("a user namespace", "unshare", &["-rpf", "true"]) {
        return;
    }
    let deployment = Deployment::nodes(1).patient().start().await;

    let run = format!("{PROGRAM} run -n --server {} b --", deployment.proxy.url());
    let script = format!("unshare -rpf sh -c '{run} {run} echo ran; true'");
    let output = run_job(&deployment.proxy, &[], &["sh", "-c", &script]);
    assert_eq!(output.stdout, "ran\n", "{}", output.stderr);
}
