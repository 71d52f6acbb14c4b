//! Detects when the machine is too slow for the timing that the cases assume.

use std::cell::Cell;
use std::time::{Duration, Instant};

use super::network::SETTLE_TIME;
use super::servers::SharedServers;

const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// A probe that times calls to the shared proxies. It involves no client under test.
#[derive(Default)]
pub struct StallDetector {
    last_stall: Cell<Option<Instant>>,
    /// The time by which the last probe exceeded `PROBE_INTERVAL`.
    latency: Cell<Duration>,
    probe_start: Cell<Option<Instant>>,
}

impl StallDetector {
    pub async fn run(&self, servers: &SharedServers) -> ! {
        loop {
            let start = Instant::now();
            self.probe_start.set(Some(start));
            tokio::time::sleep(PROBE_INTERVAL).await;
            let _ = servers.acquire("probe", Duration::ZERO).await;
            servers.has_waiter("probe").await;

            self.latency.set(start.elapsed().saturating_sub(PROBE_INTERVAL));
            if self.is_stalled() {
                self.last_stall.set(Some(Instant::now()));
            }
        }
    }

    pub fn latency(&self) -> Duration {
        self.latency.get()
    }

    fn is_stalled(&self) -> bool {
        self.probe_start.get().is_some_and(|start| start.elapsed() > SETTLE_TIME)
    }

    pub fn has_stalled_since(&self, time: Instant) -> bool {
        self.is_stalled() || self.last_stall.get().is_some_and(|stall| stall > time)
    }
}
