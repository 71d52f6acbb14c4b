//! Splits a simulated client's wait into several requests, as the real clients do
//! (`docs/design/protocol/clients.md`).

use std::sync::Arc;
use std::time::Duration;

use redlockd_engine::lease::HoldMode;

use super::client::{Client, Outcome};
use super::proxy::LockRequest;
use crate::oracle::history::{RunTime, WriterWait};

impl Client {
    /// Acquires a lock with requests that each wait for at most `request_length`.
    ///
    /// `timeout` is for the whole wait, and each request gets the same time beyond its own wait.
    /// `want` keeps the number of the last attempt. Without a request ID, the wait is not split.
    pub async fn acquire_with_split_wait(
        self: &Arc<Self>,
        proxy: usize,
        want: &mut LockRequest,
        request_length: Duration,
        timeout: Duration,
    ) -> Outcome {
        if want.request.is_none() || timeout <= want.wait {
            return self.acquire(proxy, want, timeout, None).await;
        }

        let allowance = timeout - want.wait;
        let (started, first_sent) = (self.world.shared.now(), self.clock.now());
        let mut further_wait = want.wait;

        loop {
            let wait = further_wait.min(request_length);
            further_wait -= wait;
            let waited = self.clock.now() - first_sent;
            let part = LockRequest { wait, waited, further_wait, ..want.clone() };

            let outcome = self.acquire(proxy, &part, wait + allowance, None).await;
            if further_wait.is_zero() || !matches!(outcome, Outcome::Refused) {
                self.record_writer_wait(want, started);
                return outcome;
            }
            if let Some((_, attempt)) = &mut want.request {
                *attempt += 1;
            }
        }
    }

    fn record_writer_wait(&self, want: &LockRequest, from: RunTime) {
        let until = self.world.shared.now();
        let keys = want.required_keys().into_iter();
        let waits =
            keys.filter(|key| key.mode == HoldMode::Exclusive && key.slots == 1).map(|key| {
                WriterWait {
                    name: key.name.as_str().to_owned(),
                    client: self.label.clone(),
                    from,
                    until,
                }
            });
        self.world.shared.state().history.writer_waits.extend(waits);
    }
}
