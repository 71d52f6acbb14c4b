//! Drives a client's `conformance` program: writes JSON commands to its stdin and reads JSON events
//! from its stdout, in order.

use std::borrow::BorrowMut;
use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::ops::Range;
use std::process::{ChildStdin, Command, Stdio};
use std::sync::{Arc, Mutex};

use serde_json::{Value, json};

use crate::support::*;

/// The events of each command ID.
type EventLog = Arc<Mutex<HashMap<u64, Vec<Value>>>>;

/// Builds a `lock` command, merging in the fields of `more`.
pub fn lock_command(id: u64, name: &str, more: Value) -> Value {
    let mut command = json!({"do": "lock", "id": id, "name": name});
    command.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    command
}

/// Handle to a running `conformance` program and the events that it has printed.
pub struct ConformanceDriver {
    pub process: Process,
    input: Option<ChildStdin>,
    lines: EventLog,
    /// Number of events already consumed, per command ID.
    seen: HashMap<u64, usize>,
}

impl ConformanceDriver {
    pub fn start(mut command: impl BorrowMut<Command>, urls: &[String]) -> Self {
        let command = command.borrow_mut();
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("REDLOCK")) {
            // Keep what the scenario has set.
            if !command.get_envs().any(|(own, _)| own == name.as_str()) {
                command.env_remove(name);
            }
        }
        command.env("REDLOCKD_SERVER", urls.join(",")).stdin(Stdio::piped()).stdout(Stdio::piped());

        let mut process = Process::spawn(command);
        let input = process.stdin();
        let output = process.stdout();

        let lines = EventLog::default();
        let received = lines.clone();
        // The thread exits when the program closes its stdout.
        std::thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                // Skip the lines that the Rust test harness prints.
                if let Ok(line @ Value::Object(_)) = serde_json::from_str(&line) {
                    let id = line["id"].as_u64().unwrap();
                    received.lock().unwrap().entry(id).or_default().push(line);
                }
            }
        });

        Self { process, input: Some(input), lines, seen: HashMap::new() }
    }

    pub fn send(&self, command: &Value) {
        self.try_send(command).unwrap();
    }

    /// Sends a command. Fails if the program has exited.
    pub fn try_send(&self, command: &Value) -> std::io::Result<()> {
        self.input.as_ref().unwrap().write_all(format!("{command}\n").as_bytes())
    }

    /// Returns the types of all events of command `id` so far.
    pub fn event_types(&self, id: u64) -> Vec<String> {
        let lines = self.lines.lock().unwrap();
        let events = lines.get(&id).into_iter().flatten();
        events.map(|event| event["is"].as_str().unwrap().to_owned()).collect()
    }

    /// Returns the next event of command `id` without consuming it, if the program has printed one.
    pub fn pending_event(&self, id: u64) -> Option<Value> {
        let lines = self.lines.lock().unwrap();
        lines.get(&id)?.get(self.seen.get(&id).copied().unwrap_or_default()).cloned()
    }

    /// Returns whether the program has reported any of these leases as lost.
    pub fn has_lost(&self, ids: &Range<u64>) -> bool {
        ids.clone().any(|id| self.event_types(id).iter().any(|is| is == "lost"))
    }

    /// Waits for the next event of command `id`.
    pub async fn next_event(&mut self, id: u64) -> Value {
        let line =
            until(&format!("an event of command {id}"), || async { self.pending_event(id) }).await;
        *self.seen.entry(id).or_default() += 1;
        line
    }

    /// Waits for the next event of command `id` and asserts that its type is `is`.
    pub async fn expect_event(&mut self, id: u64, is: &str) -> Value {
        let line = self.next_event(id).await;
        assert_eq!(line["is"], is, "{line}");
        line
    }

    pub async fn send_and_expect(&mut self, command: Value, is: &str) -> Value {
        self.send(&command);
        self.expect_event(command["id"].as_u64().unwrap(), is).await
    }

    /// Acquires a lock and returns its fencing token.
    pub async fn lock(&mut self, id: u64, name: &str, more: Value) -> u64 {
        self.send_and_expect(lock_command(id, name, more), "held").await["token"].as_u64().unwrap()
    }

    /// Returns the remaining validity of lease `id`, in milliseconds.
    pub async fn valid_for(&mut self, id: u64) -> u64 {
        let event = self.send_and_expect(json!({"do": "valid", "id": id}), "valid").await;
        event["valid_for"].as_u64().unwrap_or_else(|| panic!("{event}"))
    }

    pub async fn release(&mut self, id: u64, is: &str) {
        self.send_and_expect(json!({"do": "release", "id": id}), is).await;
    }

    /// Releases a lease whose work has failed, which also ends its `at_most_every` period.
    pub async fn release_after_failure(&mut self, id: u64) {
        self.send_and_expect(json!({"do": "release", "id": id, "failed": true}), "released").await;
    }

    /// Releases a lease whose lock is gone, and asserts that the program reports this. The loss
    /// signal may come first.
    pub async fn release_lost(&mut self, id: u64) {
        self.send(&json!({"do": "release", "id": id}));
        let mut event = self.next_event(id).await;
        if event["is"] == "lost" {
            event = self.next_event(id).await;
        }
        assert_eq!(event["is"], "not_held", "{event}");
    }

    /// Asserts that the next event reports lease `id` as lost and that the lease is then invalid.
    /// Returns the milliseconds that were left at the loss.
    pub async fn expect_loss(&mut self, id: u64) -> u64 {
        let lost = self.expect_event(id, "lost").await;
        assert!(!lost["detail"].as_str().unwrap().is_empty(), "{lost}");
        assert_eq!(self.valid_for(id).await, 0);
        lost["valid_for"].as_u64().unwrap_or_else(|| panic!("{lost}"))
    }

    /// Releases a lock by its name, and returns whether it was held.
    pub async fn force_release(&mut self, id: u64, name: &str) -> bool {
        let command = json!({"do": "force_release", "id": id, "name": name});
        self.send_and_expect(command, "forced").await["was_held"].as_bool().unwrap()
    }

    /// Cancels a pending acquire or resigns leadership.
    pub fn cancel(&self, id: u64) {
        self.send(&json!({"do": "cancel", "id": id}));
    }

    /// Closes the program's stdin and asserts that it exits with code 0.
    pub async fn end(mut self) {
        self.input = None;
        assert_eq!(self.process.wait_for_exit().await.code(), Some(0));
    }

    /// Kills the program, so that it cannot release its leases.
    pub fn kill(mut self) {
        self.process.kill();
    }
}
