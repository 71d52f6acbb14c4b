//! Assembles the Lua scripts, encodes operations as script arguments, and parses the pub/sub
//! messages that the scripts publish.
//!
//! [`super::script_replies`] decodes the scripts' replies.

use std::sync::Arc;

use redlockd_engine::lease::{HoldMode, LockValue, Ttl};
use redlockd_engine::long_hold::HoldWrite;
use redlockd_engine::membership::MembershipRecordChange;
use redlockd_engine::resync_writes::ResyncOp;

use super::{Op, channel_number};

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
    include_str!("../../../../lua/listeners.lua"),
    include_str!("../../../../lua/fast_release.lua"),
    include_str!("../../../../lua/events.lua"),
    include_str!("../../../../lua/fast_release_end.lua"),
);

const BATCH: &str = concat!(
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
    include_str!("../../../../lua/slots.lua"),
    include_str!("../../../../lua/designated_counter.lua"),
    include_str!("../../../../lua/token_block.lua"),
    include_str!("../../../../lua/membership_record.lua"),
    include_str!("../../../../lua/resync.lua"),
    include_str!("../../../../lua/quorum_counter.lua"),
    include_str!("../../../../lua/handover.lua"),
    include_str!("../../../../lua/adopt.lua"),
    include_str!("../../../../lua/shared_lock.lua"),
    include_str!("../../../../lua/lease_copies.lua"),
    include_str!("../../../../lua/tombstones.lua"),
    include_str!("../../../../lua/repair.lua"),
    include_str!("../../../../lua/migrate.lua"),
    include_str!("../../../../lua/revoke.lua"),
    include_str!("../../../../lua/end_lease.lua"),
    include_str!("../../../../lua/holds.lua"),
    include_str!("../../../../lua/migration_ballot.lua"),
    include_str!("../../../../lua/permissions.lua"),
    include_str!("../../../../lua/write_probe.lua"),
    include_str!("../../../../lua/batch_end.lua"),
);

/// The Redis key of a node's membership record, which proxies read to decide whether the node may
/// vote (see `redlockd_engine::membership`).
pub const RECORD_KEY: &str = "redlockd:member";

/// The Redis key that stores the highest fencing token reserved so far.
///
/// Every lock node stores it. Tokens are reserved in blocks for the dedicated fencing token server.
pub const BLOCK_KEY: &str = "redlockd:fence:ceiling";

/// The key of the Redis hash in which a node stores its fencing token counters.
pub const COUNTERS_KEY: &str = "redlockd:fence:buckets";

/// The key of the sorted set in which a node stores tombstones (see `redlockd_engine::tombstone`).
pub(crate) const TOMBSTONE_KEY: &str = "redlockd:ended";

/// The key of the ballot that decides a prefix migration (see `redlockd_engine::migration`).
pub(crate) const BALLOT_KEY: &str = "redlockd:migration";

/// The key of the sorted set in which a node lists its long holds (see `redlockd_engine::long_hold`).
const HOLD_INDEX_KEY: &str = "redlockd:holds";

/// The prefix that distinguishes an action of `holds.lua` from a recovery ID.
const HOLD_ACTION: &str = "hold:";

/// The value of the `list` field that makes an [`Op::Note`] run `permissions.lua`.
const PERMISSION_TEST: &str = "redlockd:check";

/// The value of the `list` field that makes an [`Op::Note`] run `write_probe.lua`.
const WRITE_PROBE: &str = "redlockd:probe";

/// The state in which a node accepts a copy of a long hold.
pub(crate) enum CopyCondition {
    Always,
    /// The node's routing table has a migration.
    Migrating,
    /// The node is recovering under this recovery ID.
    Recovering(Arc<str>),
}

/// The first character of a cursor that pages through the holders of one shared lock.
const HOLDER_CURSOR: char = '@';

/// Constructors for the operations that have no variant of their own.
///
/// `Op` is a released type and cannot grow. These operations reuse the variant with the same
/// arguments and reply, and are recognized by their reserved key or their cursor.
impl Op {
    /// Stores tombstones, given as space-separated members, for `ms` milliseconds.
    ///
    /// `packed_keys` is empty, or has each member's lock key (see [`pack`]). With its key, a tombstone
    /// lasts as long as the lease's long hold, if it has one.
    pub(crate) fn add_tombstones(members: Arc<str>, ms: u64, packed_keys: Arc<str>) -> Self {
        Self::Note { key: TOMBSTONE_KEY.into(), text: members, ms, list: packed_keys }
    }

