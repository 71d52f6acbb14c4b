//! Deliberate protocol bugs for mutation testing. `make mutants` checks that the random runs or
//! the sweep catch each one in `ALL`. Without the `mutants` feature, `mutant!` is always `false`.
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
                "lost-shared-lease-counts",
                "or member_ttl(key, value)\n  if not before",
                "or member_ttl(key, value) or tonumber(ttl) - 1\n  if not before",
            ),
            (
                "shared-grants-are-not-counted",
                "return least and {count(bucket, least)} or 1",
                "return least and {tonumber(call('HGET', counters, bucket) or least + 1)} or 1",
            ),
            ("eviction-keeps-the-record", "if invalidates then", "if false then"),
            ("opaque-tokens-ignore-the-clock", "if is_opaque then least", "if false then least"),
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
