//! Re-exports that keep the `redlockd::node` import paths of earlier releases working.

pub use redlockd_cluster::node::{
    BatchReplies as Replies, BatchRoundTripLimit as Course, Connection,
    ConnectionError as WireError, Key, Node, NodeTimestamp as NodeTime, Op,
    PubSubChannel as Channel, PubSubConnection as Listener, ReleaseNotification as WakeUp,
    ReplyMetadata as Heard, ServerInfo as Probe, ServerSettings as Settings, channel_number,
};

pub use crate::compat::first_release::node::root::*;
pub mod address {
    pub use redlockd_cluster::node::address::{Password, RedisAddress as Address, Transport};
}
pub mod answer {
    pub use redlockd_cluster::node::script_replies::{decode, decode_free, server_error, time};
}
pub mod dial {
    pub use redlockd_cluster::node::tcp_connect::{connect, resolve_reachable as find};
}
pub mod env {
    pub use redlockd_cluster::node::time_and_random::{Env, SystemEnv};
}
pub mod link {
    pub use redlockd_cluster::node::link::{
        LinkConfig as Timing, LinkObserver as Observer, LinkStatus as Status, NodeLink as Link,
        STALL_GRACE,
    };
}
pub mod mailbox {
    pub use redlockd_cluster::node::operation_queue::{
        DiscardReplyHandler as NoReply, OperationQueue as Mailbox, QueuePermit as Place,
        QueuedOp as Entry, Reachability as Reach, ReplyHandler as ReplyTo,
    };

    pub use crate::compat::first_release::node::mailbox::*;
}
pub mod membership {
    pub use redlockd_cluster::node::membership::{
        ClockEstimate as ClockView, MembershipHandle as Seat, SharedMembershipState as Membership,
        VoteEligibility as Judged,
    };
}
pub mod op {
    pub use redlockd_cluster::node::operation::{Key, Op, ReleaseNotification as WakeUp};
}
pub mod plan {
    pub use redlockd_cluster::node::pipeline::{
        CommandTransport as Wire, PipelinePlanner as Planner,
    };
}
pub mod redis {
    pub use redlockd_cluster::node::redis::{RedisNode, sha1};
}
pub mod resp {
    pub use redlockd_cluster::node::resp::{
        RespReply as Answer, format_error as worded, read, write_array_header as write_head,
        write_bulk_string as write_word, write_command, write_number,
    };
}
pub mod routing {
    pub use redlockd_cluster::node::routing::{
        RoutingTableListener as Told, SharedRoutingTable as Routing,
    };
}
pub mod script {
    pub use redlockd_cluster::node::lua_scripts::{
        BLOCK_KEY, COUNTERS_KEY, HEAD_KEYS, LockEvent as Told, LockEventKind as TellTale,
        LuaScriptOperation as Asked, MAX_BATCH, RECORD_KEY, RespValue as Raw, Script,
        ScriptArg as Arg, Scripts, WaiterWakeupMessage as Freed, encode,
        encode_releases as encode_free, keys, pack, sender,
    };

    pub use crate::compat::first_release::node::script::*;
}
pub mod socket {
    pub use redlockd_cluster::node::socket::RedisConnection as Socket;
}
pub mod subscription {
    pub use redlockd_cluster::node::subscription::{
        MessageHandler as Hearing, Subscription, SubscriptionTimeouts as EarTiming,
    };
}
pub mod writes {
    pub use redlockd_cluster::node::write_probe::WriteProbe as Writes;
}
