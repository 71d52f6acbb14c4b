//! The audit log, which records operations and denied requests as one JSON object per line.
//!
//! Ordinary lock operations never wait for the disk: entries go through a bounded queue to a writer
//! thread. Entries that are dropped are counted and reported in a `gap` entry.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use redlock_types::text::format_duration;
use redlockd_redis::metrics::Metrics;
use redlockd_redis::node::time_and_random::Env;
use serde_json::Value;
use tokio::sync::oneshot;
use tokio::time::Instant;

mod fields;
mod output;
mod renewals;
mod writer;

pub(crate) use fields::JsonEncodedFields;
use output::AuditOutput;
use renewals::{DeferredRenewals, LeaseKey};
use writer::AuditWriter;

/// Maximum number of entries queued for the writer thread.
const QUEUE_CAPACITY: usize = 16_384;

/// Maximum number of deferred entries that are queued at once, which leaves room for others.
const MAX_RENEWAL_BATCH: usize = QUEUE_CAPACITY / 4;

/// Pause between two batches of deferred entries at shutdown.
const RENEWAL_BATCH_INTERVAL: Duration = Duration::from_millis(25);

/// How long to wait for the confirmation that an entry was written.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);

/// The fields of an audit entry as name-value pairs, in output order.
pub type AuditFields = Vec<(&'static str, Value)>;

/// One audit log entry: an event name, its fields and a timestamp.
#[derive(Clone, Debug)]
pub(crate) struct AuditEntry {
    event: &'static str,
    fields: JsonEncodedFields,
    /// The key that identifies duplicates of this entry, or `None` to disable deduplication.
    ///
    /// Duplicates are counted instead of written.
    dedup_key: Option<String>,
    at: SystemTime,
}

/// A command for the audit writer thread.
enum WriterCommand {
    Write(AuditEntry),
    /// Writes the entry immediately and sends back the result.
    WriteAndConfirm(AuditEntry, oneshot::Sender<Result<(), String>>),
    /// Reopens the file if it has been rotated.
    Reopen,
}

/// A handle that queues entries for the audit log's writer thread.
pub struct AuditLog {
    commands: SyncSender<WriterCommand>,
    /// Number of dropped audit entries that have not yet been reported in the audit log.
    ///
    /// The writer thread logs this number in an entry of the type `gap`.
    dropped: Arc<AtomicU64>,
    leases: bool,
    renewals: Mutex<DeferredRenewals>,
    env: Arc<dyn Env>,
    metrics: Arc<Metrics>,
}

impl AuditLog {
    /// Opens the audit log at `path` (`-` for standard output) and starts the writer thread.
    ///
    /// Every entry includes the name `proxy`. `leases` enables entries for grants, releases and
    /// other lease events.
    pub fn open(
        path: &Path,
        leases: bool,
        proxy: &str,
        env: Arc<dyn Env>,
        metrics: Arc<Metrics>,
    ) -> io::Result<Self> {
        let (commands, received) = sync_channel(QUEUE_CAPACITY);
        let dropped = Arc::new(AtomicU64::new(0));
        let writer = AuditWriter::new(
            AuditOutput::open(path)?,
            proxy,
            dropped.clone(),
            env.clone(),
            metrics.clone(),
        );

        // The thread exits when the last sender is dropped.
        std::thread::Builder::new()
            .name("audit".to_owned())
            .spawn(move || writer.run(&received))?;
        Ok(Self { commands, dropped, leases, renewals: Mutex::default(), env, metrics })
    }

    /// Returns whether lease events, such as grants and releases, are audited.
    pub(crate) fn logs_leases(&self) -> bool {
        self.leases
    }

    /// Queues an entry without blocking. If the queue is full, the entry is dropped and counted.
    pub fn log(&self, event: &'static str, fields: AuditFields) {
        self.log_encoded(event, fields.into());
    }

    /// Queues an entry whose fields are already encoded. Used for high-volume events.
    pub(crate) fn log_encoded(&self, event: &'static str, fields: JsonEncodedFields) {
        self.send(WriterCommand::Write(self.entry(event, fields, None)));
    }

    /// Queues an entry like [`Self::log_encoded`], with the earlier time `at` as its `time`.
    pub(crate) fn log_backdated(
        &self,
        event: &'static str,
        fields: JsonEncodedFields,
        at: Instant,
    ) {
        let ago = self.env.now() - at;
        let mut entry = self.entry(event, fields, None);
        entry.at -= ago;
        self.send(WriterCommand::Write(entry));
    }

    /// Queues a `renewing` entry, unless this proxy is already deferring the lease's renewals.
    pub(crate) fn log_first_renewal(&self, lease: &LeaseKey, fields: &JsonEncodedFields) {
        let is_new = self.renewals.lock().is_new(lease);
        if is_new {
            self.log_encoded("renewing", fields.clone());
        }
    }

    /// Prepares the `renewed` entry for a lease that is now valid for `validity`.
    pub(crate) fn defer_renewal(
        &self,
        lease: LeaseKey,
        validity: Duration,
        fields: JsonEncodedFields,
    ) {
        let valid_until = humantime::format_rfc3339_millis(self.env.wall_clock() + validity);
        let entry = fields.text("valid_until", &valid_until.to_string());

        let overflow = self.renewals.lock().defer(lease, self.env.now() + validity, entry);
        if let Some(entry) = overflow {
            self.log_encoded("renewed", entry);
        }
    }

    /// Drops a lease's deferred `renewed` entry.
    pub(crate) fn cancel_renewal(&self, lease: LeaseKey) {
        self.renewals.lock().cancel(&lease);
    }

    /// Queues the `renewed` entries of leases whose validity has ended.
    pub(crate) fn log_lapsed_renewals(&self) {
        let now = self.env.now();
        self.log_renewals(|valid_until| valid_until <= now);
    }

    /// Queues all deferred `renewed` entries, with pauses for the writer. Call this at shutdown.
    pub async fn log_all_renewals(&self) {
        while self.log_renewals(|_| true) == MAX_RENEWAL_BATCH {
            self.env.sleep_until(self.env.now() + RENEWAL_BATCH_INTERVAL).await;
        }
    }

    /// Queues one batch of `renewed` entries, and returns its size.
    fn log_renewals(&self, is_due: impl Fn(Instant) -> bool) -> usize {
        let entries = self.renewals.lock().take(MAX_RENEWAL_BATCH, is_due);
        let count = entries.len();
        for entry in entries {
            self.log_encoded("renewed", entry);
        }
        count
    }

    /// Queues an audit entry that may repeat often. Repeats with the same `dedup_key` within ten
    /// seconds are written as a single entry with a count.
    pub(crate) fn log_deduplicated(
        &self,
        event: &'static str,
        fields: AuditFields,
        dedup_key: String,
    ) {
        self.send(WriterCommand::Write(self.entry(event, fields, Some(dedup_key))));
    }

    /// Writes an entry and waits for the result. Fails if the queue is full, or the write fails or
    /// times out.
    pub async fn log_confirmed(
        &self,
        event: &'static str,
        fields: AuditFields,
    ) -> Result<(), String> {
        let (confirm, is_written) = oneshot::channel();
        let command = WriterCommand::WriteAndConfirm(self.entry(event, fields, None), confirm);
        if self.commands.try_send(command).is_err() {
            return Err(format!("the audit queue is full with {QUEUE_CAPACITY} entries"));
        }

        let timeout = self.env.sleep_until(self.env.now() + CONFIRM_TIMEOUT);
        tokio::select! {
            biased;
            written = is_written => {
                written.unwrap_or_else(|_| Err("the audit writer thread has exited".to_owned()))
            }
            () = timeout => {
                let timeout = format_duration(CONFIRM_TIMEOUT);
                Err(format!("the write to the audit log timed out after {timeout}"))
            }
        }
    }

    /// Asks the writer thread to reopen the file if log rotation has moved or deleted it.
    pub fn reopen_if_rotated(&self) {
        // If the queue is full, the next periodic check reopens the file.
        let _ = self.commands.try_send(WriterCommand::Reopen);
    }

    fn entry(
        &self,
        event: &'static str,
        fields: impl Into<JsonEncodedFields>,
        dedup_key: Option<String>,
    ) -> AuditEntry {
        AuditEntry { event, fields: fields.into(), dedup_key, at: self.env.wall_clock() }
    }

    fn send(&self, command: WriterCommand) {
        if let Err(TrySendError::Full(_) | TrySendError::Disconnected(_)) =
            self.commands.try_send(command)
        {
            self.dropped.fetch_add(1, Ordering::Relaxed);
            self.metrics.audit_dropped(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use redlockd_redis::metrics::Registry;
    use redlockd_redis::node::time_and_random::SystemEnv;
    use serde_json::json;

    use super::*;

    fn open(path: &Path) -> io::Result<AuditLog> {
        let metrics = Arc::new(Registry::new().unwrap().metrics(&[], None));
        AuditLog::open(path, false, "p1:50051", Arc::new(SystemEnv), metrics)
    }

    /// Waits until the file has `count` entries and returns them without their timestamps.
    fn lines(path: &Path, count: usize) -> Vec<Value> {
        loop {
            let text = std::fs::read_to_string(path).unwrap_or_default();
            if text.lines().count() >= count && text.ends_with('\n') {
                let mut lines: Vec<Value> =
                    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
                assert!(
                    lines.iter_mut().all(|line| line
                        .as_object_mut()
                        .unwrap()
                        .remove("time")
                        .is_some())
                );
                return lines;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    #[test]
    fn entries_are_json_objects_and_repeats_are_counted() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("audit.log");
        let audit = open(&path).unwrap();
        audit.log("start", vec![("name", json!("a\nb\"c"))]);
        for peer in 1..=4 {
            audit.log_deduplicated("denied", vec![("peer", json!(peer))], "ci".to_owned());
        }
        audit.log_deduplicated("denied", vec![("peer", json!(5))], "other".to_owned());
        drop(audit);
        let line = |event: &str| json!({"proxy": "p1:50051", "event": event});
        let with = |event: &str, fields: Value| {
            let mut line = line(event);
            line.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
            line
        };
        let expected = [
            with("start", json!({"name": "a\nb\"c"})),
            with("denied", json!({"peer": 1, "count": 1})),
            with("denied", json!({"peer": 5, "count": 1})),
            with("denied", json!({"peer": 4, "count": 3})),
        ];
        assert_eq!(lines(&path, 4), expected);
    }

    #[tokio::test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
    async fn entries_lost_to_a_full_disk_are_reported_as_a_gap() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("audit.log");
        symlink("/dev/full", &path).unwrap();
        let audit = open(&path).unwrap();
        audit.log("one", Vec::new());
        let why = audit.log_confirmed("two", Vec::new()).await.unwrap_err();
        assert!(why.contains("No space left"), "{why}");
        // Simulate log rotation.
        std::fs::remove_file(&path).unwrap();
        audit.reopen_if_rotated();
        audit.log_confirmed("three", Vec::new()).await.unwrap();
        let logged = lines(&path, 2);
        // The gap entry can come before or after the next entry.
        let mut what: Vec<(&str, Option<u64>)> = logged
            .iter()
            .map(|line| (line["event"].as_str().unwrap(), line["count"].as_u64()))
            .collect();
        what.sort_unstable();
        assert_eq!(what, [("gap", Some(2)), ("three", None)]);
        assert!(open(&folder.path().join("no folder/audit.log")).is_err());
    }

    #[test]
    fn a_full_queue_does_not_block() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("pipe");
        nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU).unwrap();
        let reader = std::thread::spawn({
            let path = path.clone();
            move || std::fs::File::open(path).unwrap()
        });
        let audit = open(&path).unwrap();
        let reader = reader.join().unwrap();
        // Without a reader, the pipe, the writer's buffer and the queue fill up.
        let most = 3 * QUEUE_CAPACITY;
        (0..most).for_each(|number| audit.log("line", vec![("number", json!(number))]));
        assert!(audit.dropped.load(Ordering::Relaxed) > 0);
        drop(audit);
        let (mut seen, mut missing) = (0, 0);
        for line in std::io::BufRead::lines(std::io::BufReader::new(reader)) {
            let line: Value = serde_json::from_str(&line.unwrap()).unwrap();
            match line["event"].as_str().unwrap() {
                "gap" => missing += line["count"].as_u64().unwrap() as usize,
                _ => seen += 1,
            }
        }
        assert_eq!(seen + missing, most);
    }
}
