//! Deliberate protocol bugs for mutation testing. `make mutants` checks that the simulation catches
//! each one. Without the `mutants` feature, `mutant!` is always `false`.
//!
//! To add one, guard it with `mutant!` or add it to `in_lua`, and name it in `mutants/list.rs`.

/// Evaluates to whether the deliberate bug with this name is enabled for mutation testing. An
/// unknown name fails to compile.
#[cfg(feature = "mutants")]
#[macro_export]
macro_rules! mutant {
    ($name:literal) => {
        $crate::mutants::is_chosen_index(const { $crate::mutants::index_of($name) })
    };
}

/// Evaluates to `false`, because this build excludes the deliberate bugs used for mutation testing.
#[cfg(not(feature = "mutants"))]
#[macro_export]
macro_rules! mutant {
    ($name:literal) => {{
        let enabled = false;
        enabled
    }};
}

#[cfg(feature = "mutants")]
mod list;

#[cfg(feature = "mutants")]
pub use chosen::{choose, in_lua, index_of, is_chosen, is_chosen_index};
#[cfg(feature = "mutants")]
pub use list::{ALL, ON_REAL_SERVERS};

#[cfg(feature = "mutants")]
mod chosen {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::list::{ALL, ON_REAL_SERVERS};

    const NONE: usize = usize::MAX;
    const NOT_READ: usize = usize::MAX - 1;
    static CHOSEN: AtomicUsize = AtomicUsize::new(NOT_READ);

    /// Returns the position of a deliberate bug in [`ALL`] followed by [`ON_REAL_SERVERS`]. Panics
    /// if the name is unknown.
    pub const fn index_of(name: &str) -> usize {
        find(name).expect("unknown mutant; `mutants/list.rs` lists the names")
    }

    const fn find(name: &str) -> Option<usize> {
        let mut index = 0;
        while index < ALL.len() + ON_REAL_SERVERS.len() {
            let (known, _) =
                if index < ALL.len() { ALL[index] } else { ON_REAL_SERVERS[index - ALL.len()] };
            if is_equal(known.as_bytes(), name.as_bytes()) {
                return Some(index);
            }
            index += 1;
        }
        None
    }

    /// Compares two strings at compile time, where `==` is not available.
    const fn is_equal(left: &[u8], right: &[u8]) -> bool {
        match (left, right) {
            ([a, left @ ..], [b, right @ ..]) => *a == *b && is_equal(left, right),
            _ => left.is_empty() && right.is_empty(),
        }
    }

    /// Enables the deliberate bug with this name for mutation testing, or disables all for `None`.
    /// Panics if the name is unknown.
    pub fn choose(name: Option<&str>) {
        let index = name.map_or(NONE, |name| {
            find(name).unwrap_or_else(|| {
                panic!("unknown mutant `{name}`; `mutants/list.rs` lists the names")
            })
        });
        CHOSEN.store(index, Ordering::Relaxed);
    }

    /// Returns whether the deliberate bug with this name is enabled. Until [`choose`] is called,
    /// the `MUTANT` environment variable selects the bug.
    pub fn is_chosen(name: &str) -> bool {
        is_chosen_index(index_of(name))
    }

    /// Like [`is_chosen`], but takes the result of [`index_of`], which saves a search per call.
    pub fn is_chosen_index(index: usize) -> bool {
        if CHOSEN.load(Ordering::Relaxed) == NOT_READ {
            choose(std::env::var("MUTANT").ok().as_deref());
        }
        CHOSEN.load(Ordering::Relaxed) == index
    }

