//! Runs the clients of one target, each of which repeatedly acquires, holds and releases a lock.
//!
//! In a closed loop, a client starts its next cycle as soon as the previous one ends. In an open
//! loop, a free client takes the next start time from [`ArrivalSchedule`]. [`SafetyMonitor`] checks
//! every grant for safety violations.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use redlockd_engine::lease::identity::lease_id;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Code;

use crate::Error;
use crate::driver::arrivals::ArrivalSchedule;
use crate::driver::checker::{SafetyChecker, SafetyViolation};
use crate::driver::lock_names::{NameDistribution, NameSampler, new_name};
use crate::driver::outages::OutageDetector;
use crate::driver::recorder::ShardedRecorder;
use crate::driver::stop::StopSwitch;
use crate::results::SafetyChecks;
use crate::servers::lock_log::LockLog;
use crate::targets::client::{ErrorClass, LockClient, ObservedLease, OperationError};

/// The pause after a failed or contended closed-loop cycle, which prevents a busy loop.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// The time after which a request counts as failed. An acquire also gets its wait timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// The number of renewals per validity period, as in the client libraries.
const RENEWALS_PER_VALIDITY: u32 = 3;

/// The longest pause before a failed renewal is repeated.
const RENEWAL_RETRY_PAUSE: Duration = Duration::from_millis(250);

/// The age from which a lease is logged. A proxy writes a lease's metadata after one second, which
/// can pass while the release is on its way.
const MIN_LOGGED_LEASE_AGE: Duration = Duration::from_millis(500);

/// The maximum number of safety violation messages to keep.
const MAX_VIOLATION_EXAMPLES: usize = 10;

/// The lock names and hold time that the benchmark clients use.
#[derive(Clone, Debug)]
pub struct ClientWorkload {
    pub names: NameDistribution,
    /// The prefix of each lock name. The name's index is appended to it.
    pub prefix: String,
    /// The time between a grant and its release.
    pub hold: Duration,
    /// The log of the locks in use, or `None` if the servers need none.
    pub log: Option<Arc<LockLog>>,
}

/// The load mode and timing of the workers in one measurement window.
#[derive(Clone, Debug)]
pub struct WorkerSchedule {
    pub mode: LoadMode,
    /// The time after which no new cycle starts.
    pub end: Instant,
    /// The period over which the workers' start times are spread evenly.
    pub ramp: Duration,
    /// How long an acquire may wait for a held lock.
    pub wait: Duration,
    pub stop: StopSwitch,
}

/// The choice between closed-loop and open-loop load.
#[derive(Clone, Debug)]
pub enum LoadMode {
    /// Closed-loop load: each client starts a new cycle as soon as its previous one ends.
    Closed,
    /// Open-loop load: cycles start at scheduled times.
    Open(Arc<ArrivalSchedule>),
}

/// A type-erased worker pool that generates load for any benchmark target.
pub trait LoadDriver: Send {
    /// Spawns a task for each worker.
    fn start(&mut self, schedule: &WorkerSchedule);

    /// Waits until all workers have finished. Cancel safe: the future can be dropped and the method
    /// called again.
    fn join(&mut self) -> BoxFuture<'_, Result<(), Error>>;

    /// Returns the recorder that collects the workers' latencies and errors.
    fn recorder(&self) -> &ShardedRecorder;

    /// Returns the monitor that checks the workers' grants for safety violations.
    fn monitor(&self) -> &SafetyMonitor;

    /// Returns the detector that receives the outcomes of the workers' acquires.
    fn outages(&self) -> &OutageDetector;

    /// Returns the number of cycles that each worker completed since the last call.
    fn take_cycle_counts(&mut self) -> Vec<u64>;
}

/// A pool of workers, each of which generates load through one client of a benchmark target.
pub struct WorkerPool<C: LockClient> {
    workers: Vec<Worker<C>>,
    running: JoinSet<Worker<C>>,
    shared: Arc<PoolState>,
}

struct Worker<C> {
    number: usize,
    client: C,
    random: SmallRng,
    cycles: u64,
}

