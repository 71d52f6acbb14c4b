//! Tests `redlockd hold`, and the limits of long holds.

use std::time::SystemTime;

use redlockd::proto::operator_service_client::OperatorServiceClient;
use redlockd::proto::{AcquireRequest, LockMode, ReleaseRequest, WhoAmIRequest};
use tonic::Code;

use super::{CONFLICT, DONE, USAGE, assert_failed};
use crate::api::access::permissions::AccessFixture;
use crate::support::*;

#[tokio::test]
async fn refused_callers_see_the_reason_and_the_end_until_the_hold_is_revoked() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let other = cluster.proxy().start().await;

    let held =
        run(&proxy, &["hold", "deploy", "--for", "4h", "-w", "1m", "--reason", "release freeze"]);
    assert_eq!(held.code, DONE, "{}", held.stderr);
    drop(proxy);

    let refused = run(&other, &["acquire", "deploy"]);
    assert_eq!(refused.code, CONFLICT);
    assert_contains(&refused.stdout, &[" until 20", "release freeze"]);

    let job = redlockd()
        .args(["run", "deploy", "-n", "--server", &other.url(), "--", "true"])
        .output()
        .unwrap()
        .into();
    assert_failed(&job, CONFLICT, &[" until 20", "release freeze"]);

    assert_contains(
        &run(&other, &["get", "deploy"]).stdout,
        &["hold: unavailable until 20", "reason: release freeze"],
    );
    assert_eq!(run(&other, &["hold", "deploy", "--for", "1h"]).code, CONFLICT);

    assert_contains(
        &run(&other, &["revoke", "deploy", "--now", "--reason", "freeze lifted"]).stdout,
        &["free", "another 5m"],
    );
    assert_eq!(run(&other, &["acquire", "deploy", "-w", "1m"]).code, DONE);
}

#[tokio::test]
async fn unhold_frees_every_slot_of_a_semaphore() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    for slot in ["gpu", "gpu#2"] {
        assert_eq!(run(&proxy, &["hold", slot, "--for", "1h"]).code, DONE);
    }

    let lifted = run(&proxy, &["unhold", "gpu", "--slots", "3"]);
    assert_eq!(lifted.code, DONE, "{}", lifted.stderr);
    assert_eq!(lifted.stdout.matches("lifted").count(), 2);
    cluster.wait_for_no_keys().await;

    assert_eq!(run(&proxy, &["unhold", "gpu", "--slots", "3"]).stdout, "free: gpu has no hold\n");
}

#[tokio::test]
async fn the_printed_end_of_a_hold_includes_the_drift_margin() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;

    // The nodes add 0.2 % to 30 days, which is 86 minutes.
    let held = run(proxy, &["hold", "a", "--for", "30d", "-w", "1m"]).stdout;
    let job = redlockd()
        .args(["run", "a", "-n", "--server", &proxy.url(), "--", "true"])
        .output()
        .unwrap();
    let [refused, shown] = ["acquire", "get"].map(|command| run(proxy, &[command, "a"]).stdout);

    for text in [held, CommandOutput::from(job).stderr, refused, shown] {
        let end = text
            .split_once("until ")
            .and_then(|(_, rest)| humantime::parse_rfc3339(&rest[..20]).ok())
            .expect(&text);
        let minutes = end.duration_since(SystemTime::now()).unwrap().as_secs() / 60;
        assert!((80..=86).contains(&minutes.saturating_sub(30 * 24 * 60)), "{text}");
    }
}

#[tokio::test]
async fn an_invalid_hold_names_the_field_and_stores_nothing() {
    let Deployment { cluster, proxy } =
        Deployment::nodes(3).patient().flags(&["--limits-max-hold", "2d"]).start().await;

    let mut operator = OperatorServiceClient::connect(proxy.url()).await.unwrap();
    let caller = operator.who_am_i(WhoAmIRequest {}).await.unwrap().into_inner();
    assert_eq!(caller.max_hold, seconds(2 * 86_400));

    assert_failed(
        &run(&proxy, &["hold", "a", "--for", "3d"]),
        USAGE,
        &["--for", "is 3d", "to 2d (limits.max_hold)"],
    );

    let hold = AcquireRequest {
        mode: LockMode::Hold.into(),
        hold_for: seconds(3_600),
        ..request_for("a")
    };
    for (request, fragment) in [
        (AcquireRequest { hold_for: None, ..hold.clone() }, "set `hold_for`"),
        (AcquireRequest { hold_for: seconds(0), ..hold.clone() }, "allowed range"),
        (AcquireRequest { mode: 0, ..hold.clone() }, "LOCK_MODE_HOLD"),
        (AcquireRequest { mode: LockMode::Shared.into(), ..hold.clone() }, "LOCK_MODE_HOLD"),
        (AcquireRequest { more_names: vec!["b".to_owned()], ..hold.clone() }, "more_names"),
        (AcquireRequest { abandon: true, ..request_for("a") }, "earlier attempt"),
        (AcquireRequest { waited: seconds(20), ..request_for("a") }, "earlier attempt"),
    ] {
        let status = acquire_error(&mut proxy.client().await, request).await;
        assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
        assert!(status.message().contains(fragment), "{status:?}");
    }

    assert_eq!(cluster.keys_on(&[0, 1, 2]), [""; 0]);
}