    /// Injects the enabled deliberate bug into the Lua scripts by text replacement, for mutation
    /// testing.
    pub fn in_lua<const N: usize>(texts: [&'static str; N]) -> [&'static str; N] {
        let changes = [
            (
                "release-without-compare",
                "if read(key) ~= value then return false end",
                "if not read(key) then return false end",
            ),
            ("release-without-compare", "if found[i] ~= args[i + 2] then", "if not found[i] then"),
            ("release-without-compare", "found[i] == args[i + 2] and 1", "found[i] and 1"),
            ("run-id-of-the-counter-ignored", "if owner == run_id and last", "if owner and last"),
            // A restart also changes the replication ID, which would reveal the stale data.
            (
                "run-id-of-the-counter-ignored",
                "if replid and try('GET', replid_key) ~= replid then return nil end",
                "",
            ),
            (
                "handover-without-compare",
                "if stored ~= nil and stored ~= old then",
                "if stored == false then",
            ),
            (
                "adoption-counts-missing-keys",
                "if stored == nil then return 0 end\n  if stored ~= old and",
                "if stored == nil then call('SET', key, value, 'PX', ttl) return {tonumber(ttl)} end\n  if stored ~= old and",
            ),
            ("adoption-shortens", "math.max(tonumber(ttl), left)", "ttl"),
            (
                "revocation-shortens",
                "call('SET', key, value, 'KEEPTTL')",
                "call('SET', key, value, 'PX', 10)",
            ),
            ("revoked-lease-goes-on", "call('SET', key, value, 'KEEPTTL')", ""),
            ("kept-lock-is-free", "call('SET', key, keeper, 'PX', ms)", "call('DEL', key)"),
            (
                "shared-lease-outlives-its-key",
                "call('PEXPIREAT', key, ends)",
                "call('PEXPIREAT', key, now + (ends - now) / 2)",
            ),
            (
                "lost-shared-lease-counts",
                "or member_ttl(key, value)\n  if not before",
                "or member_ttl(key, value) or tonumber(ttl) - 1\n  if not before",
            ),
            (
                "shared-grants-are-not-counted",
                "return least and {count(bucket, least)} or 1",
                "return least and {tonumber(call('HGET', counters, bucket) or least + 1)} or 1",
            ),
            ("renewal-shortens", "if left >= 0 and left < tonumber(ttl) then", "if left >= 0 then"),
            ("repair-ignores-tombstones", "not has_ended(key, value) and set_until", "set_until"),
            ("repair-adds-a-second-version", "if copy == value then copy = nil end", "copy = nil"),
            ("renewal-ignores-tombstones", "if not has_tombstones then", "if true then"),
            ("fast-renewal-ignores-tombstones", "call('ZCARD', 'redlockd:ended') > 0", "false"),
            ("full-server-cannot-recover", "even_if_full(write) else", "write() else"),
            ("first-start-stores-no-baseline", "if evicted then", "if false then"),
            ("eviction-keeps-the-record", "if invalidates then", "if false then"),
            ("statistics-reset-is-ignored", " or was_reset)", ")"),
            (
                "evicted-counters-keep-the-vote",
                "if first and not string",
                "if false and not string",
            ),
            ("opaque-tokens-ignore-the-clock", "if is_opaque then least", "if false then least"),
            ("clock-step-extension-is-unlimited", "max_ttl - left)", "math.huge)"),
            ("clock-step-shortens-holds", "(may_be_long_hold(key, stored, left) and", "(false and"),
            ("late-copy-is-accepted", "not is_migrating() or ", ""),
            ("marker-deletion-ignores-the-canary", "call('ZREM', key, canary) == 1", "true"),
            ("pruning-keeps-the-canary", "if member == 'overflow' then", "if false then"),
            ("hold-tombstone-expires", "if hold_ms then", "if false then"),
            (
                "retry-replaces-higher-attempt",
                "attempt > stored_attempt",
                "attempt ~= stored_attempt",
            ),
        ];

        let mut changed = texts;
        for (name, from, to) in changes.iter().filter(|(name, ..)| is_chosen(name)) {
            assert!(
                changed.iter().any(|text| text.contains(from)),
                "mutant {name}: no Lua script contains {from:?}"
            );
            // The leak is harmless, because mutants run only in tests.
            changed = changed
                .map(|text| if text.contains(from) { text.replace(from, to).leak() } else { text });
        }
        changed
    }
}
