//! The routing table, which assigns lock names to groups of nodes.
//!
//! See `docs/design/protocol/groups.md`, "Routing table".
//!
//! The longest matching prefix selects the group, and all other names belong to the default group.
//! Every node stores the table in its membership record, so proxies with different tables cannot
//! both get a quorum. The later table wins.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::sync::Arc;

use super::multi_key::ancestors;
use super::semaphore_slot_names::slot_of;
use crate::lease::strip_subtree_prefix;

/// The name of the group that serves all lock names without a matching prefix.
pub const DEFAULT_GROUP: &str = "default";

/// The maximum number of prefixes in a routing table. Every node returns the whole table with every
/// batch of replies.
pub const MAX_PREFIXES: usize = 64;

/// The maximum length of a routing prefix in bytes.
pub(crate) const MAX_PREFIX_BYTES: usize = 128;

/// The assignment of a lock-name prefix to a node group.
///
/// While the prefix migrates, it names both the source and the destination group.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PrefixPlacement {
    /// This group serves the locks.
    In(Arc<str>),
    /// The prefix is migrating, and its locks are not granted in this [phase](MigrationPhase).
    Leaving {
        /// The source group.
        from: Arc<str>,
        /// The destination group.
        to: Arc<str>,
    },
    /// The prefix is migrating, and in this [phase](MigrationPhase) a lock needs a quorum in both
    /// groups.
    Both {
        /// The source group.
        from: Arc<str>,
        /// The destination group.
        to: Arc<str>,
    },
}

impl PrefixPlacement {
    /// Returns the group that serves the locks, which is the source group during a migration.
    pub fn group(&self) -> &Arc<str> {
        let (Self::In(group) | Self::Leaving { from: group, .. } | Self::Both { from: group, .. }) =
            self;
        group
    }

    /// Returns the group that will serve the locks once any migration has finished.
    pub fn destination(&self) -> &Arc<str> {
        let (Self::In(group) | Self::Leaving { to: group, .. } | Self::Both { to: group, .. }) =
            self;
        group
    }

    /// Returns whether `group` serves the prefix, or is the source or destination of the
    /// prefix's migration.
    pub fn involves(&self, group: &str) -> bool {
        match self {
            Self::In(place) => **place == *group,
            Self::Leaving { from, to } | Self::Both { from, to } => {
                **from == *group || **to == *group
            }
        }
    }
}

impl fmt::Display for PrefixPlacement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::In(group) => f.write_str(group),
            Self::Leaving { from, to } => write!(f, "{from}!{to}"),
            Self::Both { from, to } => write!(f, "{from}+{to}"),
        }
    }
}

/// The phase of a prefix migration.
///
/// See `docs/design/protocol/groups.md`, "Phases".
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MigrationPhase {
    /// The source group issues the fencing tokens, and every lease is also copied to the
    /// destination group.
    Copying,
    /// No locks are granted, while the proxies decide whether to commit or abort the migration.
    Frozen,
    /// No locks are granted, while the destination group's fencing counter is raised.
    ///
    /// This phase and the next cannot be aborted. They are used only if an older release started
    /// the migration, or if the [decision to commit or
    /// abort](crate::operations::migration::CommitVoteCounters) was lost.
    Paused,
    /// The destination group issues the tokens, and every lease is stored in both groups.
    DualWrite,
    /// The migration was forced because the source group is lost. No locks are granted until that
    /// group's leases have expired.
    Forced,
}

impl MigrationPhase {
    const ALL: [Self; 5] =
        [Self::Copying, Self::Frozen, Self::Paused, Self::DualWrite, Self::Forced];

    /// Returns the character between the two group names in a stored table.
    fn separator(self) -> char {
        match self {
            Self::Copying => '~',
            Self::Frozen => '^',
            Self::Paused => '!',
            Self::DualWrite => '+',
            Self::Forced => '?',
        }
    }

