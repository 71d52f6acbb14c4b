//! The thread that writes the audit log. It batches writes, aggregates repeated entries and logs
//! how many entries were dropped.

use std::collections::HashMap;
use std::io::{self, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use redlockd_redis::metrics::Metrics;
use redlockd_redis::node::time_and_random::Env;
use serde_json::{Value, json};
use tracing::{info, warn};

use super::output::AuditOutput;
use super::{AuditEntry, JsonEncodedFields, WriterCommand};

/// How long repeats of an entry are counted instead of written.
const DEDUP_WINDOW: Duration = Duration::from_secs(10);

/// Maximum number of distinct audit entries tracked for deduplication. Beyond that, new entries are
/// written without deduplication.
const MAX_DEDUP_KEYS: usize = 1_024;

/// How often the idle writer thread wakes to report repeated and dropped entries.
const TICK: Duration = Duration::from_secs(1);

/// How long the writer sleeps after emptying its queue, so that entries accumulate into a batch.
///
/// Waking the writer for every entry would cost the serving thread a system call each time.
const BATCH_DELAY: Duration = Duration::from_millis(5);

/// Buffer size in bytes at which the writer stops collecting entries and writes them.
const FLUSH_THRESHOLD: usize = 64 * 1024;

/// The name of the event that reports dropped entries.
const GAP_EVENT: &str = "gap";

pub(super) struct AuditWriter {
    target: AuditOutput,
    proxy: Value,
    /// The last entry's time in Unix milliseconds, and the JSON line prefix formatted for it.
    ///
    /// Consecutive entries with the same timestamp reuse this prefix instead of formatting it
    /// again.
    cached_prefix: (Option<u128>, String),
    /// Recently written entries by deduplication key, with their repeat counts.
    repeats: HashMap<String, RepeatedAuditEntry>,
    buffer: Vec<u8>,
    dropped: Arc<AtomicU64>,
    /// Whether the last write failed.
    is_broken: bool,
    /// Whether the file ends with a partially written line.
    is_torn: bool,
    env: Arc<dyn Env>,
    metrics: Arc<Metrics>,
}

struct RepeatedAuditEntry {
    /// The most recent occurrence of the repeated audit entry.
    line: AuditEntry,
    since: SystemTime,
    /// Number of repeats that have not been written yet.
    suppressed: u64,
}

impl RepeatedAuditEntry {
    fn has_window_ended(&self, now: SystemTime) -> bool {
        match now.duration_since(self.since) {
            Ok(elapsed) => elapsed >= DEDUP_WINDOW,
            // If the wall clock stepped back, end the window immediately.
            Err(_) => true,
        }
    }
}

impl AuditWriter {
    pub(super) fn new(
        target: AuditOutput,
        proxy: &str,
        dropped: Arc<AtomicU64>,
        env: Arc<dyn Env>,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self {
            target,
            proxy: json!(proxy),
            cached_prefix: (None, String::new()),
            repeats: HashMap::new(),
            buffer: Vec::with_capacity(FLUSH_THRESHOLD),
            dropped,
            is_broken: false,
            is_torn: false,
            env,
            metrics,
        }
    }

    /// Processes commands until all senders have been dropped.
    pub(super) fn run(mut self, commands: &Receiver<WriterCommand>) {
        loop {
            let command = commands.recv_timeout(TICK);
            let is_last = matches!(command, Err(RecvTimeoutError::Disconnected));
            let mut next = command.ok();
            while let Some(command) = next.take() {
                self.execute(command);
                if self.buffer.len() < FLUSH_THRESHOLD {
                    next = commands.try_recv().ok();
                }
            }

            let is_drained = self.buffer.len() < FLUSH_THRESHOLD;
            self.append_repeat_counts(is_last);
            // A failed flush has already logged the error and counted the lost entries.
            if self.flush().is_ok() {
                self.write_gap_entry();
            }

            if is_last {
                return;
            }
            if is_drained {
                std::thread::sleep(BATCH_DELAY);
            }
        }
    }

    fn execute(&mut self, command: WriterCommand) {
        match command {
            WriterCommand::Write(line) => self.append_or_count(line),
            WriterCommand::WriteAndConfirm(line, confirm) => {
                // Write pending repeat counts first, to keep the entries in order.
                self.append_repeat_counts(true);
                self.append(&line, 1);
                // The caller may have stopped waiting.
                let _ = confirm.send(self.flush());
            }
            WriterCommand::Reopen => {
                if let Err(error) = self.target.reopen_if_rotated() {
                    warn!(%error, "cannot reopen the audit file; still writing to the previous \
                        file");
                }
            }
        }
    }

    fn append_or_count(&mut self, line: AuditEntry) {
        let Some(dedup_key) = &line.dedup_key else { return self.append(&line, 1) };
        if let Some(repeated) = self.repeats.get_mut(dedup_key) {
            repeated.suppressed += 1;
            repeated.line = line;
            return;
        }

        if self.repeats.len() < MAX_DEDUP_KEYS {
            self.repeats.insert(
                dedup_key.clone(),
                RepeatedAuditEntry { line: line.clone(), since: line.at, suppressed: 0 },
            );
        }
        self.append(&line, 1);
    }

    /// Appends one summary line for each duplicated audit entry, with its number of repeats.
    ///
    /// Only entries whose deduplication window has ended are summarized, unless `all` is set.
    fn append_repeat_counts(&mut self, all: bool) {
        let now = self.env.wall_clock();
        let over: Vec<String> = self
            .repeats
            .iter()
            .filter(|(_, repeated)| all || repeated.has_window_ended(now))
            .map(|(dedup_key, _)| dedup_key.clone())
            .collect();

        for dedup_key in over {
            if let Some(repeated) = self.repeats.remove(&dedup_key)
                && repeated.suppressed > 0
            {
                self.append(&repeated.line, repeated.suppressed);
            }
        }
    }

    /// Writes a `gap` audit entry that reports how many entries were dropped, if any.
    ///
    /// If writing fails, that number is kept for the next attempt.
    fn write_gap_entry(&mut self) {
        let missing = self.dropped.swap(0, Ordering::Relaxed);
        if missing == 0 {
            return;
        }

        let entry = AuditEntry {
            event: GAP_EVENT,
            fields: JsonEncodedFields::default(),
            dedup_key: None,
            at: self.env.wall_clock(),
        };
        self.append(&entry, missing);
        if let Err((1.., _)) = self.write() {
            self.dropped.fetch_add(missing, Ordering::Relaxed);
        }
    }

    fn append(&mut self, line: &AuditEntry, count: u64) {
        let ms = line.at.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        if self.cached_prefix.0 != Some(ms) {
            let time = humantime::format_rfc3339_millis(line.at);
            self.cached_prefix =
                (Some(ms), format!(r#"{{"time":"{time}","proxy":{},"event":""#, self.proxy));
        }

        let out = &mut self.buffer;
        out.extend_from_slice(self.cached_prefix.1.as_bytes());
        // Event names are static and need no escaping.
        out.extend_from_slice(line.event.as_bytes());
        out.push(b'"');
        out.extend_from_slice(line.fields.as_bytes());
        if line.dedup_key.is_some() || line.event == GAP_EVENT {
            // Writing to a `Vec` cannot fail.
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

    /// Writes and clears the buffer. On error, also returns the number of entries lost.
    fn write(&mut self) -> Result<(), (u64, io::Error)> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        if self.is_torn {
            // Terminate the partial line, so that the next entry starts on its own line.
            self.buffer.insert(0, b'\n');
        }

        let (written, outcome) = self.target.write(&self.buffer);
        let (stored, lost) = self.buffer.split_at(written);
        if let Some(last) = stored.last() {
            self.is_torn = *last != b'\n';
        }
        // A leading line feed ends a line that is complete, or that has already been counted.
        let lost = lost.iter().skip(1).filter(|byte| **byte == b'\n').count() as u64;
        self.buffer.clear();

        let was_broken = std::mem::replace(&mut self.is_broken, outcome.is_err());
        match (was_broken, &outcome) {
            (false, Err(error)) => {
                warn!(%error, "cannot write to the audit file; entries are dropped and counted \
                    until writing succeeds")
            }
            (true, Ok(())) => info!("the audit file is writable again"),
            _ => {}
        }
        outcome.map_err(|error| (lost, error))
    }
}