#[tokio::test]
async fn a_proxy_with_a_lower_limit_keeps_the_hold_of_a_released_lease() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let granting = cluster.proxy().start().await;
    let strict = cluster.proxy().flags(&["--limits-max-hold", "0s"]).start().await;

    assert_failed(
        &run(&strict, &["hold", "a", "--for", "1h"]),
        USAGE,
        &["disabled", "limits.max_hold"],
    );

    let hold = AcquireRequest {
        mode: LockMode::Hold.into(),
        hold_for: seconds(7_200),
        wait: seconds(60),
        ..request_for("a")
    };
    let lock_id = granted(&mut granting.client().await, hold).await.lock_id;
    let mut client = strict.client().await;

    client.release(ReleaseRequest { lock_id, keep_for: seconds(7_000) }).await.unwrap();
    let refused = contended(&mut client, request_for("a")).await;
    assert!(std_duration(refused.hold_left).as_secs() > 6_000);
}

#[tokio::test]
async fn a_waiting_command_passes_over_a_proxy_without_a_quorum() {
    let mut failed = Deployment::nodes(1).patient().start().await;
    let healthy = Deployment::nodes(1).patient().start().await;
    failed.cluster.nodes[0].kill();

    let servers = format!("{},{}", failed.proxy.url(), healthy.proxy.url());
    for command in [&["acquire", "a"][..], &["hold", "b", "--for", "1h"]] {
        let output: CommandOutput = redlockd()
            .args(command)
            .args(["-w", "1m", "--server", &servers])
            .output()
            .unwrap()
            .into();
        assert_eq!(output.code, DONE, "{}", output.stderr);
    }
}

#[tokio::test]
async fn the_ttl_limit_of_an_identity_bounds_its_holds_unless_it_has_max_hold() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let access = AccessFixture::new();
    let limited = "lock = [\"*\"]\nmax_ttl = \"1m\"";
    access.write(&[("public", limited), ("worker", &format!("{limited}\nmax_hold = \"1d\""))]);
    let proxy = access.proxy(&cluster, &[]).await;
    let hold =
        |caller, time| access.run_as(&proxy, caller, &["hold", "a", "-w", "1m", "--for", time]);

    assert_failed(&hold("public", "2m"), USAGE, &["to 1m", "`max_hold` of this identity"]);
    assert_failed(&hold("worker", "25h"), USAGE, &["to 1d", "`max_hold` of this identity"]);
    assert_eq!(hold("worker", "23h").code, DONE);
}

#[tokio::test]
async fn an_upper_case_m_is_rejected_for_a_hold_and_causes_a_warning_elsewhere() {
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let access = AccessFixture::new();
    access.write(&[("worker", "lock = [\"*\"]\nmax_hold = \"2M\"")]);
    let proxy = access.proxy(&cluster, &["--limits-max-hold", "3M"]).await;
    assert_contains(
        &proxy.log(),
        &["max_hold in the access file: the unit M", "limits.max_hold: the unit M"],
    );

    let command = |args: &[&str]| access.run_as(&proxy, "worker", args);
    assert_failed(
        &command(&["hold", "a", "--for", "1M"]),
        USAGE,
        &["--for", "means months", "m for minutes"],
    );
    assert_failed(
        &command(&["run", "a", "--at-most-every", "1M", "--", "true"]),
        USAGE,
        &["--at-most-every", "means months"],
    );

    let waited = command(&["run", "a", "--wait", "1M", "--", "true"]);
    assert_eq!(waited.code, DONE, "{}", waited.stderr);
    assert_eq!(waited.stderr.matches("means months").count(), 1, "{}", waited.stderr);

    assert_eq!(command(&["hold", "a", "-w", "1m", "--for", "1month"]).code, DONE);
}
