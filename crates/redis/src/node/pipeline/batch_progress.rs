//! Encodes the round trips of one batch, and collects the replies to its operations.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use redlockd_engine::mutant;
use redlockd_engine::voting::reply::Reply;

use super::acquire_transaction::{self, AcquireResult, AcquireTransaction, bucket_of};
use super::{
    LuaOperationIndex, MEMBERSHIP_CHANGED, MembershipSnapshot, PipelinePlanner, RoundTripCommands,
    ScriptEvalMode, has_other_identity, is_plain_set,
};
use crate::node::reserved_keys::RECORD_KEY;
use crate::node::wire::resp::{self, RespReply, RespValue};
use crate::node::wire::script_args::{self, HEAD_KEYS, ScriptArg, ScriptStep};
use crate::node::wire::script_replies::{self, server_error};
use crate::node::wire::scripts::Script;
use crate::node::wire::server_info::{field, parse_replication, parse_server_state};
use crate::node::{
    BatchReplies, ConnectionError, NodeTimestamp, Operation, PubSubChannel, WAITERS, WATCHERS,
};

/// The progress of one batch across its round trips.
pub(super) struct BatchProgress<'a> {
    planner: &'a PipelinePlanner,
    batch: &'a [&'a Operation],
    replies: Vec<Option<Reply>>,
    /// The latest reading of the node's membership data and clock during this batch.
    state: Option<MembershipSnapshot>,
    /// The earlier readings of the node's clock in this call, excluding the latest.
    earlier: Vec<NodeTimestamp>,
    round_trip: RoundTripCommands,
    /// The sequence number of the current round trip, counted per connection.
    sequence: u64,
    /// The follow-up operations for fencing token counters that were too low.
    ///
    /// Each raises a counter above its base value, and is paired with the batch index of the
    /// acquire that needs it.
    raises: Vec<(usize, Operation)>,
}

