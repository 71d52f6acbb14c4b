//! Assembles the Lua scripts from the files in `lua/`.

use std::sync::{Arc, LazyLock};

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
    pub fast_release: Script,
}

impl Scripts {
    /// Builds the scripts, using `sha1` to compute their hashes.
    pub fn with_hasher(sha1: impl Fn(&str) -> String) -> Self {
        let [batch, fast_release, _] = sources();
        let [batch, fast_release] =
            [batch, fast_release].map(|text| Script { text, hash: sha1(text).into() });
        Self { batch, fast_release }
    }
}

/// Returns the script that checks for evicted keys. It runs rarely, so it is always sent in full.
pub(in crate::node) fn eviction_script() -> &'static str {
    let [.., eviction] = sources();
    eviction
}

fn sources() -> [&'static str; 3] {
    let texts = [BATCH.as_str(), FAST_RELEASE.as_str(), EVICTION];
    #[cfg(feature = "mutants")]
    let texts = redlockd_engine::mutants::in_lua(texts);
    texts
}

/// Concatenates files of the `lua` directory.
macro_rules! join_lua {
    ($($file:literal),+ $(,)?) => {
        concat!($(include_str!(concat!("../../../../../lua/", $file))),+)
    };
}

const EVICTION: &str = join_lua!["portability.lua", "eviction.lua"];

/// The files that mark a long hold whose key a script deletes or shortens.
const HOLD_MARKS: &str = join_lua!["lease_hash.lua", "hold_marks.lua"];

static FAST_RELEASE: LazyLock<String> =
    LazyLock::new(|| FAST_RELEASE_FRAME.replacen("-- #include hold marks", HOLD_MARKS, 1));

const FAST_RELEASE_FRAME: &str = join_lua![
    "portability.lua",
    "listeners.lua",
    "fast_release.lua",
    "events.lua",
    "fast_release_end.lua"
];

static BATCH: LazyLock<String> = LazyLock::new(|| {
    BATCH_FRAME
        .replacen("-- #include rare operations", RARE_OPERATIONS, 1)
        .replacen("-- #include common operations", COMMON_OPERATIONS, 1)
        .replacen("-- #include hold marks", HOLD_MARKS, 1)
});

/// The part of the batch script that every call runs.
const BATCH_FRAME: &str = join_lua![
    "portability.lua",
    "listeners.lua",
    "batch.lua",
    "tokens.lua",
    "fast_renew.lua",
    "batch_frame.lua"
];

/// The files that a call runs unless the fast paths suffice. Each can use the locals of those
/// before it.
const COMMON_OPERATIONS: &str = join_lua![
    "dispatch.lua",
    "values.lua",
    "events.lua",
    "acquire.lua",
    "release.lua",
    "renew.lua",
    "inspect.lua",
    "scan.lua",
    "diagnostic_notes.lua",
    "designated_counter.lua",
    "token_block.lua",
    "membership_record.lua",
    "quorum_counter.lua",
    "handover.lua",
    "adopt.lua"
];

/// The files that a call runs only if it needs one of them.
const RARE_OPERATIONS: &str = join_lua![
    "lease_hash.lua",
    "shared_lock.lua",
    "slots.lua",
    "lease_copies.lua",
    "tombstones.lua",
    "repair.lua",
    "migrate.lua",
    "revoke.lua",
    "end_lease.lua",
    "holds.lua",
    "resync.lua",
    "clock_step.lua",
    "migration_ballot.lua",
    "identity.lua",
    "replica_flag.lua",
    "permissions.lua",
    "write_probe.lua"
];
