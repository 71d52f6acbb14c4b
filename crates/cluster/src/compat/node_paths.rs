//! The released paths of the modules that are now in folders. The `node` module re-exports them.

pub use crate::node::connect::{discovery, redis, socket, tcp_connect};
pub use crate::node::link::{operation_queue, subscription, write_probe};
pub use crate::node::membership::routing;
pub use crate::node::wire::{identity, resp};

/// The scripts, their arguments and their pub/sub messages.
pub mod lua_scripts {
    pub use crate::compat::script_encoding::{
        LuaScriptOperation, encode, encode_releases, keys, sender,
    };
    pub use crate::node::operation::pack;
    pub use crate::node::reserved_keys::{BLOCK_KEY, COUNTERS_KEY, RECORD_KEY};
    pub use crate::node::wire::pubsub_messages::{LockEvent, LockEventKind, WaiterWakeupMessage};
    pub use crate::node::wire::resp::RespValue;
    pub use crate::node::wire::script_args::{HEAD_KEYS, MAX_BATCH, ScriptArg};
    pub use crate::node::wire::scripts::{Script, Scripts};
}

/// The decoders of the scripts' replies.
pub mod script_replies {
    pub use crate::compat::script_encoding::{decode, decode_free};
    pub use crate::node::wire::script_replies::{server_error, time};
}