impl<'a> BatchProgress<'a> {
    pub(super) fn new(
        planner: &'a PipelinePlanner,
        batch: &'a [&'a Operation],
        round_trip: RoundTripCommands,
    ) -> Self {
        let replies = std::iter::repeat_with(|| None).take(batch.len()).collect();
        Self {
            planner,
            batch,
            replies,
            state: None,
            earlier: Vec::new(),
            round_trip,
            sequence: 0,
            raises: Vec::new(),
        }
    }

    /// Starts the next round trip, and returns how many commands it has.
    ///
    /// Zero means that the batch is finished. The round trip gets a new sequence number.
    pub(super) fn start_round_trip(&mut self) -> usize {
        self.sequence = self.planner.round_trips.fetch_add(1, Ordering::Relaxed);
        self.round_trip.commands(self.batch, self.planner.is_lock_node)
    }

    pub(super) fn write(&self, out: &mut Vec<u8>) {
        for (indexes, eval_mode) in &self.round_trip.free {
            let releases = self.ops(indexes);
            let args = script_args::fast_release_args(
                &releases,
                self.planner.has_waiters.load(Ordering::Relaxed),
            );
            write_script(
                out,
                &self.planner.scripts.fast_release,
                *eval_mode,
                releases.iter().map(|op| &**op.key()),
                &args,
            );
        }

        let transaction = self.round_trip.transaction;
        if transaction.is_some() {
            resp::write_command(out, &["MULTI"]);
        }
        write_sets(out, &self.batch[self.round_trip.sets.clone()], transaction);
        if transaction.is_some() {
            acquire_transaction::write_end(out);
        }

        if let Some((steps, eval_mode)) = &self.round_trip.script {
            self.write_batch_script(out, steps, *eval_mode);
        }

        if self.round_trip.reads_state {
            let [record, block] = HEAD_KEYS;
            if self.planner.is_lock_node {
                resp::write_command(out, &["MGET", record, block]);
            } else {
                resp::write_command(out, &["GET", RECORD_KEY]);
            }
            resp::write_command(out, &["TIME"]);
            if self.planner.is_lock_node {
                resp::write_command(out, &["PUBSUB", "NUMSUB", WATCHERS, WAITERS]);
            }
        }
        for _ in &self.round_trip.info_ops {
            resp::write_command(out, &["INFO"]);
        }
    }

    fn write_batch_script(
        &self,
        out: &mut Vec<u8>,
        steps: &[LuaOperationIndex],
        eval_mode: ScriptEvalMode,
    ) {
        let operations = self.script_operations(steps);
        let run_id = self.planner.monitor.run_id.get().map_or("", |run_id| &**run_id);
        let mut args = script_args::batch_args(run_id, self.planner.is_lock_node, &operations);

        let mut replid = self.planner.monitor.replid.get();
        if mutant!("counter-ignores-replication-id") {
            replid = None;
        }
        if !self.planner.is_lock_node
            && let Some(replid) = replid
        {
            script_args::bind_counter(&mut args, replid);
        }
        if self.planner.is_opaque() {
            script_args::mark_opaque(&mut args);
        }

        write_script(
            out,
            &self.planner.scripts.batch,
            eval_mode,
            script_args::batch_keys(&operations),
            &args,
        );
    }

    fn ops(&self, indexes: &[usize]) -> Vec<&'a Operation> {
        indexes.iter().map(|index| self.batch[*index]).collect()
    }

    fn script_operations(&self, steps: &[LuaOperationIndex]) -> Vec<ScriptStep<'_>> {
        let operations = steps.iter().map(|step| match step {
            LuaOperationIndex::Run(index) => ScriptStep::Run(self.batch[*index]),
            LuaOperationIndex::PublishGrant(index) => ScriptStep::PublishGrant(self.batch[*index]),
            LuaOperationIndex::Raise(index) => ScriptStep::Run(&self.raises[*index].1),
        });
        operations.collect()
    }

    /// Processes the responses of one round trip, and plans the next one if it is needed.
    pub(super) fn process_replies(
        &mut self,
        answers: Vec<RespReply>,
    ) -> Result<(), ConnectionError> {
        let round_trip = std::mem::take(&mut self.round_trip);
        let mut answers = answers.into_iter();

        let mut retries = Vec::new();
        for (indexes, eval_mode) in round_trip.free {
            retries.extend(self.process_releases(indexes, eval_mode, next_reply(&mut answers))?);
        }

        if let Some(transaction) = round_trip.transaction {
            let acquires = &self.batch[round_trip.sets.clone()];
            let answers = std::iter::repeat_with(|| next_reply(&mut answers))
                .take(transaction.command_count(acquires));
            let results = acquire_transaction::decode(
                &self.planner.counting,
                transaction,
                acquires,
                answers,
            )?;
            for (index, result) in round_trip.sets.clone().zip(results) {
                if let Some(retry) = self.process_counted(index, result) {
                    retries.push(retry);
                }
            }
        } else {
            for index in round_trip.sets.clone() {
                if let Some(retry) = self.process_set(index, next_reply(&mut answers)) {
                    retries.push(retry);
                }
            }
        }

        if let Some((steps, eval_mode)) = round_trip.script {
            retries.extend(self.process_script(steps, eval_mode, next_reply(&mut answers))?);
        }

        if round_trip.reads_state {
            self.process_state(next_reply(&mut answers), next_reply(&mut answers))?;
            if self.planner.is_lock_node {
                self.process_listeners(&next_reply(&mut answers));
            }
            // Watchers have subscribed since the last call, possibly before the SETs ran.
            if self.planner.has_watchers.load(Ordering::Relaxed) {
                for index in round_trip.sets {
                    if let Some(Reply::Yes | Reply::Counted { .. }) = self.replies[index] {
                        retries.push(LuaOperationIndex::PublishGrant(index));
                    }
                }
            }
        }

        for index in round_trip.info_ops {
            self.replies[index] = Some(self.process_info(next_reply(&mut answers))?);
        }

        if !retries.is_empty() {
            let eval_mode = self
                .round_trip
                .script
                .take()
                .map_or(ScriptEvalMode::Hash, |(_, eval_mode)| eval_mode);
            self.round_trip.script = Some((retries, eval_mode));
        }
        Ok(())
    }

    fn process_info(&self, reply: RespReply) -> Result<Reply, ConnectionError> {
        Ok(match reply {
            Ok(RespValue::Bytes(info)) => {
                let info = String::from_utf8_lossy(&info);
                self.planner.monitor.on_info(&info)?;
                let state = parse_server_state(|name| field(&info, name));
                Reply::Replication(parse_replication(&info), Box::new(state))
            }
            Ok(other) => server_error(format!("unexpected reply to INFO: {other:?}")),
            Err(error) => server_error(error.to_string()),
        })
    }

    /// Processes the reply of the Lua script that releases locks.
    ///
    /// Returns the releases that must be retried with the general-purpose script.
    fn process_releases(
        &mut self,
        indexes: Vec<usize>,
        eval_mode: ScriptEvalMode,
        answer: RespReply,
    ) -> Result<Vec<LuaOperationIndex>, ConnectionError> {
        match answer {
            Ok(raw) => {
                self.planner.release_script_cached.store(true, Ordering::Relaxed);
                let replies = script_replies::decode_fast_release(&self.ops(&indexes), raw)
                    .map_err(ConnectionError::Server)?;
                for (index, reply) in indexes.into_iter().zip(replies) {
                    self.replies[index] = Some(reply);
                }
                Ok(Vec::new())
            }
            Err(error) if is_script_missing(&error, eval_mode) => {
                self.planner.release_script_cached.store(false, Ordering::Relaxed);
                self.round_trip.free.push((indexes, ScriptEvalMode::Text));
                Ok(Vec::new())
            }

            // Redis checks key permissions before it runs a script. Retry each release separately,
            // so that one forbidden key does not fail the others.
            Err(error)
                if error.starts_with("NOPERM") && error.contains("permissions to access") =>
            {
                match indexes[..] {
                    [index] => self.replies[index] = Some(server_error(error.to_string())),
                    _ => self
                        .round_trip
                        .free
                        .extend(indexes.into_iter().map(|index| (vec![index], eval_mode))),
                }
                Ok(Vec::new())
            }
            Err(error) if error.starts_with("UNCHANGED ") => {
                Ok(indexes.into_iter().map(LuaOperationIndex::Run).collect())
            }
            Err(error) => Err(ConnectionError::Server(resp::format_error(&error))),
        }
    }

    /// Processes the reply to an acquire that was sent as `SET NX`.
    ///
    /// If the key already existed, returns the acquire so that it is retried in the Lua script.
    fn process_set(&mut self, index: usize, answer: RespReply) -> Option<LuaOperationIndex> {
        self.replies[index] = Some(match answer {
            Ok(RespValue::Done) => Reply::Yes,
            Ok(RespValue::Nil) => return Some(LuaOperationIndex::Run(index)),
            Ok(other) => server_error(format!("unexpected reply to SET: {other:?}")),
            Err(error) => server_error(error.trim_end().to_owned()),
        });
        None
    }

    /// Processes the result of an acquire that was sent in a transaction.
    ///
    /// Returns a follow-up operation for the Lua batch script, if one is needed.
    fn process_counted(
        &mut self,
        index: usize,
        result: AcquireResult,
    ) -> Option<LuaOperationIndex> {
        let (reply, next) = match (result, self.batch[index]) {
            (AcquireResult::Set, _) => (Reply::Yes, None),
            (AcquireResult::Counted(number), _) => (Reply::Counted { number }, None),
            (
                AcquireResult::BelowBase(token),
                Operation::Acquire { key, value, bucket: Some(bucket), .. },
            ) => {
                self.raises.push((
                    index,
                    Operation::RaiseBucket {
                        key: key.clone(),
                        value: value.clone(),
                        bucket: *bucket,
                        token,
                    },
                ));
                // The reply is replaced if the raise fails.
                (
                    Reply::Counted { number: token },
                    Some(LuaOperationIndex::Raise(self.raises.len() - 1)),
                )
            }
            (AcquireResult::BelowBase(_), _) => (
                server_error("internal error: this operation has no fencing counter".to_owned()),
                None,
            ),
            (AcquireResult::NotSet, _) => return Some(LuaOperationIndex::Run(index)),
            (AcquireResult::Failed(error), _) => (server_error(error), None),
        };

        self.replies[index] = Some(reply);
        next
    }

    /// Processes the reply of the Lua script that runs a batch of operations.
    ///
    /// Returns the operations to resend if the server had not cached the script (`NOSCRIPT`).
    fn process_script(
        &mut self,
        steps: Vec<LuaOperationIndex>,
        eval_mode: ScriptEvalMode,
        answer: RespReply,
    ) -> Result<Vec<LuaOperationIndex>, ConnectionError> {
        match answer {
            Ok(RespValue::List(entries)) => {
                let BatchReplies { time, record, block, replies, .. } =
                    script_replies::decode_batch(&self.script_operations(&steps), entries)
                        .map_err(ConnectionError::Server)?;
                for (step, reply) in steps.into_iter().zip(replies) {
                    self.store_script_reply(step, reply);
                }

                self.record_snapshot(MembershipSnapshot {
                    round_trip: self.sequence,
                    record,
                    block,
                    time,
                })?;
                Ok(Vec::new())
            }
            Err(error) if is_script_missing(&error, eval_mode) => {
                self.round_trip.script = Some((Vec::new(), ScriptEvalMode::Text));
                // The script is resent even without steps, because it also reads the node's state.
                Ok(steps)
            }
            Err(error) => Err(ConnectionError::Server(resp::format_error(&error))),
            Ok(_) => Err(ConnectionError::Server(
                "the reply from the Lua batch script is not a list".into(),
            )),
        }
    }

    fn store_script_reply(&mut self, step: LuaOperationIndex, reply: Reply) {
        match (step, reply) {
            (LuaOperationIndex::PublishGrant(_), _) | (LuaOperationIndex::Raise(_), Reply::Yes) => {
            }
            (LuaOperationIndex::Raise(raise), reply) => {
                let error =
                    format!("cannot raise the fencing counter above earlier tokens: {reply:?}");
                self.replies[self.raises[raise].0] = Some(server_error(error));
            }
            (LuaOperationIndex::Run(index), reply) => {
                if let (Some(bucket), Reply::Counted { .. }) =
                    (bucket_of(self.batch[index]), &reply)
                {
                    self.planner.counting.lock().mark_initialized(bucket);
                }
                self.replies[index] = Some(reply);
            }
        }
    }

    fn process_state(&mut self, heads: RespReply, time: RespReply) -> Result<(), ConnectionError> {
        let (record, block) = match heads {
            Ok(RespValue::List(heads)) => (stored_text(heads.first()), stored_text(heads.get(1))),
            Ok(_) => Default::default(),
            Err(error) if error.starts_with("WRONGTYPE") => Default::default(),
            Err(error) => return Err(ConnectionError::Server(resp::format_error(&error))),
        };

        let time = match time {
            Ok(RespValue::List(words)) => script_replies::time(&mut words.into_iter()),
            Ok(_) => None,
            Err(error) => return Err(ConnectionError::Server(resp::format_error(&error))),
        };
        let time = time.ok_or_else(|| {
            ConnectionError::Server("the node's reply to TIME is malformed".into())
        })?;
        self.record_snapshot(MembershipSnapshot { round_trip: self.sequence, record, block, time })
    }

    fn process_listeners(&self, listeners: &RespReply) {
        // As in `listeners.lua`: without PUBSUB permission, assume waiters and watchers.
        let (has_watchers, has_waiters) = match listeners {
            Ok(RespValue::List(list)) => match list[..] {
                [_, RespValue::Integer(watchers), _, RespValue::Integer(waiters)] => {
                    (watchers > 0, waiters > 0)
                }
                _ => (true, true),
            },
            _ => (true, true),
        };
        self.planner.has_watchers.store(has_watchers, Ordering::Relaxed);
        self.planner.has_waiters.store(has_waiters, Ordering::Relaxed);
    }

    /// Stores the latest reading of the node's membership data and clock. Fails if the node lost
    /// its data or restarted during this batch.
    ///
    /// More precisely, it fails if the identity in the membership record has changed, which
    /// invalidates the node's earlier votes. For other changes, the later membership record wins.
    fn record_snapshot(&mut self, now: MembershipSnapshot) -> Result<(), ConnectionError> {
        if self.state.as_ref().is_some_and(|seen| has_other_identity(&seen.record, &now.record)) {
            return Err(ConnectionError::Server(MEMBERSHIP_CHANGED.into()));
        }
        self.earlier.extend(self.state.replace(now).map(|earlier| earlier.time));
        Ok(())
    }

    pub(super) fn finish(self) -> Result<BatchReplies, ConnectionError> {
        let replies = self.replies.into_iter().collect::<Option<Vec<Reply>>>();
        let mut acquires = self
            .batch
            .iter()
            .zip(replies.iter().flatten())
            .filter(|(op, _)| is_plain_set(op))
            .peekable();
        if acquires.peek().is_some() {
            let refused = acquires.any(|(_, reply)| matches!(reply, Reply::Other(_)));
            self.planner.refused.store(refused, Ordering::Relaxed);
        }

        match (self.state, replies) {
            (Some(snapshot), Some(replies)) => {
                self.planner.check_order(&snapshot)?;
                let MembershipSnapshot { record, block, time, .. } = snapshot;
                Ok(BatchReplies { time, earlier: self.earlier, record, block, replies })
            }
            _ => Err(ConnectionError::Server(
                "the server did not reply to every operation in the batch".into(),
            )),
        }
    }
}