    /// Runs the commands of `permissions.lua` on the scratch key `key`, and deletes that key.
    #[doc(hidden)]
    pub fn test_permissions(key: Arc<str>, has_quorum_counter: bool) -> Self {
        let text = if has_quorum_counter { "1" } else { "0" };
        Self::Note { key, text: text.into(), ms: 0, list: PERMISSION_TEST.into() }
    }

    /// Runs the commands of `write_probe.lua` on the unused key `key_prefix` + `key`.
    pub(super) fn probe_writes(key_prefix: &str, key: &str, has_quorum_counter: bool) -> Self {
        let text = [key_prefix, key].concat().into();
        Self::Note {
            key: key.into(),
            text,
            ms: has_quorum_counter.into(),
            list: WRITE_PROBE.into(),
        }
    }

    fn hold(key: Arc<str>, action: &str, value: Arc<str>, ms: u64) -> Self {
        Self::Teach {
            key,
            mark: format!("{HOLD_ACTION}{action}").into(),
            lesson: ResyncOp::Hold(value, ms),
        }
    }

    /// Makes the key of a granted lease last for `ms`, and lists it in the hold index.
    pub(crate) fn extend_hold(key: Arc<str>, value: &LockValue, ms: u64) -> Self {
        Self::hold(key, "extend", value.as_str().into(), ms)
    }

    /// Writes a copy of a long hold.
    pub(crate) fn copy_hold(key: Arc<str>, write: &HoldWrite, condition: &CopyCondition) -> Self {
        let condition = match condition {
            CopyCondition::Always => {
                if write.may_be_released { "copy" } else { "restore" }.to_owned()
            }
            CopyCondition::Migrating => "migrate".to_owned(),
            CopyCondition::Recovering(recovery_id) => format!("joining={recovery_id}"),
        };
        let action = format!(
            "{condition} {} {}",
            write.max_ms.unwrap_or(0),
            write.replaces.as_deref().unwrap_or_default()
        );
        Self::hold(key, &action, write.value.as_str().into(), write.min_ms)
    }

    /// Deletes the key if it holds `value`. An empty value stands for any guard that outlasts `ms`.
    pub(crate) fn drop_hold(key: Arc<str>, value: Arc<str>, ms: u64) -> Self {
        Self::hold(key, "drop", value, ms)
    }

    /// Deletes a hold and its index `entry`, if the node stores this version of the routing table.
    pub(crate) fn drop_moved_hold(key: Arc<str>, entry: Arc<str>, table: u64) -> Self {
        Self::hold(key, &format!("moved {table}"), entry, 1)
    }

    /// Reads one page of the hold index. The first cursor is `0`.
    pub(crate) fn read_hold_index(from: Arc<str>) -> Self {
        Self::ReadNotes { key: HOLD_INDEX_KEY.into(), keys: from }
    }

    /// Stores members of the hold index, each for its number of milliseconds. Zero removes a member.
    pub(crate) fn update_hold_index(members: &[(Arc<str>, u64)]) -> Self {
        let words: Vec<Arc<str>> = members
            .iter()
            .flat_map(|(member, ms)| [member.clone(), ms.to_string().into()])
            .collect();
        Self::Look { key: HOLD_INDEX_KEY.into(), keys: pack(&words) }
    }

    /// Reads the given lock keys, naming only one holder of a shared lock.
    pub(crate) fn read_keys(keys: &[Arc<str>]) -> Self {
        Self::Scan { key: RECORD_KEY.into(), from: format!("={}", pack(keys)).into(), all: false }
    }

    /// Reads one page of the locks under `prefix`, with all their holders.
    ///
    /// The prefix is not passed as a key, because an ACL that denies it would fail the whole batch.
    pub(crate) fn scan_prefix(prefix: &str, cursor: &str) -> Self {
        Self::Scan { key: RECORD_KEY.into(), from: format!("{cursor} {prefix}").into(), all: true }
    }

    /// Reads one page of tombstones, after skipping the `skip` that expire last.
    pub(crate) fn read_tombstones(skip: usize) -> Self {
        Self::ReadNotes { key: TOMBSTONE_KEY.into(), keys: skip.to_string().into() }
    }

