//! Tests when a nested `redlockd run` reuses the lock of the outer one.

use redlockd::proto::AcquireRequest;

use super::run::run_job;
use super::{CONFLICT, UNAVAILABLE, assert_failed, assert_succeeded};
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
async fn a_lease_without_a_token_shows_none_and_is_joined_only_on_request() {
    let Deployment { mut cluster, proxy } =
        Deployment::nodes(1).counter_server().patient().start().await;
    cluster.counter_mut().kill();
    let server = format!("--server {}", proxy.url());
    let best_effort = ["--best-effort-token"];

    // The variable is that of an outer run of another lock.
    let script = "echo ${REDLOCK_FENCING_TOKEN-unset}";
    let mut command = super::run::run_command(&[&proxy], &best_effort, &["sh", "-c", script]);
    let output = CommandOutput::from(command.env("REDLOCK_FENCING_TOKEN", "7").output().unwrap());
    assert_eq!(output.stdout, "unset\n", "{}", output.stderr);

    let refused = run_nested(&proxy, &best_effort, "", &server);
    assert_failed(&refused, UNAVAILABLE, &["outer", "without a fencing token"]);

    let joined = run_nested(&proxy, &best_effort, "", &format!("{server} --best-effort-token"));
    assert_succeeded(&joined);
    assert_eq!(joined.stdout, "ran\n");
}
