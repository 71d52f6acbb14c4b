//! A simulated Redis server with its host's clock, and the recording of its effects for the oracle.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use redlockd_engine::lease::identity::{LeaseForm, LeaseIdentity};
use redlockd_engine::membership::{ClusterConfig, FencingCounterKind};
use redlockd_engine::nodes::node_identity::{DataLossPolicy, NodeIdentity};
use redlockd_redis::node::operation::Function;
use redlockd_redis::node::reserved_keys::{COUNTERS_KEY, RECORD_KEY};
use redlockd_redis::node::wire::resp::{RespReply, RespValue};
use redlockd_redis::node::{NodeTimestamp, Operation};
use tokio::sync::mpsc;

use super::clock::{DriftingClock, MAX_RATE_PPM};
use super::env::EPOCH;
use super::net::ConnectionState;
use super::{SharedWorld, WorldConfig, WorldState, lease_of};
use crate::fake_redis::{KeyChange, Published, Server, Snapshot, commands};
use crate::oracle::history::{KeyRemoval, RunTime};

/// A simulated Redis server together with its process state, connections and wall clock.
pub struct RedisHost {
    pub number: usize,
    pub server: Server,
    /// Whether the server is the last one of its group, which issues tokens and does not vote.
    pub is_counter: bool,
    pub replication: super::topology::ReplicationState,
    pub clock: DriftingClock,
    /// The time of the first forward clock step that no proxy has recorded or had time to record.
    pub unrecorded_step: Option<RunTime>,
    /// Whether the server is running. If not, it refuses all connections.
    pub up: bool,
    /// The time until which the server is paused. Requests queue up until then.
    pub paused_until: RunTime,
    /// The number of times that the server has been started.
    pub starts: u64,
    /// The command connections to the current process.
    pub wires: Vec<Arc<ConnectionState>>,
    /// The Pub/Sub connections to the current process.
    pub subscriptions: BTreeMap<u64, Subscription>,
    /// A saved copy of the server's data, for a later restore.
    pub snapshot: Option<Snapshot>,
}

impl RedisHost {
    /// Returns each lock value on the server with its expiry time.
    pub fn locks(&self, now: RunTime) -> Vec<(Vec<u8>, RunTime)> {
        let locks = self
            .server
            .keys(self.wall_clock(now))
            .into_iter()
            .filter(|(key, ..)| key.starts_with("lock:"));
        locks
            .map(|(_, value, ends)| {
                (value.unwrap_or_default(), ends.map_or(RunTime::MAX, |ms| self.when(ms)))
            })
            .collect()
    }

    /// Returns whether the server's identity has the data loss policy `resume`.
    pub fn stores_resume(&self, now: RunTime) -> bool {
        let mut keys = self.server.keys(self.wall_clock(now)).into_iter();
        let stored = keys.find(|(key, ..)| key == "redlockd:identity").and_then(|(_, it, _)| it);
        let identity = NodeIdentity::parse(&text(&stored.unwrap_or_default()));
        matches!(identity.policy, Some((_, DataLossPolicy::Resume)))
    }

    pub fn new(number: usize, size: &WorldConfig, rng: &mut StdRng) -> Self {
        // Wall clocks differ by seconds and run at different rates.
        let offset_us = rng.random_range(0..5_000_000);
        let rate_ppm = rng.random_range(-MAX_RATE_PPM..=MAX_RATE_PPM);
        let mut server = Server::new(&run_id(number, 1));

        let is_second = size.moves && (size.nodes + 1..=2 * size.nodes).contains(&number);
        if (size.established && number < size.nodes) || is_second {
            let ClusterConfig { nodes, counter, max_ttl, .. } = size.cluster(0, false);
            let run_id = run_id(number, 1);
            let max_ttl_ms = max_ttl.as_millis();

            // Write the membership record as version 0.1.0 would have left it.
            let kind = counter.as_str();
            let nodes = nodes.join(",");
            let (head, group) =
                if is_second { ("redlockd/2", " group=eu") } else { ("redlockd/1", "") };
            let record = format!(
                "{head} run_id={run_id} max_ttl_ms={max_ttl_ms} counter={kind} listed_ms=0{group} nodes={nodes}"
            );
            server.put(RECORD_KEY, record.as_bytes(), None);
            if counter == FencingCounterKind::Quorum {
                server.put_field(COUNTERS_KEY, "base", EPOCH.as_micros().to_string().as_bytes());
            }
        }

        Self {
            number,
            server,
            clock: DriftingClock { offset_us, rate_ppm },
            unrecorded_step: None,
            up: true,
            is_counter: [size.nodes, 2 * size.nodes + 1].contains(&number),
            replication: Default::default(),
            paused_until: RunTime::ZERO,
            starts: 1,
            wires: Vec::new(),
            subscriptions: BTreeMap::new(),
            snapshot: None,
        }
    }

