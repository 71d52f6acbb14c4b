//! Encodes operations as the keys and arguments of script calls.
//!
//! [`super::script_replies`] decodes the scripts' replies.

use redlockd_engine::lease::{HoldMode, LockValue, Ttl};
use redlockd_engine::membership::{MembershipRecordChange, ReplicaFlagAction};

use crate::node::operation::Argument;
use crate::node::reserved_keys::{BLOCK_KEY, RECORD_KEY};
use crate::node::{Operation, channel_number};

/// One step of the Lua batch script: run an operation, or only publish its lock event.
#[derive(Clone, Copy, Debug)]
pub enum ScriptStep<'a> {
    /// Runs the operation on the node.
    Run(&'a Operation),
    /// Publishes a "lock granted" event for an acquire that has already run as a plain Redis `SET`.
    PublishGrant(&'a Operation),
}

impl<'a> ScriptStep<'a> {
    pub(in crate::node) fn op(self) -> &'a Operation {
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
pub(crate) const HEAD_KEYS: [&str; 2] = [RECORD_KEY, BLOCK_KEY];

/// Returns the `KEYS` for the Lua script that runs a batch of operations.
pub(in crate::node) fn batch_keys<'a>(
    requests: &'a [ScriptStep<'a>],
) -> impl Iterator<Item = &'a str> + Clone {
    HEAD_KEYS.into_iter().chain(requests.iter().map(|request| &**request.op().key()))
}

/// The maximum number of operations in one call to a node.
pub const MAX_BATCH: usize = 512;

/// One `ARGV` entry of a Lua script call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ScriptArg<'a> {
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
pub(in crate::node) fn bind_counter<'a>(args: &mut [ScriptArg<'a>], replid: &'a str) {
    if !replid.is_empty() {
        args[1] = ScriptArg::Text(replid);
    }
}

/// Makes the script take fencing tokens from the clock. `args` comes from [`batch_args`] for a lock
/// node.
pub(in crate::node) fn mark_opaque(args: &mut [ScriptArg<'_>]) {
    args[1] = ScriptArg::Number(2);
}

/// Returns the name of the operation's Lua function. The operations that requests wait for have
/// one letter, which keeps their batches small.
fn opcode(op: &Operation) -> &'static str {
    match op {
        Operation::Acquire { bucket: None, .. } => "A",
        Operation::Acquire { bucket: Some(_), .. } => "Q",
        Operation::HandOver { bucket: None, .. } => "X",
        Operation::HandOver { bucket: Some(_), .. } => "Y",
        Operation::RaiseBucket { .. } => "B",
        Operation::ReadCounters { .. } => "read_counters",
        Operation::RaiseCounters { .. } => "raise_counters",
        Operation::Release { wake: None, .. } => "R",
        Operation::Release { wake: Some(_), .. } => "W",
        Operation::Renew { .. } => "N",
        Operation::Adopt { .. } => "D",
        Operation::CopyLease { mode: HoldMode::Exclusive, .. } => "h",
        Operation::CopyLease { mode: HoldMode::Shared, .. } => "q",
        Operation::Revoke { .. } => "U",
        Operation::EndLease { .. } => "r",
        Operation::Repair { .. } => "H",
        Operation::AcquireShared { .. } => "J",
        Operation::ReleaseShared { .. } => "L",
        Operation::RenewShared { .. } => "P",
        Operation::RepairShared { .. } => "O",
        Operation::ReplaceShared { .. } => "Z",
        Operation::Check { .. } => "c",
        Operation::Inspect { .. } => "I",
        Operation::Scan { .. } => "scan",
        Operation::Slots { .. } => "s",
        Operation::EstimateSlots { .. } => "v",
        Operation::Tokens { .. } => "T",
        Operation::Record { .. } => "swap_record",
        // This operation is sent as `INFO`, outside the script.
        Operation::Replication { .. } => "",
        Operation::AssignBlock { .. } => "assign_block",
        Operation::RaiseBlock { .. } => "raise_block",
        Operation::AddTombstones { .. } => "e",
        Operation::ReplicaFlag { .. } => "replica_flag",
        Operation::Call(call) => call.function.name(),
    }
}

