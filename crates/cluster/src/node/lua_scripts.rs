//! Assembles the Lua scripts, encodes operations as script arguments, and parses the pub/sub
//! messages that the scripts publish.
//!
//! [`super::script_replies`] decodes the scripts' replies.

use std::sync::Arc;

use redlockd_engine::lease::{HoldMode, LockValue, Ttl};
use redlockd_engine::membership::MembershipRecordChange;
use redlockd_engine::recovery::resync_writes::ResyncOp;

use super::{Operation, channel_number};

pub(crate) use super::operation::CopyPrecondition;
pub use super::operation::pack;
pub use super::reserved_keys::{BLOCK_KEY, COUNTERS_KEY, RECORD_KEY};
pub use crate::compat::script_encoding::{
    LuaScriptOperation, encode, encode_releases, keys, sender,
};

/// A Lua script with its SHA-1 hash.
#[derive(Clone, Debug)]
pub struct Script {
    /// The source code, for `EVAL`, which also caches the script on the server.
    pub text: &'static str,
    /// The SHA-1 hash of the source, for `EVALSHA` once the server has cached the script.
    pub hash: Arc<str>,
}

/// The Lua scripts that run lock operations on a node.
#[derive(Clone, Debug)]
pub struct Scripts {
    /// The general script, which runs a batch of any operations.
    pub batch: Script,
    /// The faster Lua script for batches that only release locks.
    pub free: Script,
}

impl Scripts {
    /// Builds the scripts, using `sha1` to compute their hashes.
    pub fn with_hasher(sha1: impl Fn(&str) -> String) -> Self {
        let texts = [BATCH, FAST_RELEASE];
        #[cfg(feature = "mutants")]
        let texts = redlockd_engine::mutants::in_lua(texts);
        let [batch, free] = texts.map(|text| Script { text, hash: sha1(text).into() });
        Self { batch, free }
    }
}

const FAST_RELEASE: &str = concat!(
    include_str!("../../../../lua/portability.lua"),
    include_str!("../../../../lua/listeners.lua"),
    include_str!("../../../../lua/fast_release.lua"),
    include_str!("../../../../lua/events.lua"),
    include_str!("../../../../lua/fast_release_end.lua"),
);

const BATCH: &str = concat!(
    include_str!("../../../../lua/portability.lua"),
    include_str!("../../../../lua/listeners.lua"),
    include_str!("../../../../lua/batch.lua"),
    include_str!("../../../../lua/tokens.lua"),
    include_str!("../../../../lua/fast_renew.lua"),
    include_str!("../../../../lua/lazy_init.lua"),
    include_str!("../../../../lua/values.lua"),
    include_str!("../../../../lua/events.lua"),
    include_str!("../../../../lua/acquire.lua"),
    include_str!("../../../../lua/release.lua"),
    include_str!("../../../../lua/renew.lua"),
    include_str!("../../../../lua/inspect.lua"),
    include_str!("../../../../lua/scan.lua"),
    include_str!("../../../../lua/diagnostic_notes.lua"),
    include_str!("../../../../lua/designated_counter.lua"),
    include_str!("../../../../lua/token_block.lua"),
    include_str!("../../../../lua/membership_record.lua"),
    include_str!("../../../../lua/resync.lua"),
    include_str!("../../../../lua/quorum_counter.lua"),
    include_str!("../../../../lua/handover.lua"),
    include_str!("../../../../lua/adopt.lua"),
    include_str!("../../../../lua/shared_lock.lua"),
    include_str!("../../../../lua/slots.lua"),
    include_str!("../../../../lua/lease_copies.lua"),
    include_str!("../../../../lua/tombstones.lua"),
    include_str!("../../../../lua/repair.lua"),
    include_str!("../../../../lua/migrate.lua"),
    include_str!("../../../../lua/revoke.lua"),
    include_str!("../../../../lua/end_lease.lua"),
    include_str!("../../../../lua/holds.lua"),
    include_str!("../../../../lua/clock_step.lua"),
    include_str!("../../../../lua/migration_ballot.lua"),
    include_str!("../../../../lua/identity.lua"),
    include_str!("../../../../lua/permissions.lua"),
    include_str!("../../../../lua/write_probe.lua"),
    include_str!("../../../../lua/batch_end.lua"),
);

