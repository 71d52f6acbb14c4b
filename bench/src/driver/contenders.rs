//! Runs clients that compete for one lock. Each client acquires the lock, releases it and repeats
//! until the window ends.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::Error;
use crate::driver::checker::SafetyChecker;
use crate::stats::micros;
use crate::targets::DEFAULT_TTL;
use crate::targets::client::{LockClient, LockOptions};

/// The clients' wait timeout, long enough that it does not expire during a normal measurement.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The TTL and wait timeout for contention benchmarks.
pub const LOCK_OPTIONS: LockOptions = LockOptions { ttl: DEFAULT_TTL, wait: WAIT_TIMEOUT };

/// The extra time, beyond the wait timeout, that the last waiter gets to finish after a window
/// ends.
const COMPLETION_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// The pause after a failed cycle, which prevents a busy loop while the target is down.
const ERROR_BACKOFF: Duration = Duration::from_millis(10);

/// The maximum number of failure messages kept per client.
const MAX_FAILURE_EXAMPLES: usize = 3;

/// The ratio of the hold time to the interval between the clients' first acquires. The interval
/// gives them a definite order of arrival.
const START_INTERVAL_DIVISOR: u32 = 10;

/// A group of benchmark clients that compete for the same lock.
pub struct LockContenders<C> {
    name: Arc<str>,
    clients: Vec<C>,
    checker: Arc<SafetyChecker>,
    /// The time for which each client holds the lock.
    hold: Duration,
}

/// The start and the end of a successful acquire.
#[derive(Clone, Copy, Debug)]
pub struct TimedAcquire {
    pub started: Instant,
    pub granted: Instant,
}

/// The grants, wait times and failures from one window of lock contention.
#[derive(Debug, Default)]
pub struct ContentionStats {
    /// The length of the window during which clients started new acquires.
    pub duration: Duration,
    /// The number of grants per client within the window.
    pub grants: Vec<u64>,
    /// The wait times in microseconds of all successful acquires that started in the window.
    /// Includes those that ended after it, so that long waits are not dropped.
    pub waits_us: Vec<u32>,
    /// The acquires of `waits_us`, except those whose cycle failed.
    pub acquires: Vec<TimedAcquire>,
    /// The number of cycles that failed or violated a safety guarantee.
    pub failures: u64,
    /// The first few failure messages of each client.
    pub failure_examples: Vec<String>,
}

impl ContentionStats {
    /// Returns the number of grants per second, summed over all clients.
    pub fn grants_per_s(&self) -> f64 {
        self.grants.iter().sum::<u64>() as f64 / self.duration.as_secs_f64()
    }
}

impl<C: LockClient> LockContenders<C> {
    /// Creates a group of clients that compete for the lock `name`, and release it immediately.
    pub fn new(name: &str, clients: Vec<C>) -> Self {
        Self { name: name.into(), clients, checker: Arc::default(), hold: Duration::ZERO }
    }

    /// Makes each client hold the lock for `hold`.
    pub fn holding_for(self, hold: Duration) -> Self {
        Self { hold, ..self }
    }

    /// Returns the safety checker that observes this lock.
    pub fn checker(&self) -> Arc<SafetyChecker> {
        self.checker.clone()
    }

    /// Runs the clients for `time`, then waits until all of them have released the lock.
    pub async fn run(&mut self, time: Duration) -> Result<ContentionStats, Error> {
        let end = Instant::now() + time;
        let mut tasks = JoinSet::new();
        for (number, client) in self.clients.drain(..).enumerate() {
            let checker = self.checker.clone();
            tasks.spawn(run_client(client, self.name.clone(), number, checker, self.hold, end));
        }

        let timeout = WAIT_TIMEOUT + COMPLETION_GRACE_PERIOD;
        let all = tokio::time::timeout_at(end + timeout, async {
            let mut done = Vec::new();
            while let Some(client) = tasks.join_next().await {
                done.push(client?);
            }
            Ok::<_, Error>(done)
        });
        let mut all = all.await.map_err(|_| {
            format!(
                "a client was still acquiring or releasing the lock {timeout:?} after the \
                 measurement window ended"
            )
        })??;

        all.sort_by_key(|(number, _, _)| *number);
        let mut sum = ContentionStats { duration: time, ..ContentionStats::default() };
        for (_, client, stats) in all {
            self.clients.push(client);
            sum.add(stats);
        }
        Ok(sum)
    }
}

impl ContentionStats {
    /// Merges the statistics of one more client into these.
    fn add(&mut self, one: Self) {
        self.grants.extend(one.grants);
        self.waits_us.extend(one.waits_us);
        self.acquires.extend(one.acquires);
        self.failures += one.failures;
        self.failure_examples.extend(one.failure_examples);
    }
}

