//! Long holds, which keep a lock taken after its lease ends
//! (`docs/design/protocol/lock-types.md`, "Long holds").

pub(crate) mod creation;
pub(crate) mod repair;
