//! Acquires locks and increments their fencing token counters with native Redis commands.
//!
//! Without a counter server, each node stores the counters in a hash (the quorum counter). A lock
//! name maps to one counter, called a bucket. The base is the minimum from which unused buckets
//! start.
//!
//! A run of acquires is sent as one transaction, which costs Redis far less than
//! `quorum_counter.lua`:
//!
//! ```text
//! MULTI, (SET key value NX PX ttl, HINCRBY buckets bucket 1).., HGET buckets base, EXEC
//! ```
//!
//! A transaction has no conditions, so it differs from the script in two ways:
//!
//! - A refused `SET` still increments its bucket. That only skips a token.
//! - A bucket that is not above the base stays there. A second round trip must raise it before the
//!   vote counts.
//!
//! To keep that rare, a transaction with a bucket that is new to the connection sends `HSETNX` with
//! the base before each `HINCRBY`. Where that does not help, the script handles each first use.

use parking_lot::Mutex;
use redlockd_engine::fencing::BUCKETS;

use crate::node::reserved_keys::COUNTERS_KEY;
use crate::node::wire::resp::{self, RespReply, RespValue};
use crate::node::{ConnectionError, Operation};

/// Whether the Redis ACL allows this connection to run `MULTI` transactions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum TransactionSupport {
    /// No transaction has run yet, or the latest one failed.
    ///
    /// The next transaction only tests the permission, and contains no acquire.
    #[default]
    Unknown,
    Allowed,
    Denied,
}

/// Per-connection state that decides whether an acquire can use `MULTI` instead of a Lua script.
///
/// It applies to acquires that increment a fencing token counter.
#[derive(Debug, Default)]
pub(super) struct AcquireTransactionState {
    pub support: TransactionSupport,
    /// A bitmap of the fencing token counters that are known to be initialized.
    ///
    /// A bit is set if its counter was last seen above the base, the starting value for unused
    /// counters. Empty until the first bit is set.
    initialized: Vec<u64>,
    /// The base that the latest transaction has read.
    base: Option<u64>,
    /// Whether a transaction with `HSETNX` has failed, or has found a bucket below the base.
    needs_script_for_first_use: bool,
}

impl AcquireTransactionState {
    /// Returns whether an acquire that increments the fencing token counter `bucket` can be sent in
    /// a transaction.
    pub(super) fn can_count(&self, bucket: u16) -> bool {
        let can_initialize = self.base.is_some() && !self.needs_script_for_first_use;
        self.support == TransactionSupport::Allowed
            && (can_initialize || self.is_initialized(bucket))
    }

    fn is_initialized(&self, bucket: u16) -> bool {
        let word = self.initialized.get(usize::from(bucket / 64));
        word.is_some_and(|word| word >> (bucket % 64) & 1 == 1)
    }

    /// Returns the transaction for `acquires`, or `None` if they increment no counter.
    pub(super) fn transaction_for(&self, acquires: &[&Operation]) -> Option<AcquireTransaction> {
        let mut buckets = acquires.iter().filter_map(|op| bucket_of(op)).peekable();
        buckets.peek()?;

        let has_new_bucket = buckets.any(|bucket| !self.is_initialized(bucket));
        Some(AcquireTransaction { initial_value: if has_new_bucket { self.base } else { None } })
    }

    /// Records that the fencing token counter `bucket` is initialized.
    ///
    /// The counter is above the base, so `HINCRBY` alone yields a valid token.
    pub(super) fn mark_initialized(&mut self, bucket: u16) {
        self.initialized.resize(usize::from(BUCKETS / 64), 0);
        if let Some(word) = self.initialized.get_mut(usize::from(bucket / 64)) {
            *word |= 1 << (bucket % 64);
        }
    }
}

/// Returns the index of the fencing token counter that `op` increments, if `op` is an acquire that
/// increments one.
pub(super) fn bucket_of(op: &Operation) -> Option<u16> {
    if let Operation::Acquire { bucket, .. } = op { *bucket } else { None }
}

/// The form of one transaction, which its encoding and decoding must agree on.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct AcquireTransaction {
    /// The value that `HSETNX` gives to missing buckets, or `None` to omit that command.
    initial_value: Option<u64>,
}

impl AcquireTransaction {
    /// Returns the number of commands for `acquires`, including `MULTI` and `EXEC`.
    pub(super) fn command_count(self, acquires: &[&Operation]) -> usize {
        let buckets = acquires.iter().filter_map(|op| bucket_of(op)).count();
        3 + acquires.len() + buckets * self.commands_per_bucket()
    }

    fn commands_per_bucket(self) -> usize {
        if self.initial_value.is_some() { 2 } else { 1 }
    }

    /// Encodes the commands that increment the fencing token counter `bucket`.
    pub(super) fn write_increment(self, out: &mut Vec<u8>, bucket: u16) {
        if let Some(initial_value) = self.initial_value {
            out.extend_from_slice(b"*4\r\n$6\r\nHSETNX\r\n");
            resp::write_bulk_string(out, COUNTERS_KEY.as_bytes());
            resp::write_number(out, bucket.into());
            resp::write_number(out, initial_value);
        }

        out.extend_from_slice(b"*4\r\n$7\r\nHINCRBY\r\n");
        resp::write_bulk_string(out, COUNTERS_KEY.as_bytes());
        resp::write_number(out, bucket.into());
        out.extend_from_slice(b"$1\r\n1\r\n");
    }
}

