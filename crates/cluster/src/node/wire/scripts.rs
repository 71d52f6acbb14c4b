//! Assembles the Lua scripts from the files in `lua/`.

use std::sync::Arc;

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
    pub free: Script,
}

impl Scripts {
    /// Builds the scripts, using `sha1` to compute their hashes.
    pub fn with_hasher(sha1: impl Fn(&str) -> String) -> Self {
        let texts = [BATCH, FAST_RELEASE];
        #[cfg(feature = "mutants")]
        let texts = redlockd_engine::mutants::in_lua(texts);
        let [batch, free] = texts.map(|text| Script { text, hash: sha1(text).into() });
        Self { batch, free }
    }
}

const FAST_RELEASE: &str = concat!(
    include_str!("../../../../../lua/portability.lua"),
    include_str!("../../../../../lua/listeners.lua"),
    include_str!("../../../../../lua/fast_release.lua"),
    include_str!("../../../../../lua/events.lua"),
    include_str!("../../../../../lua/fast_release_end.lua"),
);

const BATCH: &str = concat!(
    include_str!("../../../../../lua/portability.lua"),
    include_str!("../../../../../lua/listeners.lua"),
    include_str!("../../../../../lua/batch.lua"),
    include_str!("../../../../../lua/tokens.lua"),
    include_str!("../../../../../lua/fast_renew.lua"),
    include_str!("../../../../../lua/lazy_init.lua"),
    include_str!("../../../../../lua/values.lua"),
    include_str!("../../../../../lua/events.lua"),
    include_str!("../../../../../lua/acquire.lua"),
    include_str!("../../../../../lua/release.lua"),
    include_str!("../../../../../lua/renew.lua"),
    include_str!("../../../../../lua/inspect.lua"),
    include_str!("../../../../../lua/scan.lua"),
    include_str!("../../../../../lua/diagnostic_notes.lua"),
    include_str!("../../../../../lua/designated_counter.lua"),
    include_str!("../../../../../lua/token_block.lua"),
    include_str!("../../../../../lua/membership_record.lua"),
    include_str!("../../../../../lua/resync.lua"),
    include_str!("../../../../../lua/quorum_counter.lua"),
    include_str!("../../../../../lua/handover.lua"),
    include_str!("../../../../../lua/adopt.lua"),
    include_str!("../../../../../lua/shared_lock.lua"),
    include_str!("../../../../../lua/slots.lua"),
    include_str!("../../../../../lua/lease_copies.lua"),
    include_str!("../../../../../lua/tombstones.lua"),
    include_str!("../../../../../lua/repair.lua"),
    include_str!("../../../../../lua/migrate.lua"),
    include_str!("../../../../../lua/revoke.lua"),
    include_str!("../../../../../lua/end_lease.lua"),
    include_str!("../../../../../lua/holds.lua"),
    include_str!("../../../../../lua/clock_step.lua"),
    include_str!("../../../../../lua/migration_ballot.lua"),
    include_str!("../../../../../lua/identity.lua"),
    include_str!("../../../../../lua/permissions.lua"),
    include_str!("../../../../../lua/write_probe.lua"),
    include_str!("../../../../../lua/batch_end.lua"),
);