    /// Runs a request of `migration_ballot.lua`.
    pub(crate) fn ballot(request: String) -> Self {
        Self::ReadNotes { key: BALLOT_KEY.into(), keys: request.into() }
    }

    /// Reads one page of the holders of the shared lock `key`. `None` is the first page.
    pub(crate) fn scan_holders(key: Arc<str>, from: Option<Arc<str>>) -> Self {
        Self::Scan {
            key,
            from: from.unwrap_or_else(|| format!("{HOLDER_CURSOR}0").into()),
            all: true,
        }
    }
}

/// One operation to pass to the Lua batch script, which either runs it or only announces it.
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

/// The two Redis keys that every batch reads: the node's cluster membership data and the highest
/// reserved fencing token.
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
    /// The number of a pub/sub channel for lock release notifications. It is sent as the channel's
    /// full name.
    Channel(u8),
}

/// Encodes the `ARGV` for the Lua script that runs a batch of operations.
///
/// The arguments are the probed `run_id` and a flag for lock nodes. Each run of operations of one
/// type then adds its letter, its length, and the arguments of each operation.
pub fn encode<'a>(
    run_id: &'a str,
    is_lock_node: bool,
    requests: &[LuaScriptOperation<'a>],
) -> Vec<ScriptArg<'a>> {
    let mut args = Vec::with_capacity(6 + 3 * requests.len());
    args.extend([ScriptArg::Text(run_id), ScriptArg::Number(u64::from(is_lock_node))]);
    for run in requests.chunk_by(|a, b| a.opcode() == b.opcode()) {
        args.extend([ScriptArg::Text(run[0].opcode()), ScriptArg::Number(run.len() as u64)]);
        run.iter().for_each(|requests| encode_one(requests.op(), &mut args));
    }
    args
}

/// Adds the Redis replication ID of the fencing token server to the Lua script arguments.
///
/// This keeps the server from issuing tokens from a block that was reserved before a failover.
/// `args` comes from [`encode`] for that server.
pub(super) fn bind_counter<'a>(args: &mut [ScriptArg<'a>], replid: &'a str) {
    if !replid.is_empty() {
        args[1] = ScriptArg::Text(replid);
    }
}

