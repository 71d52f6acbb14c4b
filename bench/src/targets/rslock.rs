//! The `rslock` benchmark target: a client-side Redlock library without fencing tokens.

use std::time::Duration;

use redis::Client as Node;
use rslock::{Lock, LockError, LockManager};
use tokio::time::Instant;

use crate::Error;
use crate::targets::client::{LockClient, LockOptions, ObservedLease, OperationError};

/// A benchmark client that uses the rslock library.
pub struct RslockClient {
    manager: LockManager,
    options: LockOptions,
    shares_locks: bool,
}

/// Creates `count` clients that share one lock manager, and therefore one connection per node, as
/// the library intends.
///
/// With a wait timeout, the clients repeat the library's default retry policy: three attempts with
/// a random pause of up to 200 ms after each. Without one, they make a single attempt, because a
/// retry would hide the failure.
///
/// rslock returns the same error for a held lock as for unreachable nodes. It counts as contention
/// only with `shares_locks`, which means that several clients request the same lock.
pub fn clients(
    nodes: &[String],
    count: usize,
    options: LockOptions,
    shares_locks: bool,
) -> Result<Vec<RslockClient>, Error> {
    let nodes: Vec<Node> =
        nodes.iter().map(|url| Node::open(url.as_str())).collect::<Result<_, _>>()?;
    let mut manager = LockManager::from_clients(nodes);
    if options.wait.is_zero() {
        manager.set_retry(1, Duration::from_millis(1));
    }

    Ok((0..count)
        .map(|_| RslockClient { manager: manager.clone(), options, shares_locks })
        .collect())
}

/// Returns the key of a lock. Its prefix keeps a leftover from being attributed to the proxy.
pub fn key(name: &str) -> String {
    format!("rslock:{name}")
}

impl LockClient for RslockClient {
    type Held = Lock;

    async fn acquire(&mut self, name: &str) -> Result<(Lock, ObservedLease), OperationError> {
        let key = key(name);
        let started = Instant::now();

        loop {
            match self.manager.lock(key.as_str(), self.options.ttl).await {
                Ok(lock) if lock.validity_time == 0 => {
                    return Err(OperationError::invalid_response(
                        "lock: rslock returned a lock with a validity of 0 ms",
                    ));
                }
                Ok(lock) => {
                    let validity = Duration::from_millis(lock.validity_time as u64);
                    return Ok((
                        lock,
                        ObservedLease { expires_at: Instant::now() + validity, token: None },
                    ));
                }
                Err(_) if started.elapsed() < self.options.wait => {}
                Err(LockError::Unavailable) if self.shares_locks => {
                    return Err(OperationError::contended());
                }
                Err(error) => {
                    return Err(OperationError::new("lock: not taken", format!("lock: {error}")));
                }
            }
        }
    }

    async fn renew(&mut self, lock: &Lock) -> Result<Option<Instant>, OperationError> {
        let sent = Instant::now();
        match self.manager.extend(lock, self.options.ttl).await {
            Ok(renewed) => Ok(Some(sent + Duration::from_millis(renewed.validity_time as u64))),
            Err(error) => Err(OperationError::new("extend: failed", format!("extend: {error}"))),
        }
    }

    async fn release(&mut self, lock: Lock) -> Result<(), OperationError> {
        // rslock does not report whether the release succeeded.
        lock.release().await;
        Ok(())
    }
}
