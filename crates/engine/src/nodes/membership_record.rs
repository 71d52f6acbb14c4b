//! The membership record that each node stores as one line under `redlockd:member`.
//!
//! See `docs/design/protocol/membership.md`, "Membership records and incarnation IDs", and
//! `docs/design/protocol/storage-format.md`, "Membership record".
//!
//! A record of 0.1.0 lacks `seen_ms`, `ahead_ms`, `id`, `seats`, `replid` and `before`.

use std::fmt;
use std::sync::Arc;

use super::key_prefixes::KeyPrefixes;
use super::operator_overrides::{OperatorOverrides, VersionedSetting};
use crate::keyspace::routing_table::RoutingTable;
use crate::lease::is_hex;

/// The source of fencing tokens. All proxies of a cluster must use the same kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FencingCounterKind {
    /// One dedicated Redis server, the counter server, issues all tokens.
    Designated,
    /// Every lock node has its own fencing counters. A token is the highest counter value among the
    /// nodes that granted the lock.
    Quorum,
}

impl FencingCounterKind {
    /// Returns the name used in the configuration and in membership records.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Designated => "designated",
            Self::Quorum => "quorum",
        }
    }

    /// Parses `designated` or `quorum`. Returns `None` for anything else.
    pub fn parse(text: &str) -> Option<Self> {
        [Self::Designated, Self::Quorum].into_iter().find(|kind| kind.as_str() == text)
    }
}

/// The reason why a node must recover before it can vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryReason {
    /// The node had no membership record: it lost its data or was replaced, or the cluster is new.
    Missing,
    /// The node restarted, failed over, evicted keys, or was replaced by another server.
    Restarted,
    /// The node's clock stepped forward.
    Clock,
}

impl RecoveryReason {
    /// All recovery reasons, each with the string that represents it in a node's membership record.
    pub const ALL: [(Self, &'static str); 3] =
        [(Self::Missing, "missing"), (Self::Restarted, "restarted"), (Self::Clock, "clock")];

    /// Returns the name used in membership records and metric labels.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Missing => "missing",
            Self::Restarted => "restarted",
            Self::Clock => "clock",
        }
    }
}

/// An ID that increases whenever a node might have lost data.
///
/// It identifies an incarnation: a period in which the node lost no data. An ID consists of a
/// timestamp in microseconds since the Unix epoch and a random number. The greater ID supersedes
/// the lesser one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IncarnationId {
    micros: u64,
    random: u32,
}

impl IncarnationId {
    /// The zero ID. It is assumed for a membership record of 0.1.0, which has no IDs.
    pub const NONE: Self = Self { micros: 0, random: 0 };

    /// Creates an ID from the current time. The result is greater than `seen`, the node's latest
    /// known ID, even if the clock has gone backwards.
    pub fn after(seen: Self, now_us: u64, random: u32) -> Self {
        Self { micros: now_us.max(seen.micros.saturating_add(1)), random }
    }

    /// Returns the time at which the ID was created, in Unix milliseconds.
    pub(crate) fn unix_ms(self) -> u64 {
        self.micros / 1_000
    }

    /// Parses the `Display` form. Returns `None` if the text is malformed.
    pub fn parse(text: &str) -> Option<Self> {
        if text == "0" {
            return Some(Self::NONE);
        }

        let (micros, random) = text.split_once('.')?;
        if !is_hex(random, 8) {
            return None;
        }
        Some(Self { micros: micros.parse().ok()?, random: u32::from_str_radix(random, 16).ok()? })
    }
}

impl fmt::Display for IncarnationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::NONE => f.write_str("0"),
            Self { micros, random } => write!(f, "{micros}.{random:08x}"),
        }
    }
}

