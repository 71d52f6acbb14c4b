//! Computes the keys that a multi-key lease must lock.
//!
//! See `docs/design/protocol/lock-types.md`, "Multi-key leases".
//!
//! These are the requested names and, for paths, the ancestors and subtree keys that make
//! overlapping locks conflict. All callers lock the keys in the same order, which prevents
//! deadlocks.
//!
//! A *path* is a hierarchical lock name such as `//a/b`. Its *subtree key* is an internal key that
//! represents all names below it.

use std::collections::BTreeMap;

use crate::lease::{HoldMode, LockName};

/// The maximum number of keys in one multi-key lease.
pub const MAX_KEYS: usize = 256;

/// The maximum number of names in one request.
pub const MAX_NAMES: usize = 64;

/// The maximum total length, in bytes, of the key names in one multi-key lease.
///
/// The limit keeps the lock ID small enough for a request.
pub const MAX_BYTES: usize = 16 * 1024;

/// One key that a multi-key lease must lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyToLock {
    /// The key to lock: a lock name, or the internal key that represents a subtree of names.
    pub name: LockName,
    /// The mode in which the key is locked.
    pub mode: HoldMode,
    /// The number of slots if the key is a semaphore, or 1 for a plain lock. Any one slot satisfies
    /// the lease.
    pub slots: u32,
}

impl KeyToLock {
    /// Returns whether a waiting request leaves this key to any waiters at its proxy.
    pub fn defers_to_waiters(&self) -> bool {
        self.mode == HoldMode::Exclusive && self.slots == 1
    }
}

/// Returns the ancestors of a path, root first: `//a` and `//a/b` for `//a/b/c`. Returns `None` if
/// the name is not a path.
pub(crate) fn ancestors(name: &str) -> Option<Vec<&str>> {
    let parts = name.strip_prefix("//")?;
    if parts.split('/').any(str::is_empty) {
        return None;
    }

    let separators = name.match_indices('/').skip(2);
    Some(separators.map(|(at, _)| &name[..at]).collect())
}

/// Returns the ancestors of a path as lock names, root first. Empty if the name is not a path.
pub fn ancestor_names(name: &LockName) -> Vec<LockName> {
    // A prefix of a valid name is valid too.
    ancestors(name.as_str())
        .into_iter()
        .flatten()
        .filter_map(|ancestor| LockName::new(ancestor).ok())
        .collect()
}

/// Returns whether the name is a path: `//` followed by non-empty segments. Only paths have
/// subtrees.
pub fn is_path(name: &LockName) -> bool {
    ancestors(name.as_str()).is_some()
}

/// Returns whether `key` is one of the Redis keys that a lease on `name` may lock in the given
/// mode.
///
/// That is true for the name itself and its subtree key. In shared mode, it is also true for an
/// ancestor and an ancestor's subtree key.
pub fn is_implied_by(key: &LockName, mode: HoldMode, name: &LockName) -> bool {
    let root = key.subtree_root().unwrap_or(key.as_str());
    let Some(rest) = name.as_str().strip_prefix(root) else { return false };
    if rest.is_empty() {
        return true;
    }

    mode == HoldMode::Shared && rest.starts_with('/') && is_path(name)
}

/// Returns the index of the only name in `names` that requires `key`.
///
/// Returns `None` if several names require it, or if that name is not hierarchical.
///
/// A key that only one name requires is locked with the same lease secret as that name, so that
/// revoking the name also finds the key. A key that protects another name too must survive that
/// revocation.
pub fn sole_owner(key: &KeyToLock, names: &[&LockName]) -> Option<usize> {
    let mut owners =
        (0..names.len()).filter(|index| is_implied_by(&key.name, key.mode, names[*index]));
    let owner = owners.next()?;
    if !is_path(names[owner]) || owners.next().is_some() {
        return None;
    }
    Some(owner)
}

/// Returns the ancestor and subtree keys that a lease on `name` might have locked too.
///
/// The result is empty if `name` is not hierarchical.
pub fn implied_keys(name: &LockName) -> Vec<LockName> {
    if !is_path(name) {
        return Vec::new();
    }

    ancestor_names(name)
        .into_iter()
        .flat_map(|ancestor| [ancestor.tree(), ancestor])
        .chain([name.tree()])
        .collect()
}

/// Returns whether the caller requested `key` by name.
///
/// The other keys of a lease are the ancestor and subtree keys of the requested names. `mode` is
/// the key's mode, and `lease_mode` is the mode in the request.
pub fn is_requested(key: &LockName, mode: HoldMode, lease_mode: HoldMode) -> bool {
    mode == lease_mode && key.subtree_root().is_none()
}

/// Returns all keys that a lease on `names` must lock, sorted by name. With `subtree`, the lease
/// also covers all names below them.
pub fn required_keys(
    names: &[LockName],
    mode: HoldMode,
    slots: u32,
    subtree: bool,
) -> Vec<KeyToLock> {
    let mut keys = RequiredKeys::default();
    for name in names {
        keys.add(name.clone(), mode, slots);

        for ancestor in ancestor_names(name) {
            let key = if subtree { ancestor } else { ancestor.tree() };
            keys.add(key, HoldMode::Shared, 1);
        }

        if subtree {
            keys.add(name.tree(), HoldMode::Exclusive, 1);
        }
    }

    keys.0.into_iter().map(|(name, (mode, slots))| KeyToLock { name, mode, slots }).collect()
}

