//! Permissions on lock names. Rules only allow: there are no deny rules, so their order does not
//! matter.

use crate::keyspace::semaphore_slot_names::slot_of;

/// An action that the access control file can permit a client to perform.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Permission {
    /// Acquire and renew a lock.
    Lock,
    /// See who holds a lock.
    See,
    /// Revoke another client's lease.
    Force,
    /// Inspect and administer the nodes.
    Operate,
}

impl Permission {
    /// All permissions.
    pub const ALL: [Self; 4] = [Self::Lock, Self::See, Self::Force, Self::Operate];

    /// Returns the permission's name in the access file.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Lock => "lock",
            Self::See => "see",
            Self::Force => "force",
            Self::Operate => "operate",
        }
    }
}

/// A list of name patterns. Each is an exact name, or a prefix followed by one `*`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NamePatterns(Vec<String>);

impl NamePatterns {
    /// Validates lock-name patterns. Fails with the first one that is empty or has a `*` before its
    /// end.
    pub fn new(patterns: Vec<String>) -> Result<Self, String> {
        for pattern in &patterns {
            let stem = pattern.strip_suffix('*').unwrap_or(pattern);
            if pattern.is_empty() || stem.contains('*') {
                return Err(pattern.clone());
            }
        }
        Ok(Self(patterns))
    }

    /// Returns the patterns as they were configured.
    pub fn as_slice(&self) -> &[String] {
        &self.0
    }

    /// Returns the first pattern that matches `name`.
    pub fn covering(&self, name: &str) -> Option<&str> {
        self.0.iter().map(String::as_str).find(|pattern| match pattern.strip_suffix('*') {
            Some(stem) => name.starts_with(stem),
            None => name == *pattern,
        })
    }

    /// Returns the first pattern that matches a lock name. The name of a semaphore slot, such as
    /// `jobs#3`, also matches the patterns for its semaphore.
    pub fn covering_lock(&self, name: &str) -> Option<&str> {
        self.covering(name).or_else(|| self.covering(slot_of(name)?.0))
    }

    /// Returns whether the patterns cover every lock name below the hierarchical name `path`.
    pub fn covers_descendants(&self, path: &str) -> bool {
        let below = format!("{path}/");
        self.0
            .iter()
            .filter_map(|pattern| pattern.strip_suffix('*'))
            .any(|prefix| below.starts_with(prefix))
    }

    /// Returns whether any name that starts with `prefix` matches a pattern.
    pub(crate) fn overlaps_prefix(&self, prefix: &str) -> bool {
        self.0.iter().any(|pattern| match pattern.strip_suffix('*') {
            Some(stem) => stem.starts_with(prefix) || prefix.starts_with(stem),
            None => pattern.starts_with(prefix),
        })
    }

    /// Returns whether any lock name that starts with `prefix` matches a pattern. Names of
    /// semaphore slots, such as `jobs#3`, match if their semaphore does.
    pub(crate) fn overlaps_lock_prefix(&self, prefix: &str) -> bool {
        if self.overlaps_prefix(prefix) {
            return true;
        }

        let Some((semaphore, slot)) = prefix.rsplit_once('#') else { return false };
        slot.bytes().all(|digit| digit.is_ascii_digit()) && self.covering(semaphore).is_some()
    }
}

/// The permissions of one client identity.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PermissionSet {
    /// The locks that the identity may acquire.
    pub lock: NamePatterns,
    /// The locks that the identity may see, in addition to those that it may acquire.
    pub see: NamePatterns,
    /// The locks on which the identity may revoke other clients' leases.
    pub force: NamePatterns,
    /// Whether the identity may inspect and administer the nodes.
    pub operate: bool,
}

impl PermissionSet {
    /// Returns whether the identity has the permission `right` for the lock `name`.
    pub fn allow(&self, right: Permission, name: &str) -> bool {
        match right {
            Permission::Lock => self.lock.covering_lock(name).is_some(),
            Permission::See => {
                self.see.covering_lock(name).or_else(|| self.lock.covering_lock(name)).is_some()
            }
            Permission::Force => self.force.covering_lock(name).is_some(),
            Permission::Operate => self.operate,
        }
    }

    /// Returns whether the identity may see any lock whose name starts with `prefix`.
    pub fn can_see_prefix(&self, prefix: &str) -> bool {
        self.see.overlaps_lock_prefix(prefix) || self.lock.overlaps_lock_prefix(prefix)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn patterns(all: &[&str]) -> NamePatterns {
        NamePatterns::new(all.iter().map(ToString::to_string).collect()).unwrap()
    }

    #[test]
    fn permission_for_a_semaphore_includes_its_slots() {
        let rights = PermissionSet { lock: patterns(&["pool"]), ..PermissionSet::default() };
        for (name, allowed) in [
            ("pool", true),
            ("pool#3", true),
            ("pool#03", false),
            ("pool#1000", false),
            ("pool/a", false),
        ] {
            assert_eq!(
                (rights.allow(Permission::Lock, name), rights.allow(Permission::See, name)),
                (allowed, allowed),
                "{name}"
            );
        }
        assert!(!rights.allow(Permission::Force, "pool#3"));
        assert!(["pool#", "pool#3", "po"].iter().all(|prefix| rights.can_see_prefix(prefix)));
        assert!(!["pool#x", "pools#", "pool/"].iter().any(|prefix| rights.can_see_prefix(prefix)));
    }

    #[test]
    fn a_wildcard_is_allowed_only_at_the_end() {
        for wrong in ["", "*a", "a*b", "a**", "*é"] {
            assert_eq!(
                NamePatterns::new(vec!["a".to_owned(), wrong.to_owned()]),
                Err(wrong.to_owned()),
                "{wrong:?}"
            );
        }
        assert!(
            ["*", "a*", "é", "orders/*"]
                .iter()
                .all(|good| NamePatterns::new(vec![good.to_string()]).is_ok())
        );
    }

    #[test]
    fn the_lock_permission_implies_see() {
        let rights = PermissionSet {
            lock: patterns(&["orders/*"]),
            see: patterns(&["nightly"]),
            ..PermissionSet::default()
        };
        assert!(
            rights.allow(Permission::See, "orders/1") && rights.allow(Permission::Lock, "orders/1")
        );
        assert!(
            rights.allow(Permission::See, "nightly") && !rights.allow(Permission::Lock, "nightly")
        );
        assert!(
            !rights.allow(Permission::Force, "orders/1")
                && !rights.allow(Permission::Operate, "orders/1")
                && !rights.allow(Permission::See, "orders")
        );
        assert!(
            rights.can_see_prefix("")
                && rights.can_see_prefix("ord")
                && rights.can_see_prefix("orders/1")
                && !rights.can_see_prefix("x")
        );
        assert!(!rights.can_see_prefix("nightly/"));
    }

    proptest! {
        /// Compares each matching function with a direct implementation of its rule.
        #[test]
        fn patterns_match_a_reference_implementation(
            all in prop::collection::vec("[ab/]{1,3}[*]?", 0..4),
            names in prop::collection::vec("[ab/]{1,4}", 8),
        ) {
            let all = NamePatterns::new(all).unwrap();
            for name in &names {
                let covered = all.0.iter().any(|pattern| match pattern.split_once('*') {
                    Some((stem, _)) => name.len() >= stem.len() && name[..stem.len()] == *stem,
                    None => pattern == name,
                });
                prop_assert_eq!(all.covering(name).is_some(), covered);
                // Every prefix of a matching name overlaps the patterns.
                prop_assert!(!covered || (0..=name.len()).all(|end| all.overlaps_prefix(&name[..end])));
            }
        }
    }
}