/// The record that each node stores about its membership in the cluster: its own identity, the
/// identities of the other nodes, and the cluster settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MembershipRecord {
    /// The Redis `run_id` of the server process that this record is valid for.
    pub run_id: Arc<str>,
    /// The recovery in progress, during which the node cannot vote. `None` if it is not recovering.
    pub recovery: Option<RecordedRecovery>,
    /// The longest TTL that the cluster might have granted, in milliseconds.
    pub max_ttl_ms: u64,
    /// The cluster's source of fencing tokens.
    pub counter: FencingCounterKind,
    /// The time of the last node list change, in Unix milliseconds on this node's clock. 0 if the
    /// list has never changed.
    pub listed_ms: u64,
    /// The ID of this node's current incarnation. The node gets a new ID whenever it starts to
    /// recover from a possible data loss.
    ///
    /// The ID is stored separately from the list of all nodes' IDs (`incarnations`). Otherwise a
    /// replaced server could mistake its successor's ID in that list for its own.
    pub id: IncarnationId,
    /// The latest known incarnation ID of each node, in the order of `nodes`. A node's ID changes
    /// whenever it might have lost data.
    pub incarnations: Vec<IncarnationId>,
    /// The node's Redis replication ID (`master_replid`) when it was last recorded. Empty if
    /// unknown.
    pub replid: Arc<str>,
    /// The previous node list. Empty if there was none, or if the node has recovered since the
    /// change.
    pub previous_nodes: Vec<Arc<str>>,
    /// The name of the node's group. Empty for the default group.
    pub group: Arc<str>,
    /// The routing table, which maps lock-name prefixes to groups.
    pub routes: Arc<RoutingTable>,
    /// The settings that an operator has set by command.
    pub pins: OperatorOverrides,
    /// Whether the record was written before enough nodes had stored a change from an even-sized
    /// node list to `nodes`.
    pub is_uncommitted: bool,
    /// The key prefixes for which the node votes. Empty if it votes for all of them.
    pub prefixes: KeyPrefixes,
    /// The addresses of the cluster's configured nodes.
    pub nodes: Vec<Arc<str>>,
}

/// The part of a membership record that describes a recovery in progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordedRecovery {
    /// The unique ID of this recovery. A proxy can complete the recovery only if the stored ID is
    /// unchanged.
    ///
    /// It is the node's new incarnation ID, or a random string after a clock step.
    pub recovery_id: Arc<str>,
    /// The reason for the recovery.
    pub reason: RecoveryReason,
    /// The time at which the node starts waiting for its lost leases to expire.
    ///
    /// It is in Unix milliseconds on the node's clock. The wait starts later than the recovery if
    /// an old primary might still be running.
    pub since_ms: u64,
    /// The last heartbeat of the proxy that runs the recovery, in Unix milliseconds on the node's
    /// clock.
    pub seen_ms: u64,
    /// The milliseconds by which the node's locks are extended after its clock jumped forward.
    /// `None` if the recovery has another cause.
    ///
    /// The node must also wait this long before it votes again.
    pub ahead_ms: Option<u64>,
}

impl RecordedRecovery {
    fn parse(fields: Fields<'_>) -> Option<Self> {
        let stored = fields.get("because")?;
        let (reason, _) = RecoveryReason::ALL.into_iter().find(|(_, name)| *name == stored)?;
        let since_ms = fields.number("since_ms")?;

        Some(Self {
            recovery_id: fields.get("joining")?.into(),
            reason,
            since_ms,
            seen_ms: fields.number("seen_ms").unwrap_or(since_ms),
            ahead_ms: fields.number("ahead_ms"),
        })
    }
}

/// The space-separated `name=value` fields of a stored record.
#[derive(Clone, Copy)]
pub(crate) struct Fields<'a>(pub(crate) &'a str);

impl<'a> Fields<'a> {
    /// Returns the value of the first field with this name.
    pub(crate) fn get(self, name: &str) -> Option<&'a str> {
        self.0.split(' ').find_map(|field| field.strip_prefix(name)?.strip_prefix('='))
    }

    fn number(self, name: &str) -> Option<u64> {
        self.get(name)?.parse().ok()
    }
}

/// The marker that replaces `run_id` in a node's membership record once Redis has evicted keys (see
/// `lua/eviction.lua`).
pub const EVICTED: &str = "evicted";

/// The `run_id` that stands for every server whose `INFO` does not identify its process.
pub const ANONYMOUS: &str = "anonymous";

/// The marker that replaces `run_id` in the membership record of a spare node.
///
/// A spare node is configured but is not in the node list. No server has this `run_id`, so the node
/// must recover before it can vote.
pub(crate) const STANDBY: &str = "standby";

/// The format tag that this version writes. Version 0.1.0 refuses it, which keeps that version from
/// dropping the incarnation IDs.
const FORMAT_TAG: &str = "redlockd/2";

/// The format tags that this version reads. The next version can write the last one to lock out all
/// earlier versions.
const KNOWN_TAGS: [&str; 3] = ["redlockd/1", FORMAT_TAG, "redlockd/3"];

