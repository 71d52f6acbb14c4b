//! The Rust client's job driver. It runs as an ignored test, like its `conformance` program.

use std::collections::HashMap;
use std::time::Duration;

use redlockd::client::{AcquireError, Client, Lease, Released, WithLockError};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio_util::sync::CancellationToken;

use crate::conformance::{emit, emit_error, request};

#[derive(Clone, Default)]
struct Job {
    command: Value,
    finish: CancellationToken,
    cancel: CancellationToken,
    shutdown: CancellationToken,
    close: CancellationToken,
}

#[tokio::test]
#[ignore = "the fault table starts it"]
async fn program() {
    // The variable is unset if this runs through a plain `cargo test -- --ignored`.
    let Ok(_) = std::env::var("REDLOCKD_SERVER") else { return };
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    let mut jobs = HashMap::new();

    let read_commands = async {
        while let Some(line) = lines.next_line().await.unwrap() {
            let command: Value = serde_json::from_str(&line).unwrap();
            let new_job = || Job { command: command.clone(), ..Job::default() };
            let job = jobs.entry(command["id"].as_u64()).or_insert_with(new_job);

            match command["do"].as_str().unwrap() {
                // A session that was open before the fault would let the client skip the first
                // proxy.
                "open" => emit(&command, "ready", json!({})),
                "start" => drop(tokio::task::spawn_local(job.clone().run())),
                "finish" => job.finish.cancel(),
                "cancel" => job.cancel.cancel(),
                "shutdown" => job.shutdown.cancel(),
                _ => job.close.cancel(),
            }
        }
    };

    tokio::task::LocalSet::new().run_until(read_commands).await;
}

impl Job {
    async fn run(self) {
        let mut client = None;
        let job = async {
            let builder = Client::builder(self.command["servers"].as_str().unwrap().split(','));
            let Ok(connected) = builder.wait_for_proxy(Duration::from_secs(10)).connect().await
            else {
                return Ok("unavailable");
            };

            let client = client.insert(connected);
            tokio::spawn(self.clone().shut_down_on_request(client.clone()));
            match (self.command["lead"] == true, self.command["stops"] == true) {
                (true, _) => self.lead(client).await,
                (false, true) => self.run_block(client).await,
                (false, false) => self.run_with_guard(client).await,
            }
        };

        match self.cancel.run_until_cancelled(job).await.unwrap_or(Ok("cancelled")) {
            Ok(result) => emit(&self.command, result, json!({})),
            Err(error) => emit_error(&self.command, &error),
        }
        self.close.cancelled().await;
    }

    async fn shut_down_on_request(self, client: Client) {
        if self.close.run_until_cancelled(self.shutdown.cancelled()).await.is_some() {
            client.shutdown().await;
        }
    }

    /// Runs the job's work, and returns the event that reports its success or its failure.
    async fn work(&self, client: &Client, lease: &Lease) -> Result<&'static str, &'static str> {
        let _inner = match self.command["reentrant"] == true {
            true => {
                Some(request(client, &self.command).acquire().await.map_err(|_| "unavailable")?)
            }
            false => None,
        };

        emit(&self.command, "started", json!({}));
        let lost = lease.lost();
        let command = self.command.clone();
        tokio::spawn(async move { emit(&command, "lost", json!({"detail": lost.await.detail})) });

        self.finish.cancelled().await;
        if self.command["failed"] == true { Err("failed") } else { Ok("done") }
    }

    async fn lead(&self, client: &Client) -> Result<&'static str, AcquireError> {
        let mut has_led = false;
        let term = |lease| {
            let is_restart = std::mem::replace(&mut has_led, true);
            async move {
                if !is_restart {
                    return self.work(client, &lease).await;
                }
                emit(&self.command, "started", json!({}));
                Ok("done")
            }
        };
        let (Ok(event) | Err(event)) = client.lead(request(client, &self.command), term).await?;
        Ok(event)
    }

    async fn run_block(&self, client: &Client) -> Result<&'static str, AcquireError> {
        let work = async |lease: &Lease| self.work(client, lease).await;
        match client.with_lock(request(client, &self.command), work).await {
            Ok(Ok(event) | Err(event)) => Ok(event),
            Err(WithLockError::Lost(_)) => Ok("not_held"),
            Err(WithLockError::Acquire(error)) => Err(error),
        }
    }

    /// Runs work that outlasts its loss signal, at which `with_lock` would drop it.
    async fn run_with_guard(&self, client: &Client) -> Result<&'static str, AcquireError> {
        let lease = request(client, &self.command).acquire().await?;
        if let Err(event) = self.work(client, &lease).await {
            let _ = lease.release_at_once().await;
            return Ok(event);
        }

        let was_valid = lease.is_valid();
        let was_stored = lease.release().await != Ok(Released::NotHeld);
        Ok(if was_valid && was_stored { "done" } else { "not_held" })
    }
}