    fn placement(self, from: Arc<str>, to: Arc<str>) -> PrefixPlacement {
        match self {
            Self::Copying | Self::DualWrite => PrefixPlacement::Both { from, to },
            Self::Frozen | Self::Paused | Self::Forced => PrefixPlacement::Leaving { from, to },
        }
    }
}

/// A change of the routing table during a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MigrationTransition {
    /// Enter the next phase, or complete the migration if this was the last.
    Advance,
    /// Assign the prefix to the destination group, because the proxies agreed to commit.
    Commit,
    /// Keep the prefix in the source group, because the proxies agreed to abort.
    Abort,
    /// Resume the migration at [`MigrationPhase::Paused`], because its outcome is unknown.
    ///
    /// This happens when the proxies' stored votes to commit or abort are lost. The new table
    /// supersedes both outcomes.
    Restart,
}

/// Returns a lock name without its internal prefix and suffixes.
///
/// Removes the subtree prefix and semaphore slot suffixes such as `#3`. There can be several
/// suffixes, because a semaphore's own name might look like a slot.
fn base_name(name: &str) -> &str {
    let mut name = strip_subtree_prefix(name);
    while let Some((semaphore, _)) = slot_of(name) {
        name = semaphore;
    }
    name
}

/// Returns the part of a lock name to hash, so that related locks get the same hash.
///
/// That is `jobs` for the semaphore slot `jobs#3`, and `a` for the hierarchical name `//a/b`.
pub fn affinity_key(name: &str) -> &str {
    let name = base_name(name);
    let root = path_root(name).unwrap_or(name);
    root.strip_prefix("//").and_then(|path| path.split('/').next()).unwrap_or(name)
}

/// Returns the first segment of a hierarchical lock name, which selects its group: `//eu` for
/// `//eu/a`.
///
/// A suffix such as `#1`, which normally denotes a semaphore slot, is removed: `//eu#1/a` also
/// yields `//eu`. The ancestor `//eu#1` is routed as slot 1 of `//eu`, and a path must be in the
/// same group as its ancestors.
fn path_root(name: &str) -> Option<&str> {
    Some(base_name(ancestors(name)?.first()?))
}

/// Returns whether `text` is a valid group name: 1 to 32 lowercase ASCII letters, digits or
/// hyphens.
pub fn is_valid_group_name(text: &str) -> bool {
    (1..=32).contains(&text.len())
        && text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
}

/// Returns the reason why `prefix` cannot be used for routing, or `None` if it is valid.
pub fn prefix_error(prefix: &str) -> Option<&'static str> {
    let splits_a_path =
        prefix.strip_prefix("//").is_some_and(|rest| rest.trim_end_matches('/').contains('/'));

    match prefix {
        "" => Some(
            "is empty; choose a non-empty prefix, because lock names that match no prefix already \
             belong to the default group",
        ),
        _ if prefix.len() > MAX_PREFIX_BYTES => {
            Some("is longer than 128 bytes, which is the limit for a routing prefix")
        }
        _ if splits_a_path => Some(
            "is not a valid routing prefix: it would split a hierarchical lock name and its \
             ancestors between node groups. End the prefix after the first path segment, such as \
             `//eu/`",
        ),
        _ if prefix.starts_with("//") && prefix.contains('#') => Some(
            "is not a valid routing prefix: a `#` in a hierarchical lock name could route that \
             name and its ancestors to different node groups",
        ),
        _ if prefix.contains(char::is_control) => {
            Some("contains a control character, which a routing prefix must not have")
        }
        _ => None,
    }
}

/// A versioned map from lock-name prefixes to the groups that serve them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoutingTable {
    /// The table's version, which increases with each change.
    number: u64,
    places: BTreeMap<Arc<str>, PrefixPlacement>,
    /// The phase of each entry in `places` that is migrating.
    phases: BTreeMap<Arc<str>, MigrationPhase>,
}

