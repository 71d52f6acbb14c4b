//! Keeps clients busy while a test injects faults.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use redlockd::proto::lock_service_client::LockServiceClient;
use tokio::task::JoinHandle;
use tonic::transport::Channel;

use super::until;

/// Clients that each repeat a cycle on a lock of their own until stopped.
pub struct BackgroundLoad {
    stop: Arc<AtomicBool>,
    grants: Arc<AtomicUsize>,
    callers: Vec<JoinHandle<()>>,
}

impl BackgroundLoad {
    /// Starts one caller per client. `cycle` receives the client and its lock name, and returns
    /// whether the lock was granted. A panic in `cycle` fails the test.
    pub fn start<F: Future<Output = bool> + Send + 'static>(
        clients: Vec<LockServiceClient<Channel>>,
        cycle: fn(LockServiceClient<Channel>, String) -> F,
    ) -> Self {
        let mut load = Self { stop: Arc::default(), grants: Arc::default(), callers: Vec::new() };
        for (number, client) in clients.into_iter().enumerate() {
            let stop = load.stop.clone();
            let grants = load.grants.clone();
            load.callers.push(tokio::spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    let is_granted = cycle(client.clone(), format!("load/{number}")).await;
                    grants.fetch_add(is_granted.into(), Ordering::Relaxed);
                }
            }));
        }
        load
    }

    pub fn grants(&self) -> usize {
        self.grants.load(Ordering::Relaxed)
    }

    /// Waits until there have been `total` grants since the start. Panics if a caller has failed.
    pub async fn wait_for_grants(&self, total: usize) {
        until("more grants", || async {
            assert!(!self.callers.iter().any(JoinHandle::is_finished), "a caller has failed");
            (self.grants() >= total).then_some(())
        })
        .await;
    }

    /// Waits for `count` more grants. Panics if a caller has failed.
    pub async fn wait_for_more_grants(&self, count: usize) {
        self.wait_for_grants(self.grants() + count).await;
    }

    /// Lets each caller finish its cycle, and returns the number of grants.
    pub async fn end(self) -> usize {
        self.stop.store(true, Ordering::Relaxed);
        for caller in self.callers {
            caller.await.unwrap();
        }
        self.grants.load(Ordering::Relaxed)
    }
}
