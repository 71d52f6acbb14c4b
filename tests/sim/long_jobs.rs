//! Scripted scenarios in which jobs hold a lock for longer than one request waits
//! (`docs/design/protocol/wait-queues.md`, "Split waits").

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use redlockd_engine::lease::{HoldMode, LockName};
use redlockd_engine::membership::FencingCounterKind;

use crate::oracle::history::RunTime;
use crate::scripted::{LONG_TTL_MS, SIZE, ScenarioDriver, ScriptedScenario, boxed};
use crate::world::WorldConfig;
use crate::world::client::{Client, Outcome};
use crate::world::proxy::LockRequest;

const LOCK: &str = "orders/42";

/// The longest wait of one request, as in the real clients.
const REQUEST_LENGTH: Duration = Duration::from_secs(10);

/// The length of a job. It exceeds `REQUEST_LENGTH`.
const JOB_MS: u64 = 14_000;

pub fn scenarios() -> Vec<ScriptedScenario> {
    let scenario = |name, proxies, script| ScriptedScenario {
        name,
        size: WorldConfig { nodes: 1, proxies, counter: FencingCounterKind::Quorum, ..SIZE },
        script,
    };

    vec![
        scenario("writer among slow readers", 2, |stage| boxed(writer_among_slow_readers(stage))),
        scenario("subtree among slow jobs", 2, |stage| boxed(subtree_among_slow_jobs(stage))),
        scenario("two names among slow jobs", 2, |stage| boxed(two_names_among_slow_jobs(stage))),
    ]
}

/// A client that waits for a lock in several requests, holds it and releases it.
struct Job {
    label: String,
    proxy: usize,
    starts_after_ms: u64,
    holds_ms: u64,
    request: LockRequest,
}

impl Job {
    fn new(stage: &ScenarioDriver, label: String, name: &str, starts_after_ms: u64) -> Self {
        let request = LockRequest {
            wait: Duration::from_secs(120),
            request: Some((format!("{label:-<16}").into_bytes(), 1)),
            ..stage.request(&label, name, LONG_TTL_MS)
        };
        Self { label, proxy: 0, starts_after_ms, holds_ms: JOB_MS, request }
    }

    /// Runs the job, and returns the time of its grant.
    async fn run(mut self, stage: &ScenarioDriver) -> Option<RunTime> {
        stage.wait(self.starts_after_ms).await;
        let client = Arc::new(Client::new(&stage.world, self.label, 0));
        let timeout = self.request.wait + REQUEST_LENGTH;
        let outcome =
            client.acquire_with_split_wait(self.proxy, &mut self.request, REQUEST_LENGTH, timeout);
        let Outcome::Held(held) = outcome.await else { return None };

        let granted = stage.world.shared.now();
        stage.wait(self.holds_ms).await;
        client.release(&held).await;
        Some(granted)
    }
}

/// Runs `bob` among `others`, and requires that he waits only for the jobs that were running.
async fn check_bob_is_next(stage: &ScenarioDriver, bob: Job, others: impl Iterator<Item = Job>) {
    let due = stage.world.shared.now() + Duration::from_millis(bob.starts_after_ms + JOB_MS);
    let bob = Job { holds_ms: 0, ..bob };

    let (granted, _) = futures::join!(bob.run(stage), join_all(others.map(|job| job.run(stage))));
    stage.require("a grant before any later job", granted.is_some_and(|granted| granted < due));
}

/// Starts a reader every three seconds, at both proxies.
async fn writer_among_slow_readers(stage: ScenarioDriver) {
    let readers = (0..5).map(|number| {
        let mut reader = Job::new(&stage, format!("reader {number}"), LOCK, 3_000 * number);
        reader.request.mode = HoldMode::Shared;
        Job { proxy: number as usize % 2, ..reader }
    });

    check_bob_is_next(&stage, Job::new(&stage, "bob".into(), LOCK, 3_500), readers).await;
}

/// Starts a job on another path below the subtree every three seconds.
async fn subtree_among_slow_jobs(stage: ScenarioDriver) {
    let below = (0..5).map(|number| {
        let path = format!("//orders/{number}");
        let job = Job::new(&stage, format!("job {number}"), &path, 3_000 * number);
        Job { proxy: number as usize % 2, ..job }
    });

    let mut bob = Job::new(&stage, "bob".into(), "//orders", 3_500);
    bob.request.subtree = true;
    check_bob_is_next(&stage, bob, below).await;
}

/// Bob keeps `a` while he waits for `b`. A later job for `a` waits at each proxy.
async fn two_names_among_slow_jobs(stage: ScenarioDriver) {
    let others = [("b", 0, 0), ("a", 0, 1_000), ("a", 1, 1_000)].map(|(name, proxy, after_ms)| {
        Job { proxy, ..Job::new(&stage, format!("{name} at {proxy}"), name, after_ms) }
    });

    let mut bob = Job::new(&stage, "bob".into(), "a", 500);
    bob.request.more = vec![LockName::new("b").unwrap()];
    check_bob_is_next(&stage, bob, others.into_iter()).await;
}