struct PoolState {
    names: Vec<String>,
    chooser: NameSampler,
    /// Whether several clients request the same lock.
    shares_locks: bool,
    /// Whether each cycle locks a new name below its entry in `names`.
    uses_new_names: bool,
    hold: Duration,
    log: Option<Arc<LockLog>>,
    recorder: ShardedRecorder,
    monitor: SafetyMonitor,
    outages: OutageDetector,
}

impl PoolState {
    fn record_error(&self, client: usize, failure: &OperationError) {
        self.recorder.record_error(client, failure);
        self.monitor.record_error(failure);
    }
}

impl<C: LockClient> WorkerPool<C> {
    /// Creates a pool with one idle worker for each client.
    pub fn new(clients: Vec<C>, workload: &ClientWorkload) -> Self {
        let count = workload.names.count(clients.len());
        let shared = PoolState {
            names: (0..count).map(|i| format!("{}/{i}", workload.prefix)).collect(),
            chooser: workload.names.sampler(),
            shares_locks: workload.names.is_contended(),
            uses_new_names: workload.names == NameDistribution::New,
            hold: workload.hold,
            log: workload.log.clone(),
            recorder: ShardedRecorder::default(),
            monitor: SafetyMonitor::new(count),
            outages: OutageDetector::default(),
        };

        let mut workers = Vec::with_capacity(clients.len());
        for (number, client) in clients.into_iter().enumerate() {
            let random = SmallRng::seed_from_u64(number as u64);
            workers.push(Worker { number, client, random, cycles: 0 });
        }
        Self { workers, running: JoinSet::new(), shared: Arc::new(shared) }
    }
}

impl<C: LockClient> LoadDriver for WorkerPool<C> {
    fn start(&mut self, schedule: &WorkerSchedule) {
        let started = Instant::now();
        let count = self.workers.len() as u32;
        for (place, worker) in self.workers.drain(..).enumerate() {
            let from = started + schedule.ramp * place as u32 / count.max(1);
            self.running.spawn(worker.run(self.shared.clone(), schedule.clone(), from));
        }
    }

    fn join(&mut self) -> BoxFuture<'_, Result<(), Error>> {
        async {
            while let Some(worker) = self.running.join_next().await {
                self.workers.push(worker?);
            }
            self.workers.sort_by_key(|worker| worker.number);
            Ok(())
        }
        .boxed()
    }

    fn recorder(&self) -> &ShardedRecorder {
        &self.shared.recorder
    }

    fn monitor(&self) -> &SafetyMonitor {
        &self.shared.monitor
    }

    fn outages(&self) -> &OutageDetector {
        &self.shared.outages
    }

    fn take_cycle_counts(&mut self) -> Vec<u64> {
        self.workers.iter_mut().map(|worker| std::mem::take(&mut worker.cycles)).collect()
    }
}

impl<C: LockClient> Worker<C> {
    async fn run(
        mut self,
        shared: Arc<PoolState>,
        schedule: WorkerSchedule,
        from: Instant,
    ) -> Self {
        let stop = &schedule.stop;
        stop.sleep_until(from).await;

        match &schedule.mode {
            LoadMode::Closed => {
                while Instant::now() < schedule.end && !stop.is_stopped() {
                    if !self.run_cycle(&shared, &schedule, Instant::now()).await {
                        tokio::time::sleep(RETRY_PAUSE).await;
                    }
                }
            }
            LoadMode::Open(arrivals) => {
                while !stop.is_stopped()
                    && let Some(due) = arrivals.next(Instant::now())
                {
                    stop.sleep_until(due).await;
                    if !stop.is_stopped() {
                        self.run_cycle(&shared, &schedule, due).await;
                    }
                }
            }
        }
        self
    }

