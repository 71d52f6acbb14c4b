//! Assembles the Lua scripts, encodes operations as script arguments, and parses the pub/sub
//! messages that the scripts publish.
//!
//! [`super::script_replies`] decodes the scripts' replies.

use std::sync::Arc;

use redlockd_engine::lease::{HoldMode, LockValue, Ttl};
use redlockd_engine::membership::MembershipRecordChange;
use redlockd_engine::resync_writes::ResyncOp;

use super::typed_operation::Operation;
use super::{Op, channel_number};

pub use super::reserved_keys::{BLOCK_KEY, COUNTERS_KEY, RECORD_KEY};
pub(crate) use super::typed_operation::CopyPrecondition;
pub use super::typed_operation::pack;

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
    include_str!("../../../../lua/migration_ballot.lua"),
    include_str!("../../../../lua/identity.lua"),
    include_str!("../../../../lua/permissions.lua"),
    include_str!("../../../../lua/write_probe.lua"),
    include_str!("../../../../lua/batch_end.lua"),
);

/// One step of the Lua batch script: run an operation, or only publish its lock event.
#[derive(Clone, Copy, Debug)]
pub enum LuaScriptOperation<'a> {
    /// Runs the operation on the node.
    Run(&'a Op),
    /// Publishes a "lock granted" event for an acquire that has already run as a plain Redis `SET`.
    Tell(&'a Op),
}

impl<'a> LuaScriptOperation<'a> {
    pub(super) fn op(self) -> &'a Op {
        match self {
            Self::Run(op) | Self::Tell(op) => op,
        }
    }

    fn opcode(self) -> &'static str {
        match self {
            Self::Run(op) => opcode(op),
            Self::Tell(_) => "E",
        }
    }
}

/// The keys that every batch reads: the membership record and the highest reserved fencing token.
pub const HEAD_KEYS: [&str; 2] = [RECORD_KEY, BLOCK_KEY];