async fn run_client<C: LockClient>(
    mut client: C,
    name: Arc<str>,
    number: usize,
    checker: Arc<SafetyChecker>,
    hold: Duration,
    end: Instant,
) -> (usize, C, ContentionStats) {
    pause(hold / START_INTERVAL_DIVISOR * number as u32).await;

    let mut stats = ContentionStats::default();
    let mut grants = 0;
    while Instant::now() < end {
        match run_cycle(&mut client, &name, number, &checker, hold, &mut stats.waits_us).await {
            Ok(acquire) => {
                grants += u64::from(acquire.granted < end);
                stats.acquires.push(acquire);
            }
            Err(message) => {
                stats.failures += 1;
                if stats.failure_examples.len() < MAX_FAILURE_EXAMPLES {
                    stats.failure_examples.push(message);
                }
                tokio::time::sleep(ERROR_BACKOFF).await;
            }
        }
    }

    stats.grants.push(grants);
    (number, client, stats)
}

/// Sleeps for `time`. Zero returns at once, whereas a timer would wait for its next tick.
async fn pause(time: Duration) {
    if !time.is_zero() {
        tokio::time::sleep(time).await;
    }
}

/// Acquires the lock, holds it for `hold` and releases it.
async fn run_cycle<C: LockClient>(
    client: &mut C,
    name: &str,
    number: usize,
    checker: &SafetyChecker,
    hold: Duration,
    waits_us: &mut Vec<u32>,
) -> Result<TimedAcquire, String> {
    let started = Instant::now();
    let (held, lease) = client.acquire(name).await.map_err(|failure| failure.message)?;
    let granted = Instant::now();
    waits_us.push(micros(granted - started));

    let check_result = checker.record_grant(number, granted, lease);
    pause(hold).await;
    checker.record_release(number);
    // Release the lock even if the grant violated a safety guarantee.
    client.release(held).await.map_err(|failure| failure.message)?;
    check_result
        .map(|()| TimedAcquire { started, granted })
        .map_err(|violation| violation.to_string())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use tokio::sync::{Mutex, OwnedMutexGuard};

    use super::*;
    use crate::targets::client::{ObservedLease, OperationError};

    /// A client of an in-process FIFO lock.
    struct FairLockClient {
        lock: Arc<Mutex<()>>,
        token: Arc<AtomicU64>,
    }

    impl LockClient for FairLockClient {
        type Held = OwnedMutexGuard<()>;

        async fn acquire(
            &mut self,
            _: &str,
        ) -> Result<(Self::Held, ObservedLease), OperationError> {
            let held = self.lock.clone().lock_owned().await;
            let token = Some(self.token.fetch_add(1, Ordering::SeqCst));
            Ok((held, ObservedLease { expires_at: Instant::now() + WAIT_TIMEOUT, token }))
        }

        async fn release(&mut self, held: Self::Held) -> Result<(), OperationError> {
            tokio::time::sleep(Duration::from_millis(1)).await;
            drop(held);
            Ok(())
        }
    }

    fn fair(clients: usize, first_token: u64) -> LockContenders<FairLockClient> {
        let (lock, token) = (Arc::default(), Arc::new(AtomicU64::new(first_token)));
        let client = |_| FairLockClient { lock: Arc::clone(&lock), token: Arc::clone(&token) };
        LockContenders::new("x", (0..clients).map(client).collect())
    }

    #[tokio::test(start_paused = true)]
    async fn every_wait_is_kept_and_grants_count_within_the_time() {
        let mut contenders = fair(4, 1);
        let stats = contenders.run(Duration::from_millis(100)).await.unwrap();
        assert_eq!((stats.failures, stats.grants.len()), (0, 4), "{stats:?}");
        let grants: u64 = stats.grants.iter().sum();
        // Clients that were still waiting when the window ended got the lock afterwards.
        assert!(grants > 4 && stats.waits_us.len() as u64 > grants, "{stats:?}");
        assert_eq!(contenders.checker().grants(), stats.waits_us.len() as u64);
        assert_eq!(
            contenders.clients.len(),
            4,
            "the clients should be available for the next window"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn safety_violation_counts_as_a_failure() {
        // The token counter wraps, so the second token is 0.
        let mut contenders = fair(1, u64::MAX);
        let failures = contenders.run(Duration::from_millis(20)).await.unwrap().failure_examples;
        assert_eq!(
            failures[0],
            format!("fencing token 0 is NOT GREATER than the previous token {}", u64::MAX)
        );
    }
}
