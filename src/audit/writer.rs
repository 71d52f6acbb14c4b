//! The thread that writes: many lines at a time, equal ones counted, and a word for those that are missing.

use std::collections::HashMap;
use std::io::{self, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};
use tracing::{info, warn};

use crate::metrics::Metrics;
use crate::node::env::Env;

use super::target::Target;
use super::{Fields, Line, Order};

/// Lines that are like one before are counted for so long.
const TOGETHER: Duration = Duration::from_secs(10);

/// So many kinds of them; others have a line each.
const KINDS: usize = 1_024;

/// Between looks whether something is to be told that nothing new leads to.
const TICK: Duration = Duration::from_secs(1);

/// After it has written all that there was: to be woken for each line would cost the thread that serves a system call each.
const GATHER: Duration = Duration::from_millis(5);

/// Written at a time.
const PIECE: usize = 64 * 1024;

pub(super) struct Writer {
    target: Target,
    proxy: Value,
    /// How the last line began, and in which millisecond: the next ones are mostly of the same.
    head: (Option<u128>, String),
    /// Lines like these were told not long ago.
    told: HashMap<String, Told>,
    buffer: Vec<u8>,
    dropped: Arc<AtomicU64>,
    /// The last piece could not be written.
    is_broken: bool,
    /// The file ends in the middle of a line.
    is_torn: bool,
    env: Arc<dyn Env>,
    metrics: Arc<Metrics>,
}

struct Told {
    /// The last of them.
    line: Line,
    since: SystemTime,
    /// That have no line yet.
    more: u64,
}

impl Writer {
    pub fn new(target: Target, proxy: &str, dropped: Arc<AtomicU64>, env: Arc<dyn Env>, metrics: Arc<Metrics>) -> Self {
        let (told, buffer) = (HashMap::new(), Vec::with_capacity(PIECE));
        Self {
            target,
            proxy: json!(proxy),
            head: (None, String::new()),
            told,
            buffer,
            dropped,
            is_broken: false,
            is_torn: false,
            env,
            metrics,
        }
    }

    /// Ends when none is left who could tell more.
    pub fn run(mut self, orders: &Receiver<Order>) {
        loop {
            let order = orders.recv_timeout(TICK);
            let is_last = matches!(order, Err(RecvTimeoutError::Disconnected));
            let mut next = order.ok();
            while let Some(order) = next.take() {
                self.obey(order);
                next = if self.buffer.len() < PIECE { orders.try_recv().ok() } else { None };
            }
            let has_all = self.buffer.len() < PIECE;
            self.tell_of_more(is_last);
            // It has said so, and counted what is missing.
            if self.flush().is_ok() {
                self.tell_of_a_gap();
            }
            if is_last {
                return;
            }
            if has_all {
                std::thread::sleep(GATHER);
            }
        }
    }

    fn obey(&mut self, order: Order) {
        match order {
            Order::Write(line) => self.take(line),
            Order::Ensure(line, told) => {
                // What was before it stands before it.
                self.tell_of_more(true);
                self.put(&line, 1);
                // The caller may be gone.
                let _ = told.send(self.flush());
            }
            Order::Look => {
                if let Err(error) = self.target.look() {
                    warn!(%error, "the audit file can not be opened anew; lines go to the one from before");
                }
            }
        }
    }

    fn take(&mut self, line: Line) {
        let Some(like) = &line.like else { return self.put(&line, 1) };
        if let Some(told) = self.told.get_mut(like) {
            (told.more, told.line) = (told.more + 1, line);
            return;
        }
        if self.told.len() < KINDS {
            self.told.insert(like.clone(), Told { line: line.clone(), since: line.at, more: 0 });
        }
        self.put(&line, 1);
    }

    /// Of lines that were counted, when that was for long enough.
    fn tell_of_more(&mut self, all: bool) {
        let now = self.env.wall_clock();
        // A clock that was set back has them told at once.
        let is_over =
            |told: &Told| all || now.duration_since(told.since).is_ok_and(|since| since >= TOGETHER) || now < told.since;
        let over: Vec<String> = self.told.iter().filter(|(_, told)| is_over(told)).map(|(like, _)| like.clone()).collect();
        for like in over {
            if let Some(Told { line, more: more @ 1.., .. }) = self.told.remove(&like) {
                self.put(&line, more);
            }
        }
    }

    /// Says how many lines are missing, once there is room for that.
    fn tell_of_a_gap(&mut self) {
        let missing = self.dropped.swap(0, Ordering::Relaxed);
        if missing > 0 {
            self.put(&Line { event: "gap", facts: Fields::default(), like: None, at: self.env.wall_clock() }, missing);
            if self.write().is_err() {
                self.dropped.fetch_add(missing, Ordering::Relaxed);
            }
        }
    }

    fn put(&mut self, line: &Line, count: u64) {
        let ms = line.at.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        if self.head.0 != Some(ms) {
            let time = humantime::format_rfc3339_millis(line.at);
            self.head = (Some(ms), format!(r#"{{"time":"{time}","proxy":{},"event":""#, self.proxy));
        }
        let out = &mut self.buffer;
        // Events are words of ours, with nothing to escape.
        [self.head.1.as_bytes(), line.event.as_bytes(), b"\"", line.facts.as_bytes()]
            .iter()
            .for_each(|part| out.extend_from_slice(part));
        if line.like.is_some() || line.event == "gap" {
            // Memory takes everything.
            let _ = write!(out, r#","count":{count}"#);
        }
        out.extend_from_slice(b"}\n");
    }

    fn flush(&mut self) -> Result<(), String> {
        self.write().map_err(|(lost, error)| {
            self.dropped.fetch_add(lost, Ordering::Relaxed);
            self.metrics.audit_dropped(lost);
            error.to_string()
        })
    }

    /// Writes what there is. Else how many lines of it are missing now.
    fn write(&mut self) -> Result<(), (u64, io::Error)> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        if self.is_torn {
            // Else the first line would go on where the last one stopped.
            self.buffer.insert(0, b'\n');
        }
        let (written, outcome) = self.target.write(&self.buffer);
        let (there, lost) = self.buffer.split_at(written);
        self.is_torn = there.last().map_or(self.is_torn, |last| *last != b'\n');
        let lost = lost.iter().filter(|byte| **byte == b'\n').count() as u64;
        self.buffer.clear();
        match (std::mem::replace(&mut self.is_broken, outcome.is_err()), &outcome) {
            (false, Err(error)) => warn!(%error, "the audit file can not be written: its lines are counted until it can"),
            (true, Ok(())) => info!("the audit file can be written again"),
            _ => {}
        }
        outcome.map_err(|error| (lost, error))
    }
}