    /// Runs one acquire/release cycle, records its outcome and returns whether it completed.
    /// Latency is measured from `due`.
    async fn run_cycle(
        &mut self,
        shared: &PoolState,
        schedule: &WorkerSchedule,
        due: Instant,
    ) -> bool {
        let outcome = self.acquire_and_release(shared, schedule, due).await;
        match &outcome {
            // The stop has shortened the hold, so this latency would be too low.
            Ok(()) if schedule.stop.is_stopped() => {}
            Ok(()) => {
                shared.recorder.record_cycle(self.number, due.elapsed());
                self.cycles += 1;
            }
            Err(refusal) if refusal.class == ErrorClass::Contended => {
                shared.recorder.record_contended(self.number, due.elapsed());
            }
            Err(failure) => shared.record_error(self.number, failure),
        }
        outcome.is_ok()
    }

    async fn acquire_and_release(
        &mut self,
        shared: &PoolState,
        schedule: &WorkerSchedule,
        due: Instant,
    ) -> Result<(), OperationError> {
        let name = shared.chooser.choose(self.number, &mut self.random);
        let unused_name = shared.uses_new_names.then(|| new_name(&shared.names[name]));
        let requested_name = unused_name.as_ref().unwrap_or(&shared.names[name]);
        if let Some(log) = &shared.log {
            log.add_name(requested_name);
        }

        let sent = Instant::now();
        let acquire = self.client.acquire(requested_name);
        let outcome = with_timeout("acquire", schedule.wait + REQUEST_TIMEOUT, acquire).await;
        let granted = Instant::now();
        match &outcome {
            Err(failure) if failure.class == ErrorClass::Unavailable => {
                shared.outages.record_failure(sent, granted, &failure.message);
            }
            Err(failure) if failure.class != ErrorClass::Contended => {}
            _ => shared.outages.record_answer(granted),
        }

        let (held, lease) = outcome?;
        shared.recorder.record_acquire(self.number, granted.saturating_duration_since(due));
        if shared.uses_new_names {
            shared.monitor.new_name_grants.fetch_add(1, Ordering::Relaxed);
        } else {
            shared.monitor.record_grant(self.number, name, granted, lease);
        }

        if !shared.hold.is_zero() {
            let validity = lease.expires_at.saturating_duration_since(granted);
            schedule.stop.run(self.hold(shared, name, &held, validity)).await;
        } else if shared.shares_locks {
            // An overlap is visible only if other clients can record their grants meanwhile.
            tokio::task::yield_now().await;
        }

        shared.monitor.record_release(self.number, name);
        if let Some(log) = &shared.log
            && due.elapsed() >= MIN_LOGGED_LEASE_AGE
            && let Some(id) = self.client.lock_id(&held)
        {
            log.add_lease(lease_id(id.value.as_str().as_bytes()));
        }

        with_timeout("release", REQUEST_TIMEOUT, self.client.release(held)).await?;
        if let (Some(log), Some(name)) = (&shared.log, unused_name) {
            log.finish_name(name);
        }
        Ok(())
    }

    /// Holds the lock for the configured time, and renews a lease that would not last that long.
    /// Returns early if the lease is lost.
    async fn hold(&mut self, shared: &PoolState, name: usize, held: &C::Held, validity: Duration) {
        let release_at = Instant::now() + shared.hold;
        let interval = validity / RENEWALS_PER_VALIDITY;
        let mut renew_at = Instant::now() + interval;

        while shared.hold >= validity && renew_at < release_at {
            tokio::time::sleep_until(renew_at).await;
            renew_at = Instant::now() + interval.max(RETRY_PAUSE);

            let expiry = match with_timeout("renew", REQUEST_TIMEOUT, self.client.renew(held)).await
            {
                Ok(Some(expiry)) => {
                    shared.recorder.record_renewal(self.number);
                    Some(expiry)
                }
                Ok(None) => self.client.renewed_expiry(held),
                Err(failure) => {
                    shared.record_error(self.number, &failure);
                    if failure.class == ErrorClass::Lost {
                        return;
                    }
                    renew_at = renew_at.min(Instant::now() + RENEWAL_RETRY_PAUSE);
                    None
                }
            };
            if let Some(expiry) = expiry {
                shared.monitor.checkers[name].record_renewal(self.number, expiry);
            }
        }
        tokio::time::sleep_until(release_at).await;
    }
}