fn flag_action(action: ReplicaFlagAction) -> &'static str {
    match action {
        ReplicaFlagAction::Read => "read",
        ReplicaFlagAction::Set => "set",
        ReplicaFlagAction::Refresh => "refresh",
        ReplicaFlagAction::Disown => "disown",
        ReplicaFlagAction::Clear => "clear",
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
        Operation::ReadCounters { from, .. } => args.push(Text(from)),
        Operation::Scan { from, .. } => args.push(Text(from)),
        Operation::Slots { slots, request, .. }
        | Operation::EstimateSlots { slots, request, .. } => {
            args.extend([Number(u64::from(*slots)), Text(request)])
        }
        Operation::RaiseCounters { recovery_id, base, numbers, .. } => {
            args.extend([Text(recovery_id), Number(*base), Text(numbers)]);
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
        Operation::Record {
            change: MembershipRecordChange { expected, new, block_end }, ..
        } => {
            args.extend([
                Text(expected),
                Text(new),
                Text(block_end.as_deref().unwrap_or_default()),
            ]);
        }
        Operation::AddTombstones { members, ms, packed_keys, .. } => {
            args.extend([Text(members), Number(*ms), Text(packed_keys)]);
        }
        Operation::Call(call) => {
            for part in [&call.arguments, &call.list] {
                args.push(Number(part.len() as u64));
                args.extend(part.iter().map(|argument| match argument {
                    Argument::Text(text) => Text(text),
                    Argument::Number(number) => Number(*number),
                }));
            }
        }
        Operation::ReplicaFlag { action, .. } => args.push(Text(flag_action(*action))),
        Operation::Check { value, .. } => args.push(text(value)),
        Operation::Inspect { .. } | Operation::Replication { .. } => {}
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
pub(in crate::node) fn notifying_proxy(op: &Operation) -> Option<&str> {
    match op {
        Operation::Release { wake: Some(wake), .. } => Some(&wake.sender),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::node::calls::{holds, locks, notes, recovery};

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
            (recovery::read_tombstones(7).into(), "read_tombstones|1|1|7|0".to_owned()),
            (Operation::test_permissions(key(), true), "test_permissions|1|1|1|0".to_owned()),
            (Operation::probe_writes("lock:", "k", true), "probe_writes|1|2|lock:k|1|0".to_owned()),
            (holds::read_index("0".into()).into(), "read_hold_index|1|1|0|0".to_owned()),
            (holds::update_index(&[(key(), 20)]).into(), "update_hold_index|1|0|2|k|20".to_owned()),
            (
                holds::extend(key(), &value, 9).into(),
                format!("extend_hold|1|2|{}|9|0", value.as_str()),
            ),
            (holds::delete(key(), "v".into()).into(), "drop_hold|1|1|v|0".to_owned()),
            (locks::scan_holders(key(), "0".into()).into(), "scan_holders|1|1|0|0".to_owned()),
            (locks::read_keys(key(), &[key()]).into(), "read_keys|1|0|1|k".to_owned()),
            (locks::scan_prefix("p", "0".into()).into(), "scan_prefix|1|2|p|0|0".to_owned()),
            (locks::read_locks(key(), &[key()]).into(), "read_locks|1|0|1|k".to_owned()),
            (notes::read(&[key()]).into(), "read_notes|1|0|1|k".to_owned()),
        ] {
            let args = batch_args("run", true, &[ScriptStep::Run(&op)]);

            let words = args[2..].iter().map(|arg| match arg {
                ScriptArg::Text(text) => (*text).to_owned(),
                ScriptArg::Number(number) => number.to_string(),
                ScriptArg::Channel(_) => panic!("the batch script takes no channels"),
            });
            assert_eq!(words.collect::<Vec<_>>().join("|"), expected, "{op:?}");
        }
    }
}