fn opcode(op: &Op) -> &'static str {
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
        Op::Scan { from, .. } if from.starts_with(HOLDER_CURSOR) => "m",
        Op::Note { key, .. } if **key == *TOMBSTONE_KEY => "e",
        Op::Note { list, .. } if **list == *PERMISSION_TEST => "p",
        Op::Note { list, .. } if **list == *WRITE_PROBE => "y",
        Op::ReadNotes { key, .. } if **key == *TOMBSTONE_KEY => "f",
        Op::ReadNotes { key, .. } if **key == *BALLOT_KEY => "b",
        Op::ReadNotes { key, .. } if **key == *HOLD_INDEX_KEY => "i",
        Op::Look { key, .. } if **key == *HOLD_INDEX_KEY => "g",
        Op::Teach { mark, .. } if mark.starts_with(HOLD_ACTION) => "o",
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
    match op {
        Op::Release { value, wake, .. } => {
            args.push(Text(value.as_str()));
            args.extend(wake.as_ref().map(|wake| Text(&wake.sender)));
        }
        Op::Acquire { value, ttl, bucket: None, .. } | Op::Renew { value, ttl, .. } => {
            args.extend([Text(value.as_str()), Number(ttl.as_millis())]);
        }
        Op::Acquire { value, ttl, bucket: Some(bucket), .. } => {
            args.extend([
                Text(value.as_str()),
                Number(ttl.as_millis()),
                Number(u64::from(*bucket)),
            ]);
        }
        Op::Adopt { old, new, ttl, .. } => {
            args.extend([Text(new.as_str()), Number(ttl.as_millis()), Text(old.as_str())]);
        }
        Op::Half { value, before, ttl, bucket, .. } => {
            args.extend([Text(value.as_str()), Number(ttl.as_millis())]);
            args.extend([
                bucket.map_or(Text(""), |bucket| Number(u64::from(bucket))),
                Text(before.as_str()),
            ]);
        }
        Op::Keep { value, keeper, ms, .. } => {
            args.extend([Text(value.as_str()), Text(keeper.as_str()), Number(*ms)])
        }
        Op::Revoke { old, new, .. } => args.extend([Text(new.as_str()), Text(old.as_str())]),
        Op::HandOver { old, new, ttl, bucket, .. } => {
            args.extend([Text(new.as_str()), Number(ttl.as_millis())]);
            args.extend(bucket.map(|bucket| Number(u64::from(bucket))));
            args.push(Text(old.as_str()));
        }
        Op::RaiseBucket { value, bucket, token, .. } => {
            args.extend([Text(value.as_str()), Number(u64::from(*bucket)), Number(*token)]);
        }
        Op::Join { value, ttl, waited_ms, bucket, .. } => {
            args.extend([Text(value.as_str()), Number(ttl.as_millis()), Number(*waited_ms)]);
            args.push(bucket.map_or(Text(""), |bucket| Number(u64::from(bucket))));
        }
        Op::Leave { value, wake, .. } => {
            args.extend([
                Text(value.as_str()),
                Text(wake.as_ref().map_or("", |wake| &wake.sender)),
            ]);
        }
        Op::Prolong { value, ttl, .. } => {
            args.extend([Text(value.as_str()), Number(ttl.map_or(0, Ttl::as_millis))])
        }
        Op::Swap { old, new, ttl, .. } => {
            args.extend([
                Text(new.as_str()),
                Number(ttl.map_or(0, Ttl::as_millis)),
                Text(old.as_str()),
            ]);
        }
        Op::GoFirst { who, waited_ms, ms, .. } => {
            args.extend([Text(who), Number(*waited_ms), Number(*ms)])
        }
        Op::TellCounters { from, .. } => args.push(Text(from)),
        Op::Scan { from, .. } if from.starts_with(HOLDER_CURSOR) => args.push(Text(from)),
        Op::Scan { from, all, .. } => args.extend([Text(from), Number(u64::from(*all))]),
        Op::Look { keys, .. } | Op::ReadNotes { keys, .. } => args.push(Text(keys)),
        Op::Note { text, list, .. } if **list == *PERMISSION_TEST => args.push(Text(text)),
        Op::Note { text, ms, list, .. } => args.extend([Text(text), Number(*ms), Text(list)]),
        Op::Describe { line, ms, before, .. } => {
            args.extend([Text(line), Number(*ms), Text(before.as_deref().unwrap_or_default())]);
        }
        Op::Slots { slots, request, .. } => args.extend([Number(u64::from(*slots)), Text(request)]),
        Op::LiftCounters { mark, base, numbers, .. } => {
            args.extend([Text(mark), Number(*base), Text(numbers)])
        }
        Op::Teach {
            mark, lesson: ResyncOp::Hold(text, ms) | ResyncOp::Share(text, ms), ..
        } => {
            args.extend([
                Text(mark.strip_prefix(HOLD_ACTION).unwrap_or(mark)),
                Text(text),
                Number(*ms),
            ]);
        }
        Op::Teach { mark, lesson: ResyncOp::Drop(text) | ResyncOp::Unshare(text), .. } => {
            args.extend([Text(mark), Text(text), Number(0)]);
        }
        Op::Lengthen { mark, ms, from, .. } => args.extend([Text(mark), Number(*ms), Text(from)]),
        Op::Repair { value, ends_at, .. } | Op::Restore { value, ends_at, .. } => {
            args.extend([Text(value.as_str()), Number(ends_at.as_millis())])
        }
        Op::Tokens { count, .. } => args.push(Number(*count as u64)),
        Op::GiveBlock { count, end, replid, .. } => {
            args.extend([Number(*count as u64), Number(*end), Text(replid)])
        }
        Op::RaiseBlock { end, owner, .. } => args.extend([Number(*end), Text(owner)]),
        Op::Record { change: MembershipRecordChange { expected, new, lift }, .. } => {
            args.extend([Text(expected), Text(new), Text(lift.as_deref().unwrap_or_default())]);
        }
        Op::Check { value, .. } => args.push(Text(value.as_str())),
        Op::Inspect { .. } | Op::Replication { .. } => {}
    }
}

/// Encodes several keys as one script argument. Each key is prefixed with its length and a colon,
/// because keys can contain any character.
pub fn pack<'a>(keys: impl IntoIterator<Item = &'a Arc<str>>) -> Arc<str> {
    let mut packed = String::new();
    for key in keys {
        packed.extend([&*key.len().to_string(), ":", key]);
    }
    packed.into()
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

/// A wake-up message from `events.lua`, which announces that a lock may be free.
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