/// The reason why a prefix migration cannot begin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PrefixMigrationError {
    /// The prefix already belongs to the destination group, or is migrating to it.
    AlreadyInGroup,
    /// Another migration is still running, and only one can run at a time. Contains the prefix that
    /// is migrating.
    OtherMigration(Arc<str>),
    /// The table already has the maximum number of prefixes.
    TooMany,
}

impl RoutingTable {
    /// Creates the first table of a new cluster from pairs of prefix and group.
    pub fn initial(places: impl IntoIterator<Item = (Arc<str>, Arc<str>)>) -> Self {
        let places: BTreeMap<Arc<str>, PrefixPlacement> = places
            .into_iter()
            .map(|(prefix, group)| (prefix, PrefixPlacement::In(group)))
            .collect();
        Self { number: u64::from(!places.is_empty()), places, phases: BTreeMap::new() }
    }

    /// Returns whether no prefix has ever been assigned, so that all names belong to the default
    /// group.
    pub fn is_empty(&self) -> bool {
        self.number == 0
    }

    /// Returns the table's version.
    pub fn version(&self) -> u64 {
        self.number
    }

    /// Returns whether this table supersedes `other`. Equal versions are ordered by content, so all
    /// proxies choose the same table.
    pub fn is_later_than(&self, other: &Self) -> bool {
        (self.number, &self.places, &self.phases) > (other.number, &other.places, &other.phases)
    }

    /// Returns each lock-name prefix with the node group that serves it, sorted by prefix.
    pub fn iter(&self) -> impl Iterator<Item = (&Arc<str>, &PrefixPlacement)> {
        self.places.iter()
    }

    /// Returns the node group that serves a lock name, or `None` for the default group.
    ///
    /// Semaphore slots and subtree keys are placed with the name from which they are derived.
    pub fn place(&self, name: &str) -> Option<&PrefixPlacement> {
        let (_, place) = self.entry(name)?;
        match place {
            PrefixPlacement::In(group) if **group == *DEFAULT_GROUP => None,
            _ => Some(place),
        }
    }

    /// Returns the longest prefix that matches a lock name, with the node group that serves it.
    pub fn entry(&self, name: &str) -> Option<(&Arc<str>, &PrefixPlacement)> {
        if self.places.is_empty() {
            return None;
        }

        let name = base_name(name);
        // The prefix `//eu/` also matches the path `//eu` itself.
        let root = if name.starts_with("//") { path_root(name).or(Some(name)) } else { None };
        self.longest(|prefix| {
            name.starts_with(prefix)
                || root.is_some_and(|root| prefix.strip_suffix('/') == Some(root))
        })
    }

    /// Returns the node group that serves the lock names starting with `name_prefix`. Ignores table
    /// entries for longer prefixes.
    ///
    /// The argument is not treated as a lock name: `jobs#3` is not a slot here, and `//eu` is not a
    /// path.
    pub fn placement_of_prefix(&self, name_prefix: &str) -> PrefixPlacement {
        match self.longest(|prefix| name_prefix.starts_with(prefix)) {
            Some((_, place)) => place.clone(),
            None => PrefixPlacement::In(DEFAULT_GROUP.into()),
        }
    }

    fn longest(&self, fits: impl Fn(&str) -> bool) -> Option<(&Arc<str>, &PrefixPlacement)> {
        self.places.iter().filter(|(prefix, _)| fits(prefix)).max_by_key(|(prefix, _)| prefix.len())
    }

    /// Returns whether the table has an entry for exactly this prefix.
    pub fn has_prefix(&self, prefix: &str) -> bool {
        self.places.contains_key(prefix)
    }

    /// Returns the prefix that is migrating between node groups and the state of its migration, if
    /// there is one.
    pub fn moving(&self) -> Option<(&Arc<str>, &PrefixPlacement)> {
        self.places.iter().find(|(_, place)| !matches!(place, PrefixPlacement::In(_)))
    }

    /// Returns the phase of the migration of `prefix`, or `None` if it is not migrating.
    pub fn phase(&self, prefix: &str) -> Option<MigrationPhase> {
        self.phases.get(prefix).copied()
    }