async fn with_timeout<T>(
    operation: &'static str,
    timeout: Duration,
    request: impl Future<Output = Result<T, OperationError>>,
) -> Result<T, OperationError> {
    tokio::time::timeout(timeout, request).await.unwrap_or_else(|_| {
        let message = format!("the server sent no response within {timeout:?}");
        Err(OperationError::from_code(operation, Code::DeadlineExceeded, &message))
    })
}

/// The safety checkers for all locks of a worker pool, and the violations that they found.
#[derive(Debug, Default)]
pub struct SafetyMonitor {
    checkers: Vec<SafetyChecker>,
    /// The number of grants of new names, which have no earlier lease or token to compare with.
    new_name_grants: AtomicU64,
    overlaps: AtomicU64,
    tokens_not_rising: AtomicU64,
    invalid_responses: AtomicU64,
    has_failures: AtomicBool,
    violations: Mutex<Vec<String>>,
}

impl SafetyMonitor {
    fn new(names: usize) -> Self {
        Self { checkers: (0..names).map(|_| SafetyChecker::default()).collect(), ..Self::default() }
    }

    fn record_grant(&self, client: usize, name: usize, now: Instant, lease: ObservedLease) {
        let Err(violation) = self.checkers[name].record_grant(client, now, lease) else { return };
        let count = match violation {
            SafetyViolation::Overlap { .. } => &self.overlaps,
            SafetyViolation::TokenNotIncreasing { .. } => &self.tokens_not_rising,
        };
        count.fetch_add(1, Ordering::Relaxed);
        self.keep_example(format!("lock {name}: {violation}"));
    }

    fn record_release(&self, client: usize, name: usize) {
        self.checkers[name].record_release(client);
    }

    fn record_error(&self, failure: &OperationError) {
        self.has_failures.store(true, Ordering::Relaxed);
        if failure.class == ErrorClass::Violation {
            self.invalid_responses.fetch_add(1, Ordering::Relaxed);
            self.keep_example(failure.message.clone());
        }
    }

    fn keep_example(&self, violation: String) {
        let mut violations = self.violations.lock().unwrap_or_else(PoisonError::into_inner);
        if violations.len() < MAX_VIOLATION_EXAMPLES {
            violations.push(violation);
        }
    }

    /// Returns whether any request has failed, even during a warm-up.
    pub fn has_failures(&self) -> bool {
        self.has_failures.load(Ordering::Relaxed)
    }