/// One step of the Lua batch script: run an operation, or only publish its lock event.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ScriptStep<'a> {
    /// Runs the operation on the node.
    Run(&'a Operation),
    /// Publishes a "lock granted" event for an acquire that has already run as a plain Redis `SET`.
    PublishGrant(&'a Operation),
}

impl<'a> ScriptStep<'a> {
    pub(super) fn op(self) -> &'a Operation {
        match self {
            Self::Run(op) | Self::PublishGrant(op) => op,
        }
    }

    pub(crate) fn opcode(self) -> &'static str {
        match self {
            Self::Run(op) => opcode(op),
            Self::PublishGrant(_) => "E",
        }
    }
}

/// The keys that every batch reads: the membership record and the highest reserved fencing token.
pub const HEAD_KEYS: [&str; 2] = [RECORD_KEY, BLOCK_KEY];

/// Returns the `KEYS` for the Lua script that runs a batch of operations.
pub(super) fn batch_keys<'a>(
    requests: &'a [ScriptStep<'a>],
) -> impl Iterator<Item = &'a str> + Clone {
    HEAD_KEYS
        .into_iter()
        .chain(requests.iter().flat_map(|requests| requests.op().keys()).map(|key| &**key))
}

/// The maximum number of operations in one call to a node.
pub const MAX_BATCH: usize = 512;

/// One `ARGV` entry of a Lua script call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScriptArg<'a> {
    /// A string argument.
    Text(&'a str),
    /// An integer argument, sent in decimal.
    Number(u64),
    /// A pub/sub channel for lock release notifications, given by number and sent as its full name.
    Channel(u8),
}

/// Encodes the `ARGV` for the Lua script that runs a batch of operations.
///
/// It starts with the server's expected `run_id` and the `is_lock_node` flag. Each sequence of
/// operations of one type then adds its opcode, its length, and the arguments of each operation.
pub(crate) fn batch_args<'a>(
    run_id: &'a str,
    is_lock_node: bool,
    requests: &[ScriptStep<'a>],
) -> Vec<ScriptArg<'a>> {
    let mut args = Vec::with_capacity(6 + 3 * requests.len());
    args.extend([ScriptArg::Text(run_id), ScriptArg::Number(u64::from(is_lock_node))]);
    for run in requests.chunk_by(|a, b| a.opcode() == b.opcode()) {
        args.extend([ScriptArg::Text(run[0].opcode()), ScriptArg::Number(run.len() as u64)]);
        for request in run {
            encode_one(request.op(), &mut args);
        }
    }
    args
}

/// Adds the Redis replication ID of the counter server to the Lua script arguments.
///
/// This keeps the server from issuing tokens from a block that was reserved before a failover.
/// `args` comes from [`batch_args`] for that server.
pub(super) fn bind_counter<'a>(args: &mut [ScriptArg<'a>], replid: &'a str) {
    if !replid.is_empty() {
        args[1] = ScriptArg::Text(replid);
    }
}

/// Makes the script take fencing tokens from the clock. `args` comes from [`batch_args`] for a lock
/// node.
pub(super) fn mark_opaque(args: &mut [ScriptArg<'_>]) {
    args[1] = ScriptArg::Number(2);
}

/// Returns the one-letter code that identifies the operation's type to the batch script.
fn opcode(op: &Operation) -> &'static str {
    match op {
        Operation::Acquire { bucket: None, .. } => "A",
        Operation::Acquire { bucket: Some(_), .. } => "Q",
        Operation::HandOver { bucket: None, .. } => "X",
        Operation::HandOver { bucket: Some(_), .. } => "Y",
        Operation::RaiseBucket { .. } => "B",
        Operation::ReadCounters { .. } => "G",
        Operation::RaiseCounters { .. } => "V",
        Operation::Release { wake: None, .. } => "R",
        Operation::Release { wake: Some(_), .. } => "W",
        Operation::Renew { .. } => "N",
        Operation::Adopt { .. } => "D",
        Operation::CopyLease { mode: HoldMode::Alone, .. } => "h",
        Operation::CopyLease { mode: HoldMode::Shared, .. } => "q",
        Operation::Revoke { .. } => "U",
        Operation::EndLease { .. } => "r",
        Operation::Repair { .. } => "H",
        Operation::AcquireShared { .. } => "J",
        Operation::ReleaseShared { .. } => "L",
        Operation::RenewShared { .. } => "P",
        Operation::RepairShared { .. } => "O",
        Operation::ReplaceShared { .. } => "Z",
        Operation::WriterIntent { .. } => "F",
        Operation::Check { .. } => "c",
        Operation::Inspect { .. } => "I",
        Operation::Scan { .. } => "K",
        Operation::ReadLocks { .. } => "k",
        Operation::Slots { .. } => "s",
        Operation::EstimateSlots { .. } => "v",
        Operation::WriteNote { .. } => "n",
        Operation::WriteMetadata { .. } => "d",
        Operation::ReadNotes { .. } => "a",
        Operation::Tokens { .. } => "T",
        Operation::Record { .. } => "M",
        Operation::Resync { resync_op: ResyncOp::Hold(..) | ResyncOp::Drop(_), .. } => "t",
        Operation::Resync { resync_op: ResyncOp::Share(..) | ResyncOp::Unshare(_), .. } => "u",
        Operation::ExtendLocks { .. } => "l",
        // This operation is sent as `INFO`, outside the script.
        Operation::Replication { .. } => "",
        Operation::AssignBlock { .. } => "S",
        Operation::RaiseBlock { .. } => "C",
        Operation::AddTombstones { .. } => "e",
        Operation::ReadTombstones { .. } => "f",
        Operation::TestPermissions { .. } => "p",
        Operation::ProbeWrites { .. } => "y",
        Operation::Identity { .. } => "j",
        Operation::Ballot { .. } => "b",
        Operation::ReadHoldIndex { .. } => "i",
        Operation::UpdateHoldIndex { .. } => "g",
        Operation::WriteHold { .. } => "o",
        Operation::ScanHolders { .. } => "m",
    }
}

