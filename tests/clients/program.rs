//! A `conformance` program as its driver sees it: commands go in, and what happens comes out, in the order in which it does.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::ops::Range;
use std::process::{ChildStdin, Command, Stdio};
use std::sync::{Arc, Mutex};

use serde_json::{Value, json};

use crate::support::*;

type Lines = Arc<Mutex<Vec<Value>>>;

/// The command to take a lock.
pub fn to_lock(id: u64, name: &str, more: Value) -> Value {
    let mut command = json!({"do": "lock", "id": id, "name": name});
    command.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    command
}

pub struct Program {
    process: Process,
    input: Option<ChildStdin>,
    lines: Lines,
    /// How many of the lines about each command have been looked at.
    seen: HashMap<u64, usize>,
}

impl Program {
    pub fn start(mut command: Command, proxies: &[&Proxy]) -> Self {
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("REDLOCK")) {
            command.env_remove(name);
        }
        let urls: Vec<String> = proxies.iter().map(|proxy| proxy.url()).collect();
        command.env("REDLOCKD_SERVER", urls.join(",")).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = Process::spawn(&mut command);
        let (input, output) = (process.stdin(), process.stdout());
        let lines = Lines::default();
        let heard = lines.clone();
        // It ends with the program's output.
        std::thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                // What runs tests has something to say, too.
                if let Ok(line @ Value::Object(_)) = serde_json::from_str(&line) {
                    heard.lock().unwrap().push(line);
                }
            }
        });
        Self { process, input: Some(input), lines, seen: HashMap::new() }
    }

    pub fn tell(&mut self, command: &Value) {
        writeln!(self.input.as_ref().unwrap(), "{command}").unwrap();
    }

    fn next(&self, id: u64) -> Option<Value> {
        let lines = self.lines.lock().unwrap();
        lines.iter().filter(|line| line["id"] == id).nth(self.seen.get(&id).copied().unwrap_or_default()).cloned()
    }

    /// Whether it was told of the loss of any of these leases.
    pub fn has_lost(&self, ids: &Range<u64>) -> bool {
        let lines = self.lines.lock().unwrap();
        lines.iter().any(|line| line["is"] == "lost" && line["id"].as_u64().is_some_and(|id| ids.contains(&id)))
    }

    /// Waits for what happens next to command `id`.
    pub async fn hear_next(&mut self, id: u64) -> Value {
        let line = until(&format!("a word about command {id}"), || async { self.next(id) }).await;
        *self.seen.entry(id).or_default() += 1;
        line
    }

    /// The same, which has to be `is`.
    pub async fn hear(&mut self, id: u64, is: &str) -> Value {
        let line = self.hear_next(id).await;
        assert_eq!(line["is"], is, "{line}");
        line
    }

    pub async fn ask(&mut self, command: Value, is: &str) -> Value {
        self.tell(&command);
        self.hear(command["id"].as_u64().unwrap(), is).await
    }

    /// Takes a lock, and gives its token.
    pub async fn lock(&mut self, id: u64, name: &str, more: Value) -> u64 {
        self.ask(to_lock(id, name, more), "held").await["token"].as_u64().unwrap()
    }

    /// How long its lease is good for, in milliseconds.
    pub async fn valid_for(&mut self, id: u64) -> u64 {
        let told = self.ask(json!({"do": "valid", "id": id}), "valid").await;
        told["valid_for"].as_u64().unwrap_or_else(|| panic!("{told}"))
    }

    pub async fn release(&mut self, id: u64, is: &str) {
        self.ask(json!({"do": "release", "id": id}), is).await;
    }

    /// Whatever it has to say has been looked at, and with its input it ends well.
    pub async fn end(mut self) {
        self.input = None;
        assert_eq!(self.process.ended().await.code(), Some(0));
    }

    /// It ends as programs do that have no time to give anything back.
    pub fn kill(mut self) {
        self.process.kill();
    }
}