fn list<T: ToString>(entries: &[T]) -> String {
    entries.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

impl fmt::Display for MembershipRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{FORMAT_TAG} run_id={}", self.run_id)?;

        if let Some(RecordedRecovery { recovery_id, reason, since_ms, seen_ms, ahead_ms }) =
            &self.recovery
        {
            write!(
                f,
                " joining={recovery_id} because={} since_ms={since_ms} seen_ms={seen_ms}",
                reason.as_str()
            )?;
            if let Some(ms) = ahead_ms {
                write!(f, " ahead_ms={ms}")?;
            }
        }

        write!(
            f,
            " max_ttl_ms={} counter={} listed_ms={}",
            self.max_ttl_ms,
            self.counter.as_str(),
            self.listed_ms
        )?;
        write!(f, " id={} seats={}", self.id, list(&self.incarnations))?;

        if !self.replid.is_empty() {
            write!(f, " replid={}", self.replid)?;
        }
        if !self.previous_nodes.is_empty() {
            write!(f, " before={}", list(&self.previous_nodes).replace(' ', "%20"))?;
        }
        if !self.group.is_empty() {
            write!(f, " group={}", self.group)?;
        }
        if !self.routes.is_empty() {
            write!(f, " routes={}", self.routes)?;
        }
        if let Some(pin) = &self.pins.max_ttl_ms {
            write!(f, " pinned_ttl_ms={pin}")?;
        }
        if let Some(pin) = &self.pins.nodes {
            write!(f, " pinned_nodes={pin}")?;
        }
        if self.is_uncommitted {
            f.write_str(" uncommitted=1")?;
        }
        if !self.prefixes.is_empty() {
            write!(f, " prefixes={}", self.prefixes)?;
        }

        // The node list comes last, because it is the only field that may contain spaces.
        write!(f, " nodes={}", self.nodes.join(","))
    }
}

impl MembershipRecord {
    /// Parses a membership record as stored on a node. Returns `None` if the text is malformed.
    ///
    /// Ignores unknown fields, and a malformed pin, key prefix or `uncommitted` field.
    pub fn parse(text: &str) -> Option<Self> {
        let (fields, nodes) = text.split_once(" nodes=")?;
        let (tag, fields) = fields.split_once(' ')?;
        if !KNOWN_TAGS.contains(&tag) {
            return None;
        }
        let fields = Fields(fields);

        let is_recovering = fields.get("joining").is_some() || fields.get("because").is_some();
        let recovery = if is_recovering { Some(RecordedRecovery::parse(fields)?) } else { None };

        // With the zero ID, nodes whose records have no IDs agree with each other.
        let nodes: Vec<Arc<str>> = nodes.split(',').map(Arc::from).collect();
        let id = match fields.get("id") {
            Some(id) => IncarnationId::parse(id)?,
            None => IncarnationId::NONE,
        };
        let incarnations: Vec<IncarnationId> = match fields.get("seats") {
            Some(list) => list.split(',').map(IncarnationId::parse).collect::<Option<_>>()?,
            None => vec![IncarnationId::NONE; nodes.len()],
        };
        if incarnations.len() != nodes.len() {
            return None;
        }

        let previous_nodes = match fields.get("before") {
            Some(list) => list.split(',').map(|name| name.replace("%20", " ").into()).collect(),
            None => Vec::new(),
        };
        let routes = match fields.get("routes") {
            Some(routes) => RoutingTable::parse(routes)?,
            None => RoutingTable::default(),
        };
        let pins = OperatorOverrides {
            nodes: fields.get("pinned_nodes").and_then(VersionedSetting::parse_nodes),
            max_ttl_ms: fields.get("pinned_ttl_ms").and_then(VersionedSetting::parse_ttl_ms),
        };

        Some(Self {
            run_id: fields.get("run_id")?.into(),
            recovery,
            max_ttl_ms: fields.number("max_ttl_ms")?,
            counter: FencingCounterKind::parse(fields.get("counter")?)?,
            listed_ms: fields.number("listed_ms")?,
            id,
            incarnations,
            replid: fields.get("replid").unwrap_or_default().into(),
            previous_nodes,
            group: fields.get("group").unwrap_or_default().into(),
            routes: routes.into(),
            pins,
            is_uncommitted: fields.get("uncommitted") == Some("1"),
            prefixes: Self::parse_prefixes(text),
            nodes,
        })
    }