fn encode_one<'a>(op: &'a Operation, args: &mut Vec<ScriptArg<'a>>) {
    use ScriptArg::{Number, Text};
    let text = |value: &'a LockValue| Text(value.as_str());
    let ms = |ttl: &Ttl| Number(ttl.as_millis());
    let ms_or_zero = |ttl: &Option<Ttl>| Number(ttl.map_or(0, Ttl::as_millis));
    let number = |bucket: u16| Number(bucket.into());

    match op {
        Operation::Release { value, wake, .. } => {
            args.push(text(value));
            args.extend(wake.as_ref().map(|wake| Text(&wake.sender)));
        }
        Operation::Acquire { value, ttl, bucket: None, .. }
        | Operation::Renew { value, ttl, .. } => {
            args.extend([text(value), ms(ttl)]);
        }
        Operation::Acquire { value, ttl, bucket: Some(bucket), .. } => {
            args.extend([text(value), ms(ttl), number(*bucket)]);
        }
        Operation::Adopt { old, new, ttl, .. } => args.extend([text(new), ms(ttl), text(old)]),
        Operation::CopyLease { value, before, ttl, bucket, .. } => {
            args.extend([text(value), ms(ttl), bucket.map_or(Text(""), number), text(before)]);
        }
        Operation::EndLease { value, keeper, ms, .. } => {
            args.extend([text(value), text(keeper), Number(*ms)])
        }
        Operation::Revoke { old, new, .. } => args.extend([text(new), text(old)]),
        Operation::HandOver { old, new, ttl, bucket, .. } => {
            args.extend([text(new), ms(ttl)]);
            args.extend(bucket.map(number));
            args.push(text(old));
        }
        Operation::RaiseBucket { value, bucket, token, .. } => {
            args.extend([text(value), number(*bucket), Number(*token)]);
        }
        Operation::AcquireShared { value, ttl, waited_ms, bucket, .. } => {
            let bucket = bucket.map_or(Text(""), number);
            args.extend([text(value), ms(ttl), Number(*waited_ms), bucket]);
        }
        Operation::ReleaseShared { value, wake, .. } => {
            args.extend([text(value), Text(wake.as_ref().map_or("", |wake| &wake.sender))]);
        }
        Operation::RenewShared { value, ttl, .. } => args.extend([text(value), ms_or_zero(ttl)]),
        Operation::ReplaceShared { old, new, ttl, .. } => {
            args.extend([text(new), ms_or_zero(ttl), text(old)])
        }
        Operation::WriterIntent { waiter_id, waited_ms, ms, .. } => {
            args.extend([Text(waiter_id), Number(*waited_ms), Number(*ms)]);
        }
        Operation::ReadCounters { from, .. } => args.push(Text(from)),
        Operation::Scan { from, all, .. } => args.extend([Text(from), Number(u64::from(*all))]),
        Operation::ReadLocks { keys, .. } | Operation::ReadNotes { keys, .. } => {
            args.push(Text(keys))
        }
        Operation::WriteNote { text, ms, list, .. } => {
            args.extend([Text(text), Number(*ms), Text(list)])
        }
        Operation::WriteMetadata { line, ms, before, .. } => {
            args.extend([Text(line), Number(*ms), Text(before.as_deref().unwrap_or_default())]);
        }
        Operation::Slots { slots, request, .. }
        | Operation::EstimateSlots { slots, request, .. } => {
            args.extend([Number(u64::from(*slots)), Text(request)])
        }
        Operation::RaiseCounters { recovery_id, base, numbers, .. } => {
            args.extend([Text(recovery_id), Number(*base), Text(numbers)]);
        }
        Operation::Resync { recovery_id, resync_op, .. } => {
            let (value, ms) = match resync_op {
                ResyncOp::Hold(value, ms) | ResyncOp::Share(value, ms) => (value, *ms),
                ResyncOp::Drop(value) | ResyncOp::Unshare(value) => (value, 0),
            };
            args.extend([Text(recovery_id), Text(value), Number(ms)]);
        }
        Operation::ExtendLocks { recovery_id, ms, from, .. } => {
            args.extend([Text(recovery_id), Number(*ms), Text(from)])
        }
        Operation::Repair { value, ends_at, .. }
        | Operation::RepairShared { value, ends_at, .. } => {
            args.extend([text(value), Number(ends_at.as_millis())]);
        }
        Operation::Tokens { count, .. } => args.push(Number(*count as u64)),
        Operation::AssignBlock { count, end, replid, .. } => {
            args.extend([Number(*count as u64), Number(*end), Text(replid)]);
        }
        Operation::RaiseBlock { end, owner, .. } => args.extend([Number(*end), Text(owner)]),
        Operation::Record { change: MembershipRecordChange { expected, new, lift }, .. } => {
            args.extend([Text(expected), Text(new), Text(lift.as_deref().unwrap_or_default())]);
        }
        Operation::AddTombstones { members, ms, packed_keys, .. } => {
            args.extend([Text(members), Number(*ms), Text(packed_keys)]);
        }
        Operation::TestPermissions { has_quorum_counter, .. } => {
            args.push(Text(if *has_quorum_counter { "1" } else { "0" }));
        }
        Operation::ProbeWrites { probed_key, has_quorum_counter, .. } => {
            args.extend([Text(probed_key), Number(u64::from(*has_quorum_counter))]);
        }
        Operation::WriteHold { action, value, ms, .. } => {
            args.extend([Text(action), Text(value), Number(*ms)]);
        }
        Operation::ReadTombstones { skip: argument, .. }
        | Operation::Identity { packed_update: argument, .. }
        | Operation::Ballot { request: argument, .. }
        | Operation::ReadHoldIndex { cursor: argument, .. }
        | Operation::UpdateHoldIndex { packed_members: argument, .. }
        | Operation::ScanHolders { cursor: argument, .. } => args.push(Text(argument)),
        Operation::Check { value, .. } => args.push(text(value)),
        Operation::Inspect { .. } | Operation::Replication { .. } => {}
    }
}

