//! Calls that test which commands a server accepts.

use super::{Call, WriteOutcome};
use crate::node::operation::{Function, Key, Operation};

impl Operation {
    /// Builds the operation that tests the Redis user's permissions. It runs `permissions.lua` on
    /// the scratch key `key`, and deletes that key.
    pub fn test_permissions(key: Key, has_quorum_counter: bool) -> Self {
        let arguments = [u64::from(has_quorum_counter).into()];
        Call::<WriteOutcome>::new(Function::TestPermissions, key, arguments).into()
    }

    /// Builds the operation that tests whether the server accepts writes.
    ///
    /// It runs `write_probe.lua` on the unused key `key_prefix` + `key`.
    pub fn probe_writes(key_prefix: &str, key: &str, has_quorum_counter: bool) -> Self {
        let probed_key = [key_prefix, key].concat();
        let arguments = [probed_key.as_str().into(), u64::from(has_quorum_counter).into()];
        Call::<()>::new(Function::ProbeWrites, key, arguments).into()
    }
}