    /// Returns the server's wall-clock reading at the reference time `at`.
    pub fn wall_clock(&self, at: RunTime) -> NodeTimestamp {
        let us = i128::try_from(EPOCH.as_micros()).expect("fits") + self.clock.reads_ns(at) / 1_000;
        NodeTimestamp { micros: u64::try_from(us).expect("clocks do not go back behind 1970") }
    }

    /// Returns the reference time at which the wall clock will read `ms` since the Unix epoch.
    pub fn when(&self, ms: u64) -> RunTime {
        let since_ms = i128::from(ms) - i128::try_from(EPOCH.as_millis()).expect("fits");
        self.clock.when_ns(since_ms * 1_000_000)
    }

    /// Returns the expiry of the value under `key` that `is_ours` accepts, or zero if there is
    /// none.
    pub fn keeps_until(&self, key: &str, is_ours: impl Fn(&str) -> bool, now: RunTime) -> RunTime {
        let held =
            self.server.keys(self.wall_clock(now)).into_iter().filter(|(name, ..)| name == key);
        let ours = held
            .filter(|(_, bytes, _)| bytes.as_deref().is_some_and(|bytes| is_ours(&text(bytes))));
        ours.map(|(.., ends)| ends.map_or(RunTime::MAX, |ms| self.when(ms)))
            .max()
            .unwrap_or(RunTime::ZERO)
    }

    /// Kills the server process and returns its command connections.
    pub fn crash(&mut self) -> Vec<Arc<ConnectionState>> {
        self.up = false;
        self.subscriptions.clear();
        std::mem::take(&mut self.wires)
    }

    /// Registers a Pub/Sub connection and returns its number.
    pub fn add_subscription(&mut self, subscription: Subscription) -> u64 {
        let number = self.subscriptions.last_key_value().map_or(0, |(number, _)| number + 1);
        self.subscriptions.insert(number, subscription);
        number
    }

    /// Closes the Pub/Sub connections that `which` selects.
    pub fn close_subscriptions(&mut self, which: impl Fn(u64, &Subscription) -> bool) {
        let server = &mut self.server;
        self.subscriptions.retain(|number, subscription| {
            let ends = which(*number, subscription);
            if ends {
                server.disconnect(*number);
            }
            !ends
        });
    }

    /// Starts a new server process that has only the keys that `keep` accepts.
    pub fn restart(&mut self, keep: impl FnMut(&str) -> bool) {
        self.starts += 1;
        self.server.restart(&run_id(self.number, self.starts), keep);
        self.up = true;
    }
}

fn run_id(number: usize, start: u64) -> String {
    format!("server-{number}-{start}")
}

/// The server's end of a Pub/Sub connection.
pub struct Subscription {
    pub proxy: usize,
    pub messages: mpsc::UnboundedSender<(RunTime, Arc<str>)>,
}

/// The inverse of the rate at which Pub/Sub messages are silently lost.
const MESSAGE_LOSS_ONE_IN: u32 = 20;

/// Sends the server's newly published messages to their subscribers, with random delay and loss.
fn publish(state: &mut WorldState, site: usize, now: RunTime) {
    for Published { message, to } in state.sites[site].server.take_published() {
        for number in to {
            let lost = state.with_rng(|rng| rng.random_ratio(1, MESSAGE_LOSS_ONE_IN));
            let latency = state.with_rng(|rng| Duration::from_micros(50 * rng.random_range(0..60)));
            if let Some(subscription) =
                state.sites[site].subscriptions.get(&number).filter(|_| !lost)
            {
                let _ = subscription.messages.send((now + latency, message.as_str().into()));
            }
        }
    }
}

