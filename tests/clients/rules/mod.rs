//! Conformance scenarios that need no network, so that a test double must pass them too. The
//! competing client is a second client in the `conformance` program.

mod best_effort_token;
mod election;
mod lock_types;
mod ownership;
mod random_calls;
mod reentry;
mod validation;
mod waiting;

use std::time::{Duration, Instant};

use serde_json::{Value, json};

pub use self::best_effort_token::*;
pub use self::election::*;
pub use self::lock_types::*;
pub use self::ownership::*;
pub use self::random_calls::*;
pub use self::reentry::*;
pub use self::validation::*;
pub use self::waiting::*;
use crate::driver::{ConformanceDriver, lock_command};
use crate::fixture::{LONG_MS, Servers, TTL, TTL_MS};
use crate::languages::Program;
use crate::support::*;

/// A client's program, with either real servers or the client's test double.
pub struct RuleFixture {
    driver: ConformanceDriver,
    /// `None` for a test double.
    servers: Option<Servers>,
    /// The last command ID that the fixture chose. Scenarios use IDs below 1,000.
    last_id: u64,
}

/// Adds the fields of `more` to `options`.
fn with(mut options: Value, more: Value) -> Value {
    options.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    options
}

impl RuleFixture {
    pub async fn with_proxies(program: Program) -> Self {
        Self::with_servers(Servers::start(&program).await, program)
    }

    pub async fn with_counter_server(program: Program) -> Self {
        let deployment = Deployment::nodes(3).patient().counter_server().start().await;
        let Deployment { cluster, proxy: first } = deployment;
        let second = cluster.proxy().start().await;
        Self::with_servers(Servers::with_proxies(&program, cluster, first, second).await, program)
    }

    fn with_servers(servers: Servers, program: Program) -> Self {
        Self {
            driver: ConformanceDriver::start(program.command, &servers.urls()),
            servers: Some(servers),
            last_id: 1_000,
        }
    }

    pub async fn with_double(mut program: Program) -> Self {
        program.command.env("CONFORMANCE_DOUBLE", "1");
        Self {
            driver: ConformanceDriver::start(program.command, &[]),
            servers: None,
            last_id: 1_000,
        }
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Sends a command under a new ID, and returns its event.
    async fn call(&mut self, command: Value, is: &str) -> Value {
        let command = with(command, json!({"id": self.next_id()}));
        self.driver.send_and_expect(command, is).await
    }

    /// Requests a lock with the competing client, whose owner label is `ann`. Returns the ID.
    fn send_rival(&mut self, name: &str, options: Value) -> u64 {
        let id = self.next_id();
        let options = with(json!({"rival": true, "owner": "ann", "ttl": LONG_MS}), options);
        self.driver.send(&lock_command(id, name, options));
        id
    }

    /// Acquires a lock with the competing client, and returns the ID.
    async fn rival_holds(&mut self, name: &str, options: Value) -> u64 {
        let id = self.send_rival(name, with(json!({"wait": LONG_MS}), options));
        self.driver.expect_event(id, "held").await;
        id
    }

    /// Asserts that the competing client cannot get a lock, and returns its `contended` event.
    async fn assert_taken(&mut self, name: &str, options: Value) -> Value {
        let id = self.send_rival(name, options);
        self.driver.expect_event(id, "contended").await
    }

    /// Asserts that the competing client gets a lock, and releases it.
    async fn assert_free(&mut self, name: &str, options: Value) {
        let id = self.rival_holds(name, options).await;
        self.driver.release(id, "released").await;
    }

    /// Asserts that the waiting request `id` gets its lock with a fencing token greater than
    /// `above`.
    async fn assert_acquires(&mut self, id: u64, above: u64) {
        let event = self.driver.expect_event(id, "held").await;
        assert!(event["token"].as_u64().unwrap() > above, "{event} after token {above}");
    }

    /// Asserts repeatedly, for the duration `time`, that lease `id` is valid and `waiter` waits.
    async fn assert_held_for(&mut self, id: u64, waiter: u64, time: Duration) {
        let started = Instant::now();
        while started.elapsed() < time {
            assert!(self.driver.valid_for(id).await > 0);
            assert_eq!(self.driver.pending_event(waiter), None, "two clients hold the lock");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Returns the owner label that `leader` reports, or `null`.
    async fn leader(&mut self, name: &str) -> Value {
        self.call(json!({"do": "leader", "name": name}), "leader").await["owner"].clone()
    }

    /// Waits until the first proxy has exactly `waiters` waiting clients. A double has no such
    /// count.
    async fn wait_for_waiters(&self, waiters: u32) {
        if let Some(servers) = &self.servers {
            servers.wait_for_waiters(waiters).await;
        }
    }

    /// Ends the exclusive lease on `name` without its holder's consent.
    async fn lose(&mut self, name: &str) {
        match &self.servers {
            Some(servers) => servers.delete_keys(name),
            None => drop(self.call(json!({"do": "lose", "name": name}), "done").await),
        }
    }

    async fn start_outage(&mut self) {
        match &mut self.servers {
            Some(servers) => servers.cluster.nodes.iter_mut().for_each(Redis::kill),
            None => drop(self.call(json!({"do": "outage", "on": true}), "done").await),
        }
    }

    /// Asserts that the program exits cleanly and leaves no lock behind.
    async fn finish(self) {
        self.driver.end().await;
        if let Some(servers) = self.servers {
            servers.cluster.wait_for_no_keys().await;
        }
    }
}