    /// Returns the table version at which the migration of `prefix` started.
    ///
    /// The version identifies the migration's [commit and abort
    /// counters](crate::operations::migration::CommitVoteCounters). Returns `None` unless the
    /// migration is in a phase that can still be aborted.
    pub fn ballot_number(&self, prefix: &str) -> Option<u64> {
        match self.phase(prefix)? {
            MigrationPhase::Copying => Some(self.number),
            MigrationPhase::Frozen => self.number.checked_sub(1),
            _ => None,
        }
    }

    /// Returns whether any name with this prefix might have belonged to another group earlier.
    pub fn may_have_moved(&self, prefix: &str) -> bool {
        self.number > 1
            && self
                .places
                .keys()
                .any(|other| other.starts_with(prefix) || prefix.starts_with(&**other))
    }

    /// Returns the groups that might serve names that start with `name_prefix`. The result can
    /// contain duplicates.
    pub fn groups_below(&self, name_prefix: &str) -> Vec<Arc<str>> {
        let of_prefix = self.placement_of_prefix(name_prefix).group().clone();
        // As a lock name, the same text can be a semaphore slot or a path in another group.
        let of_name = match self.entry(name_prefix) {
            Some((_, place)) => place.group().clone(),
            None => DEFAULT_GROUP.into(),
        };

        let mut groups = vec![of_prefix, of_name];
        for (prefix, place) in &self.places {
            if prefix.starts_with(name_prefix) {
                groups.push(place.group().clone());
            }
        }
        groups
    }

    /// Returns a new routing table in which `prefix` starts to migrate to the node group `to`.
    ///
    /// Only one prefix migrates at a time, so proxies agree on the tables that can follow.
    pub fn start(
        &self,
        prefix: &str,
        to: &str,
        phase: MigrationPhase,
    ) -> Result<Self, PrefixMigrationError> {
        let place = self.placement_of_prefix(prefix);
        if **place.destination() == *to && (self.has_prefix(prefix) || to == DEFAULT_GROUP) {
            return Err(PrefixMigrationError::AlreadyInGroup);
        }
        if let Some((other, _)) = self.moving() {
            return Err(PrefixMigrationError::OtherMigration(other.clone()));
        }
        if self.places.len() >= MAX_PREFIXES && !self.places.contains_key(prefix) {
            return Err(PrefixMigrationError::TooMany);
        }

        // If the group already serves the names, the prefix needs only an entry of its own.
        let phase = if **place.group() == *to { None } else { Some(phase) };
        Ok(self.with(self.number.saturating_add(1), prefix, phase, place.group(), &to.into()))
    }

    /// Returns a table that forces `prefix` to move to `to`, because the group `from` is lost.
    ///
    /// Its version is higher than any that a running migration of the prefix can still produce.
    #[must_use]
    pub fn force(&self, prefix: &str, from: &Arc<str>, to: &Arc<str>) -> Self {
        self.with(self.number.saturating_add(6), prefix, Some(MigrationPhase::Forced), from, to)
    }