/// A RESP2 value, independent of any client library.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RespValue {
    /// An integer reply.
    Integer(i64),
    /// A binary-safe string.
    Bytes(Arc<[u8]>),
    /// The status reply `OK`.
    Done,
    /// A nil bulk string or nil array.
    Nil,
    /// An array of values.
    List(Vec<RespValue>),
}

/// A pub/sub message that reports a lock event, such as a grant or a release.
///
/// `events.lua` publishes it for clients that watch locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockEvent<'a> {
    /// The type of the event.
    pub what: LockEventKind,
    /// The public lease ID, a hash of the lease's secret value.
    pub lease: &'a str,
    /// The lease's TTL in milliseconds, or 0 for a release.
    pub ms: u64,
    /// The owner name that the client supplied when it acquired the lock.
    pub owner: &'a str,
    /// The lock's Redis key, including the key prefix.
    pub key: &'a str,
}

/// The type of a lock event that a node publishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LockEventKind {
    /// An exclusive lease was granted.
    Granted,
    /// The lock passed directly from one lease to another, without becoming free.
    ///
    /// For example, it was handed over to the next waiter.
    HandedOver,
    /// An exclusive lease was released.
    Released,
    /// A holder joined a shared lock.
    Joined,
    /// A holder left a shared lock.
    Left,
}

impl<'a> LockEvent<'a> {
    /// Parses a lock event from a pub/sub message. Returns `None` if the message is malformed.
    pub fn read(message: &'a str) -> Option<Self> {
        let mut lines = message.splitn(5, '\n');
        let what = match lines.next()? {
            "granted" => LockEventKind::Granted,
            "handed_over" => LockEventKind::HandedOver,
            "released" => LockEventKind::Released,
            "joined" => LockEventKind::Joined,
            "left" => LockEventKind::Left,
            _ => return None,
        };
        Some(Self {
            what,
            lease: lines.next()?,
            ms: lines.next()?.parse().ok()?,
            owner: lines.next()?,
            key: lines.next()?,
        })
    }
}

