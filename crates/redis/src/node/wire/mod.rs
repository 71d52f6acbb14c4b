//! The formats of the commands, scripts, replies and messages that the proxy exchanges with Redis.

pub(super) mod database_events;
pub mod identity;
pub mod pubsub_messages;
pub mod resp;
pub mod script_args;
pub mod script_replies;
pub mod scripts;
pub(super) mod secret_mask;
pub(super) mod server_info;
pub(super) mod slot_commands;