    /// Returns the table that follows from a transition in the migration of `prefix`.
    ///
    /// Returns `None` if the current phase has no such transition. All proxies compute the same
    /// table, even if one of them has missed a phase.
    pub fn after(&self, prefix: &str, transition: MigrationTransition) -> Option<Self> {
        let place = self.places.get(prefix)?;
        let from = place.group();
        let to = place.destination();
        let ballot = self.ballot_number(prefix);

        // An outcome's version follows from the ballot, so it is the same for a proxy that has
        // missed the freeze. A restart supersedes both outcomes.
        let (number, phase, to) = match (transition, self.phase(prefix)?) {
            (MigrationTransition::Advance, MigrationPhase::Copying) => {
                (self.number, Some(MigrationPhase::Frozen), to)
            }
            (MigrationTransition::Advance, MigrationPhase::Paused) => {
                (self.number, Some(MigrationPhase::DualWrite), to)
            }
            (MigrationTransition::Advance, MigrationPhase::DualWrite | MigrationPhase::Forced) => {
                (self.number, None, to)
            }
            (MigrationTransition::Advance, MigrationPhase::Frozen) => return None,
            (MigrationTransition::Commit, _) => (ballot?.checked_add(1)?, None, to),
            (MigrationTransition::Abort, _) => (ballot?.checked_add(1)?, None, from),
            (MigrationTransition::Restart, _) => {
                (ballot?.checked_add(2)?, Some(MigrationPhase::Paused), to)
            }
        };

        let table = self.with(number.checked_add(1)?, prefix, phase, from, to);
        debug_assert!(table.number > self.number, "each transition raises the table's version");
        Some(table)
    }

    /// Returns a copy of the table with version `number` and a new entry for `prefix`.
    ///
    /// With a `phase`, the prefix is migrating from `from` to `to`. Otherwise it belongs to `to`.
    fn with(
        &self,
        number: u64,
        prefix: &str,
        phase: Option<MigrationPhase>,
        from: &Arc<str>,
        to: &Arc<str>,
    ) -> Self {
        let mut table = Self { number, ..self.clone() };
        table.set(prefix.into(), phase, from.clone(), to.clone());
        table
    }

    fn set(
        &mut self,
        prefix: Arc<str>,
        phase: Option<MigrationPhase>,
        from: Arc<str>,
        to: Arc<str>,
    ) {
        if let Some(phase) = phase {
            self.phases.insert(prefix.clone(), phase);
            self.places.insert(prefix, phase.placement(from, to));
        } else {
            self.phases.remove(&prefix);
            self.places.insert(prefix, PrefixPlacement::In(to));
        }
    }

    /// Parses the `Display` form. Returns `None` if the text is malformed.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split(';');
        let mut table = Self { number: parts.next()?.parse().ok()?, ..Self::default() };
        for part in parts {
            let (prefix, place) = part.split_once('>')?;
            let (phase, from, to) = parse_placement(place);
            table.set(decoded(prefix)?.into(), phase, from.into(), to.into());
        }

        // Version 0 stands for the table without prefixes.
        if table.number == 0 && !table.places.is_empty() {
            return None;
        }
        // The upper limit leaves room for successors.
        if table.number > u64::MAX / 2 {
            return None;
        }
        Some(table)
    }
}

/// Splits a stored placement into its phase, source group and destination group. Without a
/// migration, the two groups are the same.
fn parse_placement(text: &str) -> (Option<MigrationPhase>, &str, &str) {
    for phase in MigrationPhase::ALL {
        if let Some((from, to)) = text.split_once(phase.separator()) {
            return (Some(phase), from, to);
        }
    }
    (None, text, text)
}

/// Formats the table without spaces, for example `2;eu/>eu;us/>default~us`.
impl fmt::Display for RoutingTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.number)?;
        for (prefix, place) in &self.places {
            write!(f, ";{}>{}", encoded(prefix), place.group())?;
            if let Some(phase) = self.phase(prefix) {
                write!(f, "{}{}", phase.separator(), place.destination())?;
            }
        }
        Ok(())
    }
}

fn encoded(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'/' | b'_' | b'.' | b':' | b'-' => {
                out.push(char::from(byte))
            }
            _ => {
                // Writing to a `String` cannot fail.
                let _ = write!(out, "%{byte:02x}");
            }
        }
    }
    out
}

fn decoded(text: &str) -> Option<String> {
    let mut out = Vec::with_capacity(text.len());
    let mut parts = text.split('%');
    out.extend_from_slice(parts.next()?.as_bytes());
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        out.push(u8::from_str_radix(digits, 16).ok()?);
        out.extend_from_slice(rest.as_bytes());
    }
    String::from_utf8(out).ok()
}

#[cfg(test)]
mod tests;