/// Encodes the commands that end the transaction.
pub(super) fn write_end(out: &mut Vec<u8>) {
    resp::write_command(out, &["HGET", COUNTERS_KEY, "base"]);
    resp::write_command(out, &["EXEC"]);
}

/// The result of one acquire in a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum AcquireResult {
    /// The key was set, and the acquire increments no fencing token counter.
    Set,
    /// The key was set, and its fencing token counter now has this value.
    Counted(u64),
    /// The key was set, but its fencing token counter is too low.
    ///
    /// The vote counts only after the counter is raised to this value.
    BelowBase(u64),
    /// The key was not set, so the acquire can be retried in the Lua script.
    NotSet,
    /// The acquire failed with this error, and the key might have been set.
    Failed(String),
}

/// Decodes the replies to the transaction for `acquires`, and updates `state` from them.
///
/// `replies` yields one reply per command. Fails if the connection might still be in the
/// transaction.
pub(super) fn decode(
    state: &Mutex<AcquireTransactionState>,
    transaction: AcquireTransaction,
    acquires: &[&Operation],
    mut replies: impl Iterator<Item = RespReply>,
) -> Result<Vec<AcquireResult>, ConnectionError> {
    let multi = replies.next();
    let mut queue_error = None;
    let mut exec = None;
    for reply in replies {
        // Only the last reply is that of EXEC. The earlier ones are those of queued commands.
        if let Some(Err(error)) = exec.replace(reply) {
            queue_error.get_or_insert(error);
        }
    }

    let state = &mut *state.lock();
    let (error, result) = match (multi, exec) {
        (Some(Ok(_)), Some(Ok(RespValue::List(results))))
            if results.len() + 2 == transaction.command_count(acquires) =>
        {
            state.support = TransactionSupport::Allowed;
            return Ok(decode_results(state, transaction, acquires, results));
        }
        // The commands ran one by one, so their numbers are not tied to their leases.
        (Some(Err(error)), _) => {
            (error.clone(), AcquireResult::Failed(error.trim_end().to_owned()))
        }
        (_, Some(Err(error))) if error.starts_with("EXECABORT") => {
            (queue_error.unwrap_or(error), AcquireResult::NotSet)
        }
        (_, exec) => {
            let why = format!(
                "unexpected reply to EXEC: {exec:?}; allow both MULTI and EXEC on this server, or neither"
            );
            return Err(ConnectionError::Closed(resp::format_error(&why).into()));
        }
    };

    // The ACL rules of earlier releases lack HSETNX, and a gateway's error may not name it.
    if transaction.initial_value.is_some() {
        state.needs_script_for_first_use = true;
    }

    // With acquires, the cause can be a single forbidden key.
    let is_denied =
        acquires.is_empty() && (error.contains("NOPERM") || error.contains("unknown command"));
    state.support =
        if is_denied { TransactionSupport::Denied } else { TransactionSupport::Unknown };
    Ok(vec![result; acquires.len()])
}

fn decode_results(
    state: &mut AcquireTransactionState,
    transaction: AcquireTransaction,
    acquires: &[&Operation],
    mut results: Vec<RespValue>,
) -> Vec<AcquireResult> {
    let base = match results.pop() {
        Some(RespValue::Bytes(text)) => {
            str::from_utf8(&text).ok().and_then(|text| text.parse::<u64>().ok())
        }
        _ => None,
    };

    let mut results = results.into_iter();
    let decoded: Vec<AcquireResult> =
        acquires.iter().map(|op| decode_acquire(transaction, op, &mut results, base)).collect();

    state.base = base;
    for (op, result) in acquires.iter().zip(&decoded) {
        match (bucket_of(op), result) {
            (Some(bucket), AcquireResult::Counted(_)) => state.mark_initialized(bucket),
            (_, AcquireResult::BelowBase(_)) if transaction.initial_value == base => {
                state.needs_script_for_first_use = true;
            }
            _ => {}
        }
    }

    // The base has been raised or lost, which affects the other buckets too.
    if decoded
        .iter()
        .any(|result| matches!(result, AcquireResult::BelowBase(_) | AcquireResult::Failed(_)))
    {
        state.initialized.clear();
    }
    decoded
}

/// Consumes the results of one acquire's `SET` and, if it has a bucket, its increment.
fn decode_acquire(
    transaction: AcquireTransaction,
    op: &Operation,
    results: &mut impl Iterator<Item = RespValue>,
    base: Option<u64>,
) -> AcquireResult {
    let set = results.next();
    let increment = bucket_of(op).map(|_| results.nth(transaction.commands_per_bucket() - 1));

    match (set, increment, base) {
        (Some(RespValue::Nil), ..) => AcquireResult::NotSet,
        (Some(RespValue::Done), None, _) => AcquireResult::Set,
        (Some(RespValue::Done), Some(Some(RespValue::Integer(number))), Some(base)) => {
            match u64::try_from(number) {
                Ok(number) if number > base => AcquireResult::Counted(number),
                _ => AcquireResult::BelowBase(base.saturating_add(1)),
            }
        }
        (Some(RespValue::Done), Some(Some(RespValue::Integer(_))), None) => {
            AcquireResult::Failed("NOCOUNTERS this node has no fencing counters yet".to_owned())
        }
        // The parser returns an error inside an array as a string.
        (Some(RespValue::Bytes(error)), ..) | (_, Some(Some(RespValue::Bytes(error))), _) => {
            AcquireResult::Failed(String::from_utf8_lossy(&error).into_owned())
        }
        (set, number, _) => AcquireResult::Failed(format!(
            "unexpected replies to SET and HINCRBY: {set:?}, {number:?}"
        )),
    }
}