/// A wake-up message from `events.lua`, which announces that a lock might be free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WaiterWakeupMessage<'a> {
    /// The ID of the releasing proxy, followed by a dot and the public lease ID.
    pub sender: &'a str,
    /// The lock's Redis key, including the key prefix.
    pub key: &'a str,
}

impl<'a> WaiterWakeupMessage<'a> {
    /// Parses a lock release notification from a pub/sub message. Returns `None` if the message is
    /// malformed.
    pub fn read(message: &'a str) -> Option<Self> {
        let (sender, key) = message.split_once(' ')?;
        Some(Self { sender, key })
    }
}

/// Encodes the `ARGV` for `fast_release.lua`, which releases several locks in one call.
///
/// Releases that do not notify waiters must come first in `releases`. If `channels` is set, the
/// pub/sub channels of the other releases are appended.
pub(crate) fn fast_release_args<'a>(
    releases: &[&'a Operation],
    channels: bool,
) -> Vec<ScriptArg<'a>> {
    let sender_id = releases.iter().find_map(|op| notifying_proxy(op));
    let silent = releases.iter().filter(|op| notifying_proxy(op).is_none()).count();

    let mut args = Vec::with_capacity(2 + 2 * releases.len());
    args.extend([ScriptArg::Text(sender_id.unwrap_or_default()), ScriptArg::Number(silent as u64)]);
    for op in releases {
        if let Operation::Release { value, .. } = op {
            args.push(ScriptArg::Text(value.as_str()));
        }
    }

    if channels {
        args.extend(
            releases[silent..].iter().map(|op| ScriptArg::Channel(channel_number("", op.key()))),
        );
    }
    args
}

/// Returns the ID of the proxy that sent the lock release `op`.
///
/// Returns `None` unless `op` is a release that notifies waiters at other proxies.
pub(super) fn notifying_proxy(op: &Operation) -> Option<&str> {
    match op {
        Operation::Release { wake: Some(wake), .. } => Some(&wake.sender),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::Op;

    /// Older proxies share the nodes' script cache and data, so these arguments are fixed.
    #[test]
    fn each_constructor_selects_its_own_lua_operation() {
        let value = LockValue::new(1, None, None);
        let key = || Arc::<str>::from("k");
        for (op, expected) in [
            (Operation::add_tombstones("a b".into(), 5, "1:k".into()), "e|1|a b|5|1:k".to_owned()),
            (
                Operation::EstimateSlots { key: key(), slots: 9, request: "r".into() },
                "v|1|9|r".to_owned(),
            ),
            (Operation::read_tombstones(7), "f|1|7".to_owned()),
            (Operation::test_permissions(key(), true), "p|1|1".to_owned()),
            (Operation::probe_writes("lock:", "k", true), "y|1|lock:k|1".to_owned()),
            (Operation::ballot("read".to_owned()), "b|1|read".to_owned()),
            (Operation::read_hold_index("0".into()), "i|1|0".to_owned()),
            (Operation::update_hold_index(&[(key(), 20)]), "g|1|1:k2:20".to_owned()),
            (Operation::extend_hold(key(), &value, 9), format!("o|1|extend|{}|9", value.as_str())),
            (Operation::drop_hold(key(), "v".into(), 9), "o|1|drop|v|9".to_owned()),
            (Operation::scan_holders(key(), None), "m|1|@0".to_owned()),
            (Operation::read_keys(&[key()]), "K|1|=1:k|0".to_owned()),
            (Operation::scan_prefix("p", "0"), "K|1|0 p|1".to_owned()),
            (Operation::ReadLocks { key: key(), keys: "1:k".into() }, "k|1|1:k".to_owned()),
            (Operation::ReadNotes { key: key(), keys: "1:k".into() }, "a|1|1:k".to_owned()),
        ] {
            let args = batch_args("run", true, &[ScriptStep::Run(&op)]);
            let released = Op::from(&op);
            assert_eq!(Operation::from(&released), op);
            assert_eq!(encode("run", true, &[LuaScriptOperation::Run(&released)]), args);

            let words = args[2..].iter().map(|arg| match arg {
                ScriptArg::Text(text) => (*text).to_owned(),
                ScriptArg::Number(number) => number.to_string(),
                ScriptArg::Channel(_) => panic!("the batch script takes no channels"),
            });
            assert_eq!(words.collect::<Vec<_>>().join("|"), expected, "{op:?}");
        }
    }
}
