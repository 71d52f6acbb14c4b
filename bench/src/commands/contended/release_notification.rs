//! Measures how soon a waiter gets a lock that is released through another proxy, with and without
//! pub/sub notifications.

use std::time::Duration;

use tokio::time::Instant;

use super::ContentionRunner;
use super::report::{GoalMetric, GoalThreshold, ResultTable, number};
use crate::driver::checker::{SafetyChecker, SafetyViolation};
use crate::driver::contenders::LOCK_OPTIONS;
use crate::rpc_client::{H2Client, RpcClient};
use crate::servers::redis_admin::RedisAdminClient;
use crate::stats::{LatencySamples, micros};
use crate::targets::client::{LockClient, OperationError};
use crate::targets::unary::UnaryClient;
use crate::{Error, output};

/// The maximum acceptable delay without notifications, in milliseconds: the longest polling
/// interval plus one round trip.
const MAX_POLLING_DELAY_MS: f64 = 2_100.0;

/// How long the holder keeps the lock. Long enough for the waiter to fail its first attempt and
/// wait for a notification.
const HOLD: Duration = Duration::from_millis(700);

const NAME: &str = "contended/told";

const COLUMNS: [&str; 4] = ["release notifications", "trials", "median ms", "max ms"];

/// Runs `trials` releases with `PUBLISH` allowed and `trials` with it denied, and reports the
/// delays.
pub async fn measure(bench: &mut ContentionRunner<'_>, trials: u16) -> Result<(), Error> {
    let servers = bench.servers;
    let other = servers.start_extra_proxy().await?;
    let mut links = servers.connect_to_nodes().await?;
    let holder = H2Client::connect(&servers.proxy()).await?;
    let waiter = H2Client::connect(other.address()).await?;
    let mut clients = [holder, waiter].map(|rpc_client| UnaryClient::new(rpc_client, LOCK_OPTIONS));

    output::note(&format!(
        "timing {trials} releases on another proxy with pub/sub notifications, and {trials} without"
    ));
    let checker = SafetyChecker::default();
    let mut rows = Vec::new();
    let mut delays = Vec::new();
    for (what, rule) in [("enabled", "+publish"), ("disabled (PUBLISH denied)", "-publish")] {
        apply_acl_rule(&mut links, rule).await?;
        let mut delays_us = Vec::new();
        for _ in 0..trials {
            match trial(&mut clients, &checker).await {
                Ok(delay_us) => delays_us.push(delay_us),
                Err(what) => bench.report.record_failure(what),
            }
        }

        let times = LatencySamples::new(delays_us);
        let [median, max] = [50, 100].map(|percent| times.percentile_ms(percent));
        rows.push(vec![what.to_owned(), trials.to_string(), number(median), number(max)]);
        delays.push((median, max));
    }
    apply_acl_rule(&mut links, "+publish").await?;
    bench.check_no_leftover_keys().await?;

    let (notified_median, _) = delays[0];
    let (_, polling_max) = delays[1];
    let notified =
        "median delay from a release on another proxy to the grant, with notifications, ms";
    let polling =
        "maximum delay from a release on another proxy to the grant, with polling only, ms";
    let figures = [
        GoalMetric {
            description: notified.to_owned(),
            goal: GoalThreshold::Below(100.0),
            measured: notified_median,
        },
        GoalMetric {
            description: polling.to_owned(),
            goal: GoalThreshold::Below(MAX_POLLING_DELAY_MS),
            measured: polling_max,
        },
    ];
    let title = format!(
        "Delay until the next grant after a lock is held for {HOLD:?} and released on another proxy"
    );
    bench.report.add(ResultTable { title, head: COLUMNS.to_vec(), rows }, figures);
    Ok(())
}

/// Applies a Redis ACL rule, such as `-publish`, to the default user on every node.
async fn apply_acl_rule(links: &mut [RedisAdminClient], rule: &str) -> Result<(), Error> {
    for link in links {
        link.apply_acl_rule(rule).await?;
    }
    Ok(())
}

/// Runs one trial and returns the time from the release to the waiter's grant, in microseconds.
async fn trial(
    [holder, waiter]: &mut [UnaryClient; 2],
    checker: &SafetyChecker,
) -> Result<u32, String> {
    let to_message = |failure: OperationError| failure.message;
    let violation = |violation: SafetyViolation| violation.to_string();

    let (held, lease) = holder.acquire(NAME).await.map_err(to_message)?;
    checker.record_grant(0, Instant::now(), lease).map_err(violation)?;

    let release = async {
        tokio::time::sleep(HOLD).await;
        let at = Instant::now();
        holder.release(held).await.map(|()| at)
    };
    let waits = async { waiter.acquire(NAME).await.map(|granted| (granted, Instant::now())) };
    let (released, granted) = tokio::join!(release, waits);
    let ((next, lease), at) = granted.map_err(to_message)?;

    checker.record_release(0);
    checker.record_grant(1, at, lease).map_err(violation)?;
    checker.record_release(1);
    waiter.release(next).await.map_err(to_message)?;
    Ok(micros(at.saturating_duration_since(released.map_err(to_message)?)))
}