/// The mode and number of slots of each key of a lease, in locking order.
#[derive(Default)]
struct RequiredKeys(BTreeMap<LockName, (HoldMode, u32)>);

impl RequiredKeys {
    /// Adds a key. A key that is needed in both modes becomes exclusive.
    fn add(&mut self, name: LockName, mode: HoldMode, slots: u32) {
        let known = self.0.entry(name).or_insert((mode, slots));
        if mode == HoldMode::Exclusive {
            *known = (mode, slots);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(texts: &[&str]) -> Vec<LockName> {
        texts.iter().map(|text| LockName::new(text).unwrap()).collect()
    }

    fn shown(required_keys: &[KeyToLock]) -> Vec<String> {
        required_keys
            .iter()
            .map(|key| {
                format!(
                    "{}{}",
                    key.name.as_str(),
                    if key.mode == HoldMode::Exclusive { "!" } else { "" }
                )
            })
            .collect()
    }

    #[test]
    fn only_nested_paths_and_subtrees_need_extra_keys() {
        for plain in ["a", "/a/b", "//a//b", "//a/", "//", "///a", "//a", "a//b/c"] {
            assert_eq!(
                shown(&required_keys(&names(&[plain]), HoldMode::Exclusive, 1, false)),
                [format!("{plain}!")],
                "{plain}"
            );
        }
        let path = names(&["//a/b/c"]);
        assert_eq!(
            shown(&required_keys(&path, HoldMode::Exclusive, 1, false)),
            ["//a/b/c!", "redlockd:tree://a", "redlockd:tree://a/b"]
        );
        assert_eq!(
            shown(&required_keys(&path, HoldMode::Exclusive, 1, true)),
            ["//a", "//a/b", "//a/b/c!", "redlockd:tree://a/b/c!"]
        );
    }

    #[test]
    fn a_key_needed_in_both_modes_is_locked_once_exclusively() {
        let both = required_keys(&names(&["//a/b", "//a"]), HoldMode::Exclusive, 1, true);
        assert_eq!(shown(&both), ["//a!", "//a/b!", "redlockd:tree://a!", "redlockd:tree://a/b!"]);
    }

    #[test]
    fn a_key_that_protects_two_names_belongs_to_neither() {
        let requested = names(&["//a/b/c", "//a/d", "plain"]);
        let keys = required_keys(&requested, HoldMode::Exclusive, 1, false);
        assert_eq!(
            shown(&keys),
            ["//a/b/c!", "//a/d!", "plain!", "redlockd:tree://a", "redlockd:tree://a/b"]
        );
        let owners: Vec<_> =
            keys.iter().map(|key| sole_owner(key, &Vec::from_iter(&requested))).collect();
        assert_eq!(owners, [Some(0), Some(1), None, None, Some(0)]);
        for subtree in [false, true] {
            let keys = required_keys(&requested[..1], HoldMode::Exclusive, 1, subtree);
            assert!(
                keys.iter().all(|key| key.name == requested[0]
                    || implied_keys(&requested[0]).contains(&key.name))
            );
        }
    }

    /// Returns whether two locks on paths must exclude each other.
    fn conflict((one, how): (&str, LockKind), (other, other_how): (&str, LockKind)) -> bool {
        let is_below = |name: &str, top: &str| {
            name.strip_prefix(top).is_some_and(|rest| rest.starts_with('/'))
        };
        match (how, other_how) {
            _ if one == other => (how, other_how) != (LockKind::Shared, LockKind::Shared),
            (LockKind::Tree, LockKind::Tree) => is_below(one, other) || is_below(other, one),
            // A subtree lock conflicts with every lock below it, and with an exclusive lock above
            // it.
            (LockKind::Tree, how) => {
                is_below(other, one) || (how == LockKind::Exclusive && is_below(one, other))
            }
            (how, LockKind::Tree) => {
                is_below(one, other) || (how == LockKind::Exclusive && is_below(other, one))
            }
            _ => false,
        }
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum LockKind {
        Exclusive,
        Shared,
        Tree,
    }

    #[test]
    fn keys_conflict_exactly_when_the_locks_do() {
        let paths = ["//a", "//a/b", "//a/b/c", "//a/b/d", "//a/c", "//ab", "//a/b#1"];
        let all = || {
            paths.iter().flat_map(|path| {
                [LockKind::Exclusive, LockKind::Shared, LockKind::Tree].map(|how| (*path, how))
            })
        };
        let of = |(path, how): (&str, LockKind)| {
            required_keys(
                &names(&[path]),
                if how == LockKind::Shared { HoldMode::Shared } else { HoldMode::Exclusive },
                1,
                how == LockKind::Tree,
            )
        };
        for (one, other) in all().flat_map(|one| all().map(move |other| (one, other))) {
            let meets = |key: &KeyToLock, with: &KeyToLock| {
                key.name == with.name
                    && (key.mode, with.mode) != (HoldMode::Shared, HoldMode::Shared)
            };
            let meet = of(one).iter().any(|key| of(other).iter().any(|with| meets(key, with)));
            assert_eq!(meet, conflict(one, other), "{one:?} {other:?}");
        }
    }
}