/// Returns the `KEYS` for the Lua script that runs a batch of operations.
pub fn keys<'a>(requests: &'a [LuaScriptOperation<'a>]) -> impl Iterator<Item = &'a str> + Clone {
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
pub fn encode<'a>(
    run_id: &'a str,
    is_lock_node: bool,
    requests: &[LuaScriptOperation<'a>],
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
/// `args` comes from [`encode`] for that server.
pub(super) fn bind_counter<'a>(args: &mut [ScriptArg<'a>], replid: &'a str) {
    if !replid.is_empty() {
        args[1] = ScriptArg::Text(replid);
    }
}

/// Makes the script take fencing tokens from the clock. `args` comes from [`encode`] for a lock
/// node.
pub(super) fn mark_opaque(args: &mut [ScriptArg<'_>]) {
    args[1] = ScriptArg::Number(2);
}

/// Returns the one-letter code that identifies the operation's type to the batch script.
fn opcode(op: &Op) -> &'static str {
    match op.view() {
        Operation::Plain(op) => plain_opcode(op),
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

fn plain_opcode(op: &Op) -> &'static str {
    match op {
        Op::Acquire { bucket: None, .. } => "A",
        Op::Acquire { bucket: Some(_), .. } => "Q",
        Op::HandOver { bucket: None, .. } => "X",
        Op::HandOver { bucket: Some(_), .. } => "Y",
        Op::RaiseBucket { .. } => "B",
        Op::TellCounters { .. } => "G",
        Op::LiftCounters { .. } => "V",
        Op::Release { wake: None, .. } => "R",
        Op::Release { wake: Some(_), .. } => "W",
        Op::Renew { .. } => "N",
        Op::Adopt { .. } => "D",
        Op::Half { mode: HoldMode::Alone, .. } => "h",
        Op::Half { mode: HoldMode::Shared, .. } => "q",
        Op::Revoke { .. } => "U",
        Op::Keep { .. } => "r",
        Op::Repair { .. } => "H",
        Op::Join { .. } => "J",
        Op::Leave { .. } => "L",
        Op::Prolong { .. } => "P",
        Op::Restore { .. } => "O",
        Op::Swap { .. } => "Z",
        Op::GoFirst { .. } => "F",
        Op::Check { .. } => "c",
        Op::Inspect { .. } => "I",
        Op::Scan { .. } => "K",
        Op::Look { .. } => "k",
        Op::Slots { .. } => "s",
        Op::Note { .. } => "n",
        Op::Describe { .. } => "d",
        Op::ReadNotes { .. } => "a",
        Op::Tokens { .. } => "T",
        Op::Record { .. } => "M",
        Op::Teach { lesson: ResyncOp::Hold(..) | ResyncOp::Drop(_), .. } => "t",
        Op::Teach { lesson: ResyncOp::Share(..) | ResyncOp::Unshare(_), .. } => "u",
        Op::Lengthen { .. } => "l",
        // This operation is sent as `INFO`, outside the script.
        Op::Replication { .. } => "",
        Op::GiveBlock { .. } => "S",
        Op::RaiseBlock { .. } => "C",
    }
}

fn encode_one<'a>(op: &'a Op, args: &mut Vec<ScriptArg<'a>>) {
    use ScriptArg::{Number, Text};
    match op.view() {
        Operation::Plain(op) => encode_plain(op, args),
        Operation::AddTombstones { members, ms, packed_keys } => {
            args.extend([Text(members), Number(ms), Text(packed_keys)]);
        }
        Operation::ProbeWrites { key, has_quorum_counter } => {
            args.extend([Text(key), Number(has_quorum_counter.into())]);
        }
        Operation::WriteHold { action, value, ms } => {
            args.extend([Text(action), Text(value), Number(ms)]);
        }
        Operation::TestPermissions { has_quorum_counter: text }
        | Operation::ReadTombstones { skip: text }
        | Operation::Identity { packed_update: text }
        | Operation::Ballot { request: text }
        | Operation::ReadHoldIndex { cursor: text }
        | Operation::UpdateHoldIndex { packed_members: text }
        | Operation::ScanHolders { cursor: text } => args.push(Text(text)),
    }
}

fn encode_plain<'a>(op: &'a Op, args: &mut Vec<ScriptArg<'a>>) {
    use ScriptArg::{Number, Text};
    let text = |value: &'a LockValue| Text(value.as_str());
    let ms = |ttl: &Ttl| Number(ttl.as_millis());
    let ms_or_zero = |ttl: &Option<Ttl>| Number(ttl.map_or(0, Ttl::as_millis));
    let number = |bucket: u16| Number(bucket.into());

    match op {
        Op::Release { value, wake, .. } => {
            args.push(text(value));
            args.extend(wake.as_ref().map(|wake| Text(&wake.sender)));
        }
        Op::Acquire { value, ttl, bucket: None, .. } | Op::Renew { value, ttl, .. } => {
            args.extend([text(value), ms(ttl)]);
        }
        Op::Acquire { value, ttl, bucket: Some(bucket), .. } => {
            args.extend([text(value), ms(ttl), number(*bucket)]);
        }
        Op::Adopt { old, new, ttl, .. } => args.extend([text(new), ms(ttl), text(old)]),
        Op::Half { value, before, ttl, bucket, .. } => {
            args.extend([text(value), ms(ttl), bucket.map_or(Text(""), number), text(before)]);
        }
        Op::Keep { value, keeper, ms, .. } => args.extend([text(value), text(keeper), Number(*ms)]),
        Op::Revoke { old, new, .. } => args.extend([text(new), text(old)]),
        Op::HandOver { old, new, ttl, bucket, .. } => {
            args.extend([text(new), ms(ttl)]);
            args.extend(bucket.map(number));
            args.push(text(old));
        }
        Op::RaiseBucket { value, bucket, token, .. } => {
            args.extend([text(value), number(*bucket), Number(*token)]);
        }
        Op::Join { value, ttl, waited_ms, bucket, .. } => {
            let bucket = bucket.map_or(Text(""), number);
            args.extend([text(value), ms(ttl), Number(*waited_ms), bucket]);
        }
        Op::Leave { value, wake, .. } => {
            args.extend([text(value), Text(wake.as_ref().map_or("", |wake| &wake.sender))]);
        }
        Op::Prolong { value, ttl, .. } => args.extend([text(value), ms_or_zero(ttl)]),
        Op::Swap { old, new, ttl, .. } => args.extend([text(new), ms_or_zero(ttl), text(old)]),
        Op::GoFirst { who, waited_ms, ms, .. } => {
            args.extend([Text(who), Number(*waited_ms), Number(*ms)]);
        }
        Op::TellCounters { from, .. } => args.push(Text(from)),
        Op::Scan { from, all, .. } => args.extend([Text(from), Number(u64::from(*all))]),
        Op::Look { keys, .. } | Op::ReadNotes { keys, .. } => args.push(Text(keys)),
        Op::Note { text, ms, list, .. } => args.extend([Text(text), Number(*ms), Text(list)]),
        Op::Describe { line, ms, before, .. } => {
            args.extend([Text(line), Number(*ms), Text(before.as_deref().unwrap_or_default())]);
        }
        Op::Slots { slots, request, .. } => args.extend([Number(u64::from(*slots)), Text(request)]),
        Op::LiftCounters { mark, base, numbers, .. } => {
            args.extend([Text(mark), Number(*base), Text(numbers)]);
        }
        Op::Teach { mark, lesson: resync_op, .. } => {
            let (value, ms) = match resync_op {
                ResyncOp::Hold(value, ms) | ResyncOp::Share(value, ms) => (value, *ms),
                ResyncOp::Drop(value) | ResyncOp::Unshare(value) => (value, 0),
            };
            args.extend([Text(mark), Text(value), Number(ms)]);
        }
        Op::Lengthen { mark, ms, from, .. } => args.extend([Text(mark), Number(*ms), Text(from)]),
        Op::Repair { value, ends_at, .. } | Op::Restore { value, ends_at, .. } => {
            args.extend([text(value), Number(ends_at.as_millis())]);
        }
        Op::Tokens { count, .. } => args.push(Number(*count as u64)),
        Op::GiveBlock { count, end, replid, .. } => {
            args.extend([Number(*count as u64), Number(*end), Text(replid)]);
        }
        Op::RaiseBlock { end, owner, .. } => args.extend([Number(*end), Text(owner)]),
        Op::Record { change: MembershipRecordChange { expected, new, lift }, .. } => {
            args.extend([Text(expected), Text(new), Text(lift.as_deref().unwrap_or_default())]);
        }
        Op::Check { value, .. } => args.push(text(value)),
        Op::Inspect { .. } | Op::Replication { .. } => {}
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
pub fn encode_releases<'a>(releases: &[&'a Op], channels: bool) -> Vec<ScriptArg<'a>> {
    let sender_id = releases.iter().find_map(|op| sender(op));
    let silent = releases.iter().filter(|op| sender(op).is_none()).count();

    let mut args = Vec::with_capacity(2 + 2 * releases.len());
    args.extend([ScriptArg::Text(sender_id.unwrap_or_default()), ScriptArg::Number(silent as u64)]);
    for op in releases {
        if let Op::Release { value, .. } = op {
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
pub fn sender(op: &Op) -> Option<&str> {
    match op {
        Op::Release { wake: Some(wake), .. } => Some(&wake.sender),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Older proxies share the nodes' script cache and data, so these arguments are fixed.
    #[test]
    fn each_constructor_selects_its_own_lua_operation() {
        let value = LockValue::new(1, None, None);
        let key = || Arc::<str>::from("k");
        for (op, expected) in [
            (Op::add_tombstones("a b".into(), 5, "1:k".into()), "e|1|a b|5|1:k".to_owned()),
            (Op::read_tombstones(7), "f|1|7".to_owned()),
            (Op::test_permissions(key(), true), "p|1|1".to_owned()),
            (Op::probe_writes("lock:", "k", true), "y|1|lock:k|1".to_owned()),
            (Op::ballot("read".to_owned()), "b|1|read".to_owned()),
            (Op::read_hold_index("0".into()), "i|1|0".to_owned()),
            (Op::update_hold_index(&[(key(), 20)]), "g|1|1:k2:20".to_owned()),
            (Op::extend_hold(key(), &value, 9), format!("o|1|extend|{}|9", value.as_str())),
            (Op::drop_hold(key(), "v".into(), 9), "o|1|drop|v|9".to_owned()),
            (Op::scan_holders(key(), None), "m|1|@0".to_owned()),
            (Op::read_keys(&[key()]), "K|1|=1:k|0".to_owned()),
            (Op::scan_prefix("p", "0"), "K|1|0 p|1".to_owned()),
            (Op::Look { key: key(), keys: "1:k".into() }, "k|1|1:k".to_owned()),
            (Op::ReadNotes { key: key(), keys: "1:k".into() }, "a|1|1:k".to_owned()),
        ] {
            let args = encode("run", true, &[LuaScriptOperation::Run(&op)]);
            let words = args[2..].iter().map(|arg| match arg {
                ScriptArg::Text(text) => (*text).to_owned(),
                ScriptArg::Number(number) => number.to_string(),
                ScriptArg::Channel(_) => panic!("the batch script takes no channels"),
            });
            assert_eq!(words.collect::<Vec<_>>().join("|"), expected, "{op:?}");
        }
    }
}
