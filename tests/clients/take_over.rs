//! A takeover revokes only the holder that it found. The Rust client and the commands offer one.

use std::process::Stdio;
use std::time::Duration;

use redlockd::proto::{AcquireRequest, Granted};
use serde_json::json;
use tokio::task::JoinHandle;

use super::driver::{ConformanceDriver, lock_command};
use super::fixture::{LONG_MS, Servers, setup_request};
use super::languages::{self, Driver};
use crate::support::*;

/// Twice the wait of the request that revokes, so that another request has followed it.
const TWO_REQUESTS: Duration = Duration::from_secs(3);

/// A lock that a stuck job holds, and for which a healthy job waits.
struct Queue {
    servers: Servers,
    stuck: Granted,
    healthy: JoinHandle<Granted>,
}

impl Queue {
    async fn start() -> Self {
        let Deployment { cluster, proxy: first } = Deployment::nodes(1).patient().start().await;
        let second = cluster.proxy().start().await;
        let request =
            |owner: &str| AcquireRequest { owner: owner.to_owned(), ..setup_request("a") };

        let mut client = first.client().await;
        let stuck = granted(&mut client, request("stuck")).await;
        let healthy = request("healthy");
        let healthy = tokio::spawn(async move { granted(&mut client, healthy).await });

        let servers = Servers { cluster, first, second, balancer: None };
        servers.wait_for_waiters(1).await;
        Self { servers, stuck, healthy }
    }

    /// Ends the stuck job once it is revoked, and then runs the healthy one to its end. Meanwhile
    /// the takeover waits, and moves to the second proxy. Returns the running servers.
    async fn assert_spares_the_healthy_job(self, fails_over_at_once: bool) -> Servers {
        let Self { mut servers, stuck, healthy } = self;
        let is_revoked = |proxy: &Proxy| {
            let listed = run(proxy, &["list", "-o", "json"]).stdout;
            listed.contains(r#""revoked":true"#)
        };
        until("the revocation", || async { is_revoked(&servers.first).then_some(()) }).await;

        release(&mut servers.first.client().await, &stuck.lock_id).await;
        let healthy = healthy.await.unwrap();
        if !fails_over_at_once {
            tokio::time::sleep(TWO_REQUESTS).await;
        }

        servers.first.process.kill();
        servers.second.wait_for_metric("redlock_waiters", 1).await;
        assert!(!is_revoked(&servers.second));
        release(&mut servers.second.client().await, &healthy.lock_id).await;
        servers
    }
}

#[tokio::test]
async fn the_rust_client_spares_the_jobs_ahead_of_it() {
    for fails_over_at_once in [false, true] {
        let program = languages::rust(Driver::Conformance).await.unwrap();
        let queue = Queue::start().await;
        let mut driver = ConformanceDriver::start(program.command, &queue.servers.urls());
        driver.send(&lock_command(1, "a", json!({"wait": LONG_MS, "take_over": true})));

        let _servers = queue.assert_spares_the_healthy_job(fails_over_at_once).await;
        driver.expect_event(1, "held").await;
        driver.end().await;
    }
}

#[tokio::test]
async fn the_commands_spare_the_jobs_ahead_of_them() {
    let commands = ["acquire --take-over -w 4m a", "run --take-over a -- true"];
    for (args, fails_over_at_once) in commands.iter().flat_map(|args| [(args, false), (args, true)])
    {
        let queue = Queue::start().await;
        let mut command = redlockd();
        command.args(args.split(' ')).env("REDLOCKD_SERVER", queue.servers.urls().join(","));
        let mut process = Process::spawn(command.stdout(Stdio::null()));

        let _servers = queue.assert_spares_the_healthy_job(fails_over_at_once).await;
        assert_eq!(process.wait_for_exit().await.code(), Some(0), "{args}");
    }
}