    /// Returns the numbers of checked grants and of violations so far.
    pub fn checks(&self) -> SafetyChecks {
        let grants: u64 = self.checkers.iter().map(SafetyChecker::grants).sum();
        let names = self.checkers.iter().filter(|checker| checker.grants() > 0).count() as u64;
        let new_names = self.new_name_grants.load(Ordering::Relaxed);

        SafetyChecks {
            grants: grants + new_names,
            names: names + new_names,
            overlaps: self.overlaps.load(Ordering::Relaxed),
            tokens: self.checkers.iter().map(SafetyChecker::tokens_compared).sum(),
            tokens_not_rising: self.tokens_not_rising.load(Ordering::Relaxed),
            senseless_answers: self.invalid_responses.load(Ordering::Relaxed),
            lies: self.violations.lock().unwrap_or_else(PoisonError::into_inner).clone(),
            ..SafetyChecks::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;
    use crate::driver::arrivals::{ArrivalProcess, RateRamp};
    use crate::driver::recorder::CycleStats;

    const SECOND: Duration = Duration::from_secs(1);

    /// A fake client that grants every request. Its token counter can be configured not to
    /// increase.
    struct AlwaysGrantClient {
        tokens: Arc<AtomicU64>,
        increments_tokens: bool,
        every_third_fails: bool,
        calls: u64,
        names: HashSet<String>,
        slow: Arc<AtomicBool>,
    }

    impl LockClient for AlwaysGrantClient {
        type Held = ();

        async fn acquire(&mut self, name: &str) -> Result<((), ObservedLease), OperationError> {
            self.calls += 1;
            self.names.insert(name.to_owned());
            let pause = if self.slow.load(Ordering::Relaxed) { 50 } else { 1 };
            tokio::time::sleep(Duration::from_millis(pause)).await;
            if self.every_third_fails && self.calls.is_multiple_of(3) {
                return Err(OperationError::new(
                    "acquire: unavailable",
                    format!("injected failure on call {}", self.calls),
                ));
            }
            let token = self.tokens.fetch_add(u64::from(self.increments_tokens), Ordering::Relaxed);
            Ok(((), ObservedLease { expires_at: Instant::now() + SECOND, token: Some(token) }))
        }

        async fn release(&mut self, (): ()) -> Result<(), OperationError> {
            Ok(())
        }
    }

    fn pool(
        clients: usize,
        names: NameDistribution,
        hold: Duration,
        increments_tokens: bool,
        every_third_fails: bool,
    ) -> WorkerPool<AlwaysGrantClient> {
        let (tokens, slow) = (Arc::new(AtomicU64::new(1)), Arc::default());
        let clients = (0..clients)
            .map(|_| AlwaysGrantClient {
                tokens: Arc::clone(&tokens),
                increments_tokens,
                every_third_fails,
                calls: 0,
                names: HashSet::new(),
                slow: Arc::clone(&slow),
            })
            .collect();
        WorkerPool::new(
            clients,
            &ClientWorkload { names, prefix: "test".to_owned(), hold, log: None },
        )
    }

    async fn work(pool: &mut impl LoadDriver, mode: LoadMode, time: Duration) -> CycleStats {
        pool.start(&WorkerSchedule {
            mode,
            end: Instant::now() + time,
            ramp: Duration::ZERO,
            wait: Duration::ZERO,
            stop: StopSwitch::default(),
        });
        pool.join().await.unwrap();
        pool.recorder().drain()
    }

    #[tokio::test(start_paused = true)]
    async fn correct_history_is_counted_without_violations() {
        let mut pool = pool(3, NameDistribution::Distinct, Duration::ZERO, true, true);
        let stats = work(&mut pool, LoadMode::Closed, Duration::from_millis(100)).await;
        let calls: u64 = pool.workers.iter().map(|worker| worker.client.calls).sum();
        assert_eq!(
            (stats.completed_cycles() + stats.errors.count(), stats.acquire.count()),
            (calls, stats.completed_cycles())
        );
        assert!(stats.errors.count() > 0 && stats.completed_cycles() > 3, "{stats:?}");
        assert_eq!(pool.take_cycle_counts().iter().sum::<u64>(), stats.completed_cycles());
        assert_eq!(pool.take_cycle_counts(), [0, 0, 0]);
        let checks = pool.monitor().checks();
        assert_eq!(
            (checks.violation_count(), checks.grants, checks.names),
            (0, stats.completed_cycles(), 3)
        );
        assert_eq!(
            checks.tokens,
            checks.grants - 3,
            "the first token of each lock has no predecessor to compare with"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn new_names_never_repeat_and_their_tokens_are_not_compared() {
        let mut names = HashSet::new();
        let mut cycles = 0;
        for _target in 0..2 {
            let mut pool = pool(3, "new".parse().unwrap(), Duration::ZERO, false, false);
            let stats = work(&mut pool, LoadMode::Closed, Duration::from_millis(50)).await;

            let checks = pool.monitor().checks();
            assert_eq!(checks.violation_count(), 0);
            assert_eq!(checks.names, stats.completed_cycles());

            cycles += stats.completed_cycles();
            names.extend(pool.workers.into_iter().flat_map(|worker| worker.client.names));
        }

        assert!(cycles > 6);
        assert_eq!(names.len() as u64, cycles);
    }

    #[tokio::test(start_paused = true)]
    async fn detects_two_holders_of_one_lock() {
        for hold in [Duration::ZERO, Duration::from_millis(5)] {
            let mut pool = pool(2, NameDistribution::One, hold, true, false);
            work(&mut pool, LoadMode::Closed, Duration::from_millis(50)).await;
            let checks = pool.monitor().checks();
            assert!(checks.overlaps > 0 && checks.lies[0].contains("TWO HOLDERS"), "{checks:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_without_a_response_counts_as_failed() {
        struct SilentClient;

        impl LockClient for SilentClient {
            type Held = ();

            async fn acquire(&mut self, _: &str) -> Result<((), ObservedLease), OperationError> {
                std::future::pending().await
            }

            async fn release(&mut self, (): ()) -> Result<(), OperationError> {
                Ok(())
            }
        }

        let workload = ClientWorkload {
            names: NameDistribution::One,
            prefix: String::new(),
            hold: SECOND,
            log: None,
        };
        let mut pool = WorkerPool::new(vec![SilentClient], &workload);
        let stats = work(&mut pool, LoadMode::Closed, SECOND).await;
        assert_eq!(stats.errors.by_kind()[0].kind, "acquire: deadline exceeded");
    }

    #[tokio::test(start_paused = true)]
    async fn detects_overlap_with_a_renewed_lease() {
        /// A fake client that grants 1-second leases and always reports them as renewed.
        struct RenewingClient(Arc<AtomicU64>);

        impl LockClient for RenewingClient {
            type Held = ();

            async fn acquire(&mut self, _: &str) -> Result<((), ObservedLease), OperationError> {
                let token = self.0.fetch_add(1, Ordering::Relaxed);
                // The second grant arrives after the first lease would have expired without a
                // renewal.
                tokio::time::sleep(Duration::from_millis(1_200 * token)).await;
                Ok(((), ObservedLease { expires_at: Instant::now() + SECOND, token: Some(token) }))
            }

            fn renewed_expiry(&self, (): &()) -> Option<Instant> {
                Some(Instant::now() + 60 * SECOND)
            }

            async fn release(&mut self, (): ()) -> Result<(), OperationError> {
                Ok(())
            }
        }

        let tokens = Arc::new(AtomicU64::new(0));
        let clients = vec![RenewingClient(tokens.clone()), RenewingClient(tokens)];
        let workload = ClientWorkload {
            names: NameDistribution::One,
            prefix: "test".to_owned(),
            hold: 5 * SECOND,
            log: None,
        };
        let mut pool = WorkerPool::new(clients, &workload);
        work(&mut pool, LoadMode::Closed, Duration::from_millis(1)).await;
        assert_eq!(pool.monitor().checks().overlaps, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn detects_tokens_that_do_not_increase() {
        let mut pool = pool(1, NameDistribution::One, Duration::ZERO, false, false);
        let stats = work(&mut pool, LoadMode::Closed, Duration::from_millis(50)).await;
        let checks = pool.monitor().checks();
        assert_eq!((checks.overlaps, checks.tokens_not_rising), (0, stats.completed_cycles() - 1));
        assert!(checks.lies.len() <= MAX_VIOLATION_EXAMPLES && checks.violation_count() > 0);
    }

    #[tokio::test(start_paused = true)]
    async fn open_loop_latency_includes_waiting_for_a_client() {
        let mut pool = pool(1, NameDistribution::Distinct, Duration::ZERO, true, false);
        pool.workers[0].client.slow.store(true, Ordering::Relaxed);
        let (started, length) = (Instant::now(), Duration::from_millis(400));
        let arrivals = Arc::new(ArrivalSchedule::new(
            RateRamp::constant(100.0),
            ArrivalProcess::Steady,
            1,
            started,
            length,
        ));
        let stats = work(&mut pool, LoadMode::Open(arrivals.clone()), length).await;
        // A cycle takes 50 ms but one is scheduled every 10 ms, so each waits 40 ms longer than the
        // previous one.
        assert_eq!(stats.completed_cycles(), 8);
        let longest = stats.cycle.percentile_ms(100.0).unwrap();
        assert!((longest - (50.0 + 7.0 * 40.0)).abs() < 5.0, "maximum latency was {longest} ms");
        assert_eq!(arrivals.drain_unstarted(started + length).len(), 39 - 8);
    }
}