/// Executes the commands for `batch` on a server and records their effects in the history. With
/// `breaks`, scripts fail partway through.
pub fn execute(
    shared: &SharedWorld,
    wire: &ConnectionState,
    batch: &[Operation],
    request: &[u8],
    breaks: bool,
) -> Vec<RespReply> {
    let now = shared.now();
    let state = &mut *shared.state();
    let site = &mut state.sites[wire.site];
    let clock = site.wall_clock(now);
    let answers = if breaks {
        site.server.answer_with_aborted_scripts(clock, request)
    } else {
        site.server.answer(clock, request)
    };

    // A proxy that has run since before a clock step must record it within a second.
    let started_at = state.proxy_starts[&wire.proxy];
    site.unrecorded_step.take_if(|at| started_at < *at && *at + RunTime::from_secs(1) < now);

    // The requests determine the replies, and a checksum is much faster than formatting both.
    state.history.note(now, format_args!("{} {:08x}", wire.label(), crc32fast::hash(request)));
    state.history.explain(|| format_commands(request, &answers));

    // The proxy drops a release if its retry also fails in a call of its own.
    let is_aborted = answers
        .iter()
        .any(|answer| answer.as_ref().is_err_and(|error| error.to_string().contains("half way")));
    for op in batch.iter().filter(|_| is_aborted) {
        let Operation::ReleaseShared { value, .. } = op else { continue };
        let stored = (wire.site, value.as_str().to_owned());
        if !state.failed_releases.insert(stored.clone()) && batch.len() == 1 {
            state.excused.insert(stored, "the server aborted its release twice");
        }
    }

    publish(state, wire.site, now);

    let site = &mut state.sites[wire.site];
    for change in site.server.take_changes() {
        let removed = match change {
            KeyChange::Set { key, value, over, .. } if key.starts_with("lock:") => {
                let value = text(&value);
                state.set_by.insert(value.clone(), wire.proxy);
                state.landed.entry(value.clone()).or_default().push(now);
                if is_replacement(batch, &value) {
                    // The new value belongs to a lease, or to one that must be left to expire.
                    state.owned.insert(value.clone());
                }
                if is_revocation(batch, &key, &value) {
                    state.revoked.insert(lease_of(&value).to_owned());
                }
                let resynced = resyncs_key(batch, &key)
                    .then_some("was copied by a resync while it was released elsewhere");
                if let Some(why) = resynced.or_else(|| excuse(state, wire, &value)) {
                    state.excused.insert((wire.site, value.clone()), why);
                }

                let over = over.as_deref().map(text);
                over.map(|over| KeyRemoval {
                    by: replacing_value(batch, &key, &over, &value),
                    ..removal(wire, now, key, over)
                })
            }
            KeyChange::Deleted { key, value } if key.starts_with("lock:") => {
                let value = text(&value);
                let by = deleting_value(batch, &key, &value);
                Some(KeyRemoval { by, ..removal(wire, now, key, value) })
            }
            KeyChange::Set { key, value, .. } if key == RECORD_KEY => {
                if text(&value).contains(" joining=") {
                    state.sites[wire.site].unrecorded_step = None;
                }
                // The receiver is gone once it has seen enough writes.
                state.record_writers.iter().for_each(|writers| _ = writers.send(wire.proxy));
                None
            }
            _ => None,
        };
        state.history.removals.extend(removed);
    }

    answers
}

/// Returns the reason why no proxy can clean up a value that is being set now, if there is one.
///
/// Such a value stays on a minority of the nodes until its TTL ends, and violates no guarantee.
fn excuse(state: &WorldState, wire: &ConnectionState, value: &str) -> Option<&'static str> {
    if wire.is_abandoned() {
        return Some("set after its connection had been given up");
    }
    // The proxy that sent the `SET` would have sent its release on the same connection.
    let elsewhere = state.released.get(value).is_some_and(|by| !by.contains(&wire.proxy));
    elsewhere.then_some("was on its way while another proxy released the lease")
}

