//! The released encoders and decoders of script calls. They convert each [`Op`], and call the
//! function for [`Operation`].

use std::collections::BTreeSet;
use std::sync::Arc;

use redlockd_engine::voting::reply::Reply;

use crate::node::wire::resp::RespValue;
use crate::node::wire::script_args::{
    HEAD_KEYS, ScriptArg, ScriptStep, batch_args, fast_release_args,
};
use crate::node::wire::script_replies::{decode_batch, decode_fast_release};
use crate::node::{BatchReplies, Op, Operation};

/// One step of the Lua batch script: run an operation, or only publish its lock event.
#[derive(Clone, Copy, Debug)]
pub enum LuaScriptOperation<'a> {
    /// Runs the operation on the node.
    Run(&'a Op),
    /// Publishes a "lock granted" event for an acquire that has already run as a plain Redis `SET`.
    Tell(&'a Op),
}

/// Returns the `KEYS` for the Lua script that runs a batch of operations.
pub fn keys<'a>(requests: &'a [LuaScriptOperation<'a>]) -> impl Iterator<Item = &'a str> + Clone {
    HEAD_KEYS.into_iter().chain(requests.iter().map(|request| &**request.op().key()))
}

/// Encodes the `ARGV` for the Lua script that runs a batch of operations.
pub fn encode<'a>(
    run_id: &'a str,
    is_lock_node: bool,
    requests: &[LuaScriptOperation<'a>],
) -> Vec<ScriptArg<'a>> {
    LuaScriptOperation::with_steps(requests, |steps| {
        let mut texts = vec![run_id];
        for (request, step) in requests.iter().zip(steps) {
            texts.push(step.opcode());
            texts.extend(request.op().texts());
        }
        ScriptArg::borrow_from(texts, &batch_args(run_id, is_lock_node, steps))
    })
}

/// Encodes the `ARGV` for `fast_release.lua`. Releases that do not notify waiters must come first.
///
/// If `channels` is set, the pub/sub channels of the other releases are appended.
pub fn encode_releases<'a>(releases: &[&'a Op], channels: bool) -> Vec<ScriptArg<'a>> {
    let operations = Op::to_batch(releases);
    let args = fast_release_args(&Vec::from_iter(&operations), channels);
    ScriptArg::borrow_from(releases.iter().flat_map(|op| op.texts()), &args)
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

/// Decodes the reply of the batch script into one reply per operation. Fails if it is malformed.
pub fn decode(
    asked: &[LuaScriptOperation<'_>],
    reply: Vec<RespValue>,
) -> Result<BatchReplies, Arc<str>> {
    LuaScriptOperation::with_steps(asked, |steps| decode_batch(steps, reply))
}

/// Decodes the reply of `fast_release.lua` into one reply per release.
pub fn decode_free(releases: &[&Op], reply: RespValue) -> Result<Vec<Reply>, Arc<str>> {
    decode_fast_release(&Vec::from_iter(&Op::to_batch(releases)), reply)
}

impl<'a> LuaScriptOperation<'a> {
    fn op(self) -> &'a Op {
        let (Self::Run(op) | Self::Tell(op)) = self;
        op
    }

    /// Calls `run` with the converted `requests`.
    fn with_steps<T>(requests: &[Self], run: impl FnOnce(&[ScriptStep<'_>]) -> T) -> T {
        let operations: Vec<Operation> = requests.iter().map(|it| it.op().into()).collect();
        let steps = requests.iter().zip(&operations).map(|(request, operation)| match request {
            Self::Run(_) => ScriptStep::Run(operation),
            Self::Tell(_) => ScriptStep::PublishGrant(operation),
        });
        run(&Vec::from_iter(steps))
    }
}

impl<'a> ScriptArg<'a> {
    /// Replaces each string in `args` with the equal one in `texts`.
    ///
    /// The released encoders return arguments that borrow from the caller's `Op`, and so outlive
    /// the converted operation.
    fn borrow_from(texts: impl IntoIterator<Item = &'a str>, args: &[ScriptArg<'_>]) -> Vec<Self> {
        // The encoder supplies these two for an absent value and an unset flag.
        let texts: BTreeSet<&str> = texts.into_iter().chain(["", "0"]).collect();
        let borrowed = args.iter().map(|arg| match *arg {
            ScriptArg::Text(text) => {
                Self::Text(texts.get(text).expect("`Op::texts` lists every string argument"))
            }
            ScriptArg::Number(number) => Self::Number(number),
            ScriptArg::Channel(channel) => Self::Channel(channel),
        });
        borrowed.collect()
    }
}
