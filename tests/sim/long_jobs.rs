//! Scripted scenarios in which jobs hold a lock for seconds, and clients split their waits
//! (`docs/design/protocol/wait-queues.md`, "Split waits" and "Slow jobs").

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
    // With one node, a lost wake-up would delay too many grants.
    let scenario = |name, proxies, script| ScriptedScenario {
        name,
        size: WorldConfig { nodes: 3, proxies, counter: FencingCounterKind::Quorum, ..SIZE },
        script,
    };

    vec![
        scenario("writer among slow readers", 2, |stage| boxed(writer_among_slow_readers(stage))),
        scenario("subtree among slow jobs", 2, |stage| boxed(subtree_among_slow_jobs(stage))),
        scenario("two names among slow jobs", 2, |stage| boxed(two_names_among_slow_jobs(stage))),
        scenario("order of arrival", 3, |stage| boxed(order_of_arrival(stage, 250))),
        scenario("order of arrival in split waits", 3, |stage| {
            boxed(order_of_arrival(stage, 4_000))
        }),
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

/// Runs `bob` among `others`, and returns the time of his grant. The oracle checks that no later
/// reader passes him.
async fn run_among(
    stage: &ScenarioDriver,
    bob: Job,
    others: impl Iterator<Item = Job>,
) -> Option<RunTime> {
    let bob = Job { holds_ms: 0, ..bob };

    let (granted, _) = futures::join!(bob.run(stage), join_all(others.map(|job| job.run(stage))));
    stage.require("a grant for bob", granted.is_some());
    granted
}

/// Starts a reader every three seconds, at both proxies.
async fn writer_among_slow_readers(stage: ScenarioDriver) {
    let readers = (0..5).map(|number| {
        let mut reader = Job::new(&stage, format!("reader {number}"), LOCK, 3_000 * number);
        reader.request.mode = HoldMode::Shared;
        Job { proxy: number as usize % 2, ..reader }
    });

    run_among(&stage, Job::new(&stage, "bob".into(), LOCK, 3_500), readers).await;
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
    run_among(&stage, bob, below).await;
}

/// Bob keeps `a` while he waits for `b`. A later job for `a` waits at each proxy.
async fn two_names_among_slow_jobs(stage: ScenarioDriver) {
    let others = [("b", 0, 0), ("a", 0, 1_000), ("a", 1, 1_000)].map(|(name, proxy, after_ms)| {
        Job { proxy, ..Job::new(&stage, format!("{name} at {proxy}"), name, after_ms) }
    });

    let mut bob = Job::new(&stage, "bob".into(), "a", 500);
    bob.request.more = vec![LockName::new("b").unwrap()];
    let due = stage.world.shared.now() + Duration::from_millis(JOB_MS + 3_000);
    let granted = run_among(&stage, bob, others.into_iter()).await;
    stage.require("a grant before any later job", granted.is_some_and(|granted| granted < due));
}

/// Requires that waiters at three proxies are served in order, and that no yield times out.
async fn order_of_arrival(stage: ScenarioDriver, job_ms: u64) {
    const PROXIES: [usize; 9] = [0, 1, 1, 2, 0, 0, 2, 1, 0];

    // All waiters arrive during the first job. No release falls between two requests of a wait.
    let holds_ms = |number| if number == 0 { 4_000 } else { job_ms };
    let jobs = PROXIES.into_iter().zip(0..).map(|(proxy, number)| {
        let arrives_ms = if number == 0 { 0 } else { 500 + 100 * number };
        let job = Job::new(&stage, format!("job {number}"), LOCK, arrives_ms);
        Job { proxy, holds_ms: holds_ms(number), ..job }.run(&stage)
    });
    let mut grants = Vec::from_iter(join_all(jobs).await.into_iter().flatten());
    stage.require("a grant for every job", grants.len() == PROXIES.len());

    // A poll that arrives right after a release can pass a waiter.
    let mut total = 0;
    for (number, granted) in grants.iter().enumerate() {
        let overtakers = grants[number..].iter().filter(|later| *later < granted).count();
        stage.require(&format!("job {number} before {overtakers} later ones"), overtakers <= 1);
        total += overtakers;
    }
    stage.require(&format!("fewer than {total} overtakes in all"), total <= 2);

    grants.sort_unstable();
    for (pair, number) in grants.windows(2).zip(0..) {
        let idle = (pair[1] - pair[0]).saturating_sub(Duration::from_millis(holds_ms(number)));
        let is_prompt = idle < Duration::from_millis(900);
        stage.require(&format!("no yield of {idle:?} after grant {number}"), is_prompt);
    }
}