    /// Parses only the key prefixes of a stored record, even if the rest of it is unreadable.
    pub(crate) fn parse_prefixes(text: &str) -> KeyPrefixes {
        let fields = text.split_once(" nodes=").map_or(text, |(fields, _)| fields);
        KeyPrefixes::parse(Fields(fields).get("prefixes").unwrap_or_default())
    }

    /// Returns the latest known incarnation ID of the node with this address, or `None` if it is
    /// not a cluster member.
    ///
    /// A node gets a new ID whenever it might have lost data.
    pub(crate) fn incarnation_of(&self, node: &str) -> Option<IncarnationId> {
        let at = self.nodes.iter().position(|name| **name == *node)?;
        self.incarnations.get(at).copied()
    }

    /// Records `id` for the node with this address, unless a later ID is already recorded.
    pub(crate) fn update_incarnation(&mut self, node: &str, id: IncarnationId) {
        if let Some(at) = self.nodes.iter().position(|name| **name == *node) {
            self.incarnations[at] = self.incarnations[at].max(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const OLD: &str = "redlockd/1 run_id=abc max_ttl_ms=300000 counter=designated listed_ms=0 \
        nodes=r1:6379,/run/my redis.sock";

    #[test]
    fn a_format_1_record_parses_with_zero_ids() {
        let old = MembershipRecord::parse(OLD).unwrap();
        assert_eq!(
            (old.id, &*old.incarnations),
            (IncarnationId::NONE, &[IncarnationId::NONE; 2][..])
        );
        assert_eq!(
            (old.recovery.is_none(), old.max_ttl_ms, &*old.nodes[1]),
            (true, 300_000, "/run/my redis.sock")
        );
        let recovery =
            OLD.replace("run_id=abc", "run_id=abc joining=0f because=restarted since_ms=7");
        let recovery = MembershipRecord::parse(&recovery).unwrap().recovery.unwrap();
        assert_eq!((recovery.since_ms, recovery.seen_ms, recovery.ahead_ms), (7, 7, None));
    }

    #[test]
    fn each_known_tag_is_read_and_the_second_is_written() {
        for tag in ["/1", "/2", "/3"] {
            let record = MembershipRecord::parse(&OLD.replace("/1", tag)).unwrap();
            assert!(record.to_string().starts_with("redlockd/2 "), "{record}");
        }
    }

    #[test]
    fn malformed_records_are_rejected() {
        let too_few_ids = OLD.replace(" nodes", " id=0 seats=0 nodes");
        for text in ["", "x nodes=a", "redlockd/1 nodes=a", &OLD.replace("/1", "/4"), &too_few_ids]
        {
            assert_eq!(MembershipRecord::parse(text), None, "{text}");
        }
    }

    #[test]
    fn every_field_is_written_as_version_0_2_0_writes_it() {
        let text = "redlockd/2 run_id=r joining=m because=clock since_ms=5 seen_ms=6 ahead_ms=7 \
            max_ttl_ms=8 counter=quorum listed_ms=9 id=1.0000000a seats=1.0000000a,0 replid=p \
            before=a%20b group=eu routes=2;eu/>eu pinned_ttl_ms=3:4 pinned_nodes=5:a%20b,c%25 \
            uncommitted=1 prefixes=@1,a%20%25%2C@@2 nodes=a b,c";
        let record = MembershipRecord::parse(text).unwrap();

        assert_eq!(record.to_string(), text);
        assert_eq!(record.pins.ttl_limit_ms(), Some(4));
        assert_eq!(record.pins.nodes.unwrap().value, ["a b", "c%"].map(Arc::from));
        assert_eq!(record.prefixes, KeyPrefixes([("".into(), 1), ("a %,@".into(), 2)].into()));
    }

    #[test]
    fn a_malformed_optional_field_is_ignored() {
        let with = |field: &str| {
            MembershipRecord::parse(&OLD.replace(" nodes=", &format!(" {field} nodes="))).unwrap()
        };

        for field in [
            "pinned_ttl_ms=5",
            "pinned_ttl_ms=x:5",
            "pinned_ttl_ms=5:x",
            "pinned_ttl_ms=5:0",
            "pinned_nodes=a,b",
            "pinned_nodes=x:a,b",
            "pinned_nodes=5:a,b,c,d,e,f,g,h,i,j",
            "uncommitted=yes",
            "prefixes=",
            "prefixes=a",
            "unknown=1",
        ] {
            assert_eq!(with(field), MembershipRecord::parse(OLD).unwrap(), "{field}");
        }
        assert_eq!(with("prefixes=a@x,b@2").prefixes.to_string(), "b@2");
    }

    #[test]
    fn an_unreadable_record_still_lists_its_prefixes() {
        let prefixes = MembershipRecord::parse_prefixes("redlockd/9 prefixes=a@1 nodes=a");
        assert_eq!(prefixes.to_string(), "a@1");
    }

    #[test]
    fn later_ids_win() {
        let (first, second) = (
            IncarnationId::after(IncarnationId::NONE, 70, 9),
            IncarnationId::after(IncarnationId { micros: 90, random: 0 }, 70, 1),
        );
        assert_eq!(
            (first.to_string().as_str(), second.to_string().as_str()),
            ("70.00000009", "91.00000001")
        );
        let mut record = MembershipRecord::parse(OLD).unwrap();
        record.update_incarnation("r1:6379", second);
        record.update_incarnation("r1:6379", first);
        record.update_incarnation("r9", first);
        assert_eq!(
            (record.incarnation_of("r1:6379"), record.incarnation_of("r9")),
            (Some(second), None)
        );
    }

    proptest! {
        #[test]
        fn records_round_trip(
            ids in prop::collection::vec((0_u64..1 << 53, any::<u32>()), 3), recovery_id in "[0-9a-f]{1,16}", joins: bool,
            ahead_ms in prop::option::of(any::<u32>()), numbers: [u32; 4], replid in "[0-9a-f]{0,8}", listed_before: bool,
            group in "[a-z]{0,3}", routed in prop::collection::vec("\\PC{1,5}", 0..3),
            pinned_nodes in prop::option::of(prop::collection::vec("[a-c %205:=/]{1,8}( nodes=)?", 1..=9)),
            pinned_ttl_ms in prop::option::of(1_u64..), version: u64, is_uncommitted: bool,
            prefixes in prop::collection::btree_map("[a %20C5,@:=\n]{0,6}( nodes=| prefixes=)?", any::<u64>(), 0..4),
        ) {
            let incarnations: Vec<IncarnationId> = ids.iter().map(|(micros, random)| IncarnationId { micros: *micros + 1, random: *random }).collect();
            let [since_ms, seen_ms, max_ttl_ms, listed_ms] = numbers.map(u64::from);
            let recovery =
                RecordedRecovery { recovery_id: recovery_id.into(), reason: RecoveryReason::Clock, since_ms, seen_ms, ahead_ms: ahead_ms.map(u64::from) };
            let nodes: Vec<Arc<str>> = ["r1:6379", "/run/my redis.sock", "c pinned_ttl_ms=1:1 uncommitted=1 prefixes=c@1"].map(Arc::from).into();
            let pins = OperatorOverrides {
                nodes: pinned_nodes.map(|names| VersionedSetting::after(None, version, names.into_iter().map(Arc::from).collect())),
                max_ttl_ms: pinned_ttl_ms.map(|ms| VersionedSetting::after(None, version, ms)),
            };
            let previous_nodes = if listed_before { nodes[..2].to_vec() } else { Vec::new() };
            let record = MembershipRecord {
                run_id: "r".into(), recovery: joins.then_some(recovery), max_ttl_ms, counter: FencingCounterKind::Quorum, listed_ms,
                id: incarnations[0], incarnations, replid: replid.into(), previous_nodes, group: group.as_str().into(), nodes,
                routes: RoutingTable::initial(routed.iter().map(|prefix| (prefix.as_str().into(), "eu".into()))).into(),
                pins, is_uncommitted, prefixes: KeyPrefixes(prefixes.into_iter().map(|(prefix, used)| (prefix.into(), used)).collect()),
            };
            prop_assert_eq!(MembershipRecord::parse(&record.to_string()), Some(record));
        }

        #[test]
        fn the_parser_never_panics(text in "(redlockd/1)?( (run_id|joining|seats|id|before|nodes)=[a-z0-9., %]{0,9}){0,8}") {
            let _ = MembershipRecord::parse(&text);
        }

        #[test]
        fn no_optional_value_makes_a_record_unreadable(
            fields in "( (pinned_ttl_ms|pinned_nodes|uncommitted|prefixes)=[0-9]?:?[a0125C%,:@]{0,9}){0,5}",
        ) {
            let record = MembershipRecord::parse(&OLD.replace(" nodes=", &(fields + " nodes="))).unwrap();
            prop_assert_eq!(MembershipRecord::parse(&record.to_string()), Some(record));
        }
    }
}
