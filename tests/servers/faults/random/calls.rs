//! Sends a client's requests to proxies with random timeouts, and records each call in the history.

use std::time::{Duration, Instant};

use rand::RngExt;
use rand::seq::IteratorRandom;
use redlockd::proto::lock_service_client::LockServiceClient;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use super::clients::Client;
use super::lease_history::Exchange;
use super::plan::PROXIES;
use crate::oracle::history::Call;

/// The extra time after which a call counts as hung. It is generous because speed is not tested.
const HANG_THRESHOLD: Duration = Duration::from_secs(30);

/// The way in which a client limits its wait for a response.
#[derive(Clone, Copy)]
pub enum TimeoutMode {
    /// The client waits indefinitely.
    Endless,
    /// The client drops the call after this time, without sending a deadline.
    Drops(Duration),
    /// The client sends this time to the proxy as a gRPC deadline.
    Deadline(Duration),
}

impl Client {
    pub fn channel(&self, proxy: usize) -> Channel {
        self.proxies.lock().unwrap()[proxy].clone()
    }

    /// Returns the index and channel of a random proxy other than `except`.
    pub fn random_channel(&mut self, except: Option<usize>) -> (usize, Channel) {
        let index = (0..PROXIES)
            .filter(|index| Some(*index) != except)
            .choose(&mut self.rng)
            .expect("another proxy");
        (index, self.channel(index))
    }

    /// Returns the index and lock client of a random proxy other than `except`.
    pub fn random_proxy(&mut self, except: Option<usize>) -> (usize, LockServiceClient<Channel>) {
        let (index, channel) = self.random_channel(except);
        (index, LockServiceClient::new(channel))
    }

    /// Makes a call that does not wait for a lock, with a random timeout.
    pub async fn exchange<M, T>(
        &mut self,
        what: String,
        proxy: usize,
        message: Request<M>,
        call: impl AsyncFnOnce(Request<M>) -> Result<Response<T>, Status>,
    ) -> Result<(T, Exchange), &'static str> {
        let timeout_mode = self.random_timeout();
        let sent = Instant::now();
        let response = self
            .call(
                format!("{what} at proxy {}", proxy + 1),
                Duration::ZERO,
                timeout_mode,
                message,
                call,
            )
            .await?;
        Ok((response, self.record.exchange(proxy, sent)))
    }

    pub fn random_timeout(&mut self) -> TimeoutMode {
        let limit = Duration::from_millis(self.rng.random_range(20..4_000));
        match self.rng.random_range(0..4) {
            0 => TimeoutMode::Drops(limit),
            1 => TimeoutMode::Deadline(limit),
            _ => TimeoutMode::Endless,
        }
    }

    /// Makes a call and records it. The response is due within `wait`, unless the client times out
    /// first.
    pub async fn call<M, T>(
        &self,
        what: String,
        wait: Duration,
        timeout_mode: TimeoutMode,
        mut message: Request<M>,
        call: impl AsyncFnOnce(Request<M>) -> Result<Response<T>, Status>,
    ) -> Result<T, &'static str> {
        let sent = Instant::now();
        let (limit, due) = match timeout_mode {
            TimeoutMode::Endless => (wait + HANG_THRESHOLD, wait + HANG_THRESHOLD),
            TimeoutMode::Drops(limit) => (limit, limit + HANG_THRESHOLD),
            TimeoutMode::Deadline(deadline) => {
                message.set_timeout(deadline);
                (deadline + HANG_THRESHOLD, deadline + HANG_THRESHOLD)
            }
        };

        let outcome = timeout(limit, call(message)).await;
        let hangs = outcome.is_err() && !matches!(timeout_mode, TimeoutMode::Drops(_));
        let answered = (!hangs).then(|| self.record.now());
        self.record.call(Call {
            what: format!("{}: {what}", self.name),
            sent: self.record.at(sent),
            answered,
            due: self.record.at(sent + due),
        });

        match outcome {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(outcome_label(&status)),
            Err(_) => Err("given up by the client"),
        }
    }
}

/// Returns the label under which a gRPC error is counted.
fn outcome_label(status: &Status) -> &'static str {
    match status.code() {
        Code::Unavailable if status.message().is_empty() || status.details().is_empty() => {
            "connection lost"
        }
        Code::Unavailable => "UNAVAILABLE",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::Cancelled => "CANCELLED",
        Code::Unknown | Code::Internal => "connection lost",
        _ => panic!("no client asks for this: {status:?}"),
    }
}