/// Formats commands and replies for the log, including the lock values that redlockd never logs.
fn format_commands(request: &[u8], answers: &[RespReply]) -> String {
    let one = |(words, answer): (Vec<Vec<u8>>, &RespReply)| {
        let words: Vec<String> = words.iter().map(|word| text(word)).collect();
        let summary = match words[0].as_str() {
            // Omit the script, which the keys and arguments identify.
            "EVAL" | "EVALSHA" => format!("{} {}", words[0], words[2..].join(" ")),
            _ => words.join(" "),
        };
        let answer = match answer {
            Ok(raw) => format_reply(raw),
            Err(error) => error.to_string(),
        };
        format!("[{summary}: {answer}]")
    };
    commands(request).into_iter().zip(answers).map(one).collect()
}

fn format_reply(raw: &RespValue) -> String {
    match raw {
        RespValue::Integer(number) => number.to_string(),
        RespValue::Bytes(bytes) => text(bytes),
        RespValue::Done => "OK".to_owned(),
        RespValue::Nil => "nil".to_owned(),
        RespValue::List(entries) => {
            format!("({})", entries.iter().map(format_reply).collect::<Vec<_>>().join(" "))
        }
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn removal(wire: &ConnectionState, at: RunTime, key: String, old_value: String) -> KeyRemoval {
    KeyRemoval { at, node: format!("node {}", wire.site), key, old_value, by: String::new() }
}

/// Returns the lock value with which `batch` deleted a stored value. It equals the stored value if
/// the deletion was legitimate.
fn deleting_value(batch: &[Operation], key: &str, old_value: &str) -> String {
    let values: BTreeMap<String, ()> = batch
        .iter()
        .filter(|op| &**op.key() == key)
        .filter_map(|op| match op {
            Operation::Release { value, .. }
            | Operation::ReleaseShared { value, .. }
            // A downgrade deletes the string and stores the value again as a shared holder.
            | Operation::RenewShared { value, .. }
            | Operation::EndLease { value, .. }
            | Operation::Adopt { old: value, .. }
            | Operation::ReplaceShared { old: value, .. }
            | Operation::CopyLease { before: value, .. }
            | Operation::HandOver { old: value, .. } => Some((value.as_str().to_owned(), ())),
            _ => None,
        })
        .collect();

    let replaces = |op: &Operation| match op {
        // The holder's release also deletes the revoked form, and an operator deletes any version.
        Operation::EndLease { value, .. } if &**op.key() == key => {
            value.in_form(LeaseForm::Revoked).as_str() == old_value
                || (value.has_reserved_head() && lease_of(value.as_str()) == lease_of(old_value))
        }
        // A repeated acquire or adoption of a shared lease replaces its earlier attempt.
        Operation::ReplaceShared { new, .. }
        | Operation::Adopt { new, .. }
        | Operation::CopyLease { value: new, .. }
        | Operation::AcquireShared { value: new, .. } => {
            &**op.key() == key && superseding(old_value, new.as_str()) == old_value
        }
        _ => false,
    };

    if values.contains_key(old_value)
        || resyncs_key(batch, key)
        || is_revocation(batch, key, old_value)
        || batch.iter().any(replaces)
        || batch.iter().any(|op| writes_later_version(op, key, old_value))
    {
        return old_value.to_owned();
    }
    values.into_keys().next().unwrap_or_else(|| "no release".to_owned())
}

/// Returns whether `op` repairs or migrates a later version of the active lease in `old_value`.
fn writes_later_version(op: &Operation, key: &str, old_value: &str) -> bool {
    let (Operation::RepairShared { value, .. } | Operation::CopyLease { value, .. }) = op else {
        return false;
    };
    let Some(old) = LeaseIdentity::of(old_value.as_bytes()) else { return false };
    let new = value.identity();

    let is_same_lease = &**op.key() == key && new.key == old.key;
    is_same_lease && old.form == LeaseForm::Active && new.is_later_than(&old)
}

/// Selects the writes of a resync to a lock key.
pub fn is_resync_write(op: &Operation) -> bool {
    use Function::{ResyncDrop, ResyncLock, ResyncShare, ResyncUnshare};
    matches!(op.function(), Some(ResyncLock | ResyncDrop | ResyncShare | ResyncUnshare))
}

/// Selects the operations that extend, copy or delete a long hold.
pub fn is_hold_write(op: &Operation) -> bool {
    use Function::{CopyHold, DropGuard, DropHold, DropMovedHold, ExtendHold};
    matches!(op.function(), Some(ExtendHold | CopyHold | DropHold | DropGuard | DropMovedHold))
}

/// Returns whether `batch` resyncs `key`. A resync may replace any value, because the recovering
/// node does not vote.
fn resyncs_key(batch: &[Operation], key: &str) -> bool {
    batch.iter().any(|op| (is_resync_write(op) || is_hold_write(op)) && &**op.key() == key)
}

/// Returns whether `batch` revokes the lease of `value` under `key`, which affects every version.
fn is_revocation(batch: &[Operation], key: &str, value: &str) -> bool {
    batch.iter().any(|op| {
        let Operation::Revoke { old, .. } = op else { return false };
        &**op.key() == key && lease_of(old.as_str()) == lease_of(value)
    })
}

/// Returns whether `batch` writes `new` in place of another value of the same lease.
fn is_replacement(batch: &[Operation], new: &str) -> bool {
    batch.iter().any(|op| match op {
        Operation::Adopt { old, new: by, .. }
        | Operation::ReplaceShared { old, new: by, .. }
        | Operation::EndLease { value: old, keeper: by, .. }
        | Operation::CopyLease { before: old, value: by, .. } => by.as_str() == new && old != by,
        Operation::Revoke { old, .. } => lease_of(old.as_str()) == lease_of(new),
        _ => false,
    })
}

/// Returns the lock value with which `batch` overwrote a stored value. It equals the stored value
/// after a legitimate handover, adoption or retry.
fn replacing_value(batch: &[Operation], key: &str, old_value: &str, value: &str) -> String {
    if resyncs_key(batch, key) || is_revocation(batch, key, old_value) {
        return old_value.to_owned();
    }
    let handed = batch.iter().find_map(|op| match op {
        Operation::HandOver { old, new, .. } if &**op.key() == key && new.as_str() == value => {
            Some(old.as_str().to_owned())
        }
        Operation::Adopt { old, new, .. }
        | Operation::EndLease { value: old, keeper: new, .. }
        | Operation::CopyLease { before: old, value: new, .. }
            if &**op.key() == key && new.as_str() == value && old.as_str() == old_value =>
        {
            Some(old_value.to_owned())
        }
        _ => None,
    });
    handed.unwrap_or_else(|| superseding(old_value, value))
}

/// Returns the stored value if `by` is a higher attempt of the same request and may replace it.
/// Otherwise returns `by`.
pub fn superseding(old_value: &str, by: &str) -> String {
    let parts = |value: &str| -> Option<(String, u32)> {
        let mut parts = value.split('.');
        Some((parts.next()?.to_owned(), parts.next()?.parse().ok()?))
    };
    match (parts(old_value), parts(by)) {
        (Some((request, attempt)), Some((same, higher))) if request == same && attempt < higher => {
            old_value.to_owned()
        }
        _ => by.to_owned(),
    }
}

#[test]
fn a_repair_may_remove_only_an_earlier_active_version_of_its_lease() {
    use redlockd_engine::lease::LockValue;

    let value =
        |secret: u128, version: u128| LockValue::with_head(secret << 32 | version, None, None);
    let ends_at = NodeTimestamp { micros: 0 };
    let repair = [Operation::RepairShared { key: "lock:a".into(), value: value(1, 5), ends_at }];
    let may_remove =
        |key, old: LockValue| deleting_value(&repair, key, old.as_str()) == old.as_str();

    assert!(may_remove("lock:a", value(1, 4)));
    assert!(!may_remove("lock:b", value(1, 4)));
    assert!(!may_remove("lock:a", value(2, 4)));
    assert!(!may_remove("lock:a", value(1, 6)));
    assert!(!may_remove("lock:a", value(1, 4).in_form(LeaseForm::Revoked)));
}