fn next_reply(answers: &mut impl Iterator<Item = RespReply>) -> RespReply {
    answers.next().unwrap_or_else(|| {
        Err("the Redis server sent fewer replies than the pipeline had commands".into())
    })
}

fn stored_text(value: Option<&RespValue>) -> Arc<str> {
    match value {
        Some(RespValue::Bytes(text)) => {
            str::from_utf8(text).map_or_else(|_| String::from_utf8_lossy(text).into(), Arc::from)
        }
        // A key of another type counts as a missing record.
        _ => "".into(),
    }
}

/// Returns whether `EVALSHA` failed because the server has not cached the script.
fn is_script_missing(error: &str, eval_mode: ScriptEvalMode) -> bool {
    eval_mode == ScriptEvalMode::Hash && error.starts_with("NOSCRIPT")
}

/// Encodes each lock acquire in `sets` as a Redis `SET NX PX` command.
///
/// If the acquire has a fencing token counter, a command that increments it follows.
///
/// The encoded options are reused while the TTL stays the same.
fn write_sets(out: &mut Vec<u8>, sets: &[&Operation], transaction: Option<AcquireTransaction>) {
    let mut head = b"*6\r\n$3\r\nSET\r\n";
    let mut condition: &[u8] = b"$2\r\nNX\r\n";
    if mutant!("set-over-whatever-is-there") {
        head = b"*5\r\n$3\r\nSET\r\n";
        condition = b"";
    }

    let mut tail = Vec::new();
    let mut tail_is_for = None;
    for op in sets {
        let Operation::Acquire { key, value, ttl, bucket } = op else { continue };
        if tail_is_for != Some(*ttl) {
            tail_is_for = Some(*ttl);
            tail.clear();
            tail.extend_from_slice(condition);
            resp::write_bulk_string(&mut tail, b"PX");
            resp::write_number(&mut tail, ttl.as_millis());
        }

        out.extend_from_slice(head);
        resp::write_bulk_string(out, key.as_bytes());
        resp::write_bulk_string(out, value.as_str().as_bytes());
        out.extend_from_slice(&tail);
        if let (Some(bucket), Some(transaction)) = (bucket, transaction) {
            transaction.write_increment(out, *bucket);
        }
    }
}

fn write_script<'k>(
    out: &mut Vec<u8>,
    script: &Script,
    eval_mode: ScriptEvalMode,
    keys: impl Iterator<Item = &'k str> + Clone,
    args: &[ScriptArg<'_>],
) {
    let (command, name) = match eval_mode {
        ScriptEvalMode::Hash => ("EVALSHA", &*script.hash),
        ScriptEvalMode::Text => ("EVAL", script.text),
    };

    let count = keys.clone().count();
    resp::write_array_header(out, 3 + count + args.len());
    resp::write_bulk_string(out, command.as_bytes());
    resp::write_bulk_string(out, name.as_bytes());
    resp::write_number(out, count as u64);
    for key in keys {
        resp::write_bulk_string(out, key.as_bytes());
    }

    for arg in args {
        match arg {
            ScriptArg::Text(text) => resp::write_bulk_string(out, text.as_bytes()),
            ScriptArg::Number(number) => resp::write_number(out, *number),
            ScriptArg::Channel(number) => {
                resp::write_bulk_string(out, PubSubChannel::Wake(*number).to_string().as_bytes())
            }
        }
    }
}
