//! Tests `redlockd run` with a standard error stream that is full and has an idle reader.

use std::io::PipeReader;

use nix::sys::signal::Signal;
use redlockd::proto::AcquireRequest;

use super::run::{run_command, run_job};
use super::{CONFLICT, DONE, assert_failed, assert_succeeded};
use crate::support::*;

/// Starts `run` with a full pipe as its standard error. Also returns the pipe's reader.
fn spawn_unread(proxy: &Proxy, flags: &[&str], command: &[&str]) -> (Process, PipeReader) {
    let (reader, writer) = full_pipe();
    (Process::spawn(run_command(&[proxy], flags, command).stderr(writer)), reader)
}

#[tokio::test]
async fn a_message_about_leftovers_does_not_keep_the_marker_from_being_stored() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let flags = ["--once-per", "month"];

    // The helper outlives the lock, and ends with `run`.
    let script = "while kill -0 $REDLOCK_RUN 2> /dev/null; do sleep 0.1; done &";
    let with_close = [&flags[..], &["--close"]].concat();
    let (mut run, _reader) = spawn_unread(&deployment.proxy, &with_close, &["sh", "-c", script]);

    assert_eq!(run.wait_for_exit().await.code(), Some(DONE));
    assert_failed(&run_job(&deployment.proxy, &flags, &["echo", "ran"]), CONFLICT, &["is done"]);
}

#[tokio::test]
async fn a_message_about_a_missing_program_does_not_keep_the_lock() {
    let deployment = Deployment::nodes(1).patient().start().await;

    let (mut run, _reader) = spawn_unread(&deployment.proxy, &[], &["no-such-program-anywhere"]);

    assert_eq!(run.wait_for_exit().await.code(), Some(127));
    assert_succeeded(&run_job(&deployment.proxy, &["-n"], &["true"]));
}

#[tokio::test]
async fn a_waiting_run_obeys_a_signal_after_it_has_reported_an_outage() {
    let Deployment { mut cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let request = AcquireRequest { ttl: seconds(240), ..request_for("orders/42") };
    granted(&mut proxy.client().await, request).await;

    let (mut unread, _reader) = spawn_unread(&proxy, &[], &["true"]);
    proxy.wait_for_metric("redlock_waiters", 1).await;
    cluster.nodes[0].kill();

    // A run that has started later reports the outage later.
    let log = tempfile::NamedTempFile::new().unwrap();
    let mut later = run_command(&[&proxy], &[], &["true"]);
    let _later = Process::spawn(later.stderr(log.reopen().unwrap()));
    super::run::wait_for_line(log.path()).await;

    unread.signal(Signal::SIGTERM);
    assert_eq!(unread.wait_for_exit().await.code(), Some(128 + Signal::SIGTERM as i32));
}
