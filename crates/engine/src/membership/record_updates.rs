//! Derives a node's vote status from its membership record, and computes the updates that the
//! record needs.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::stored_list::NodeList;
use super::vote_status::VoteStatus;
use super::{
    MembershipRecordChange, MembershipRecordState, MembershipView, SUPERSEDED_REJOIN_DELAY,
};
use crate::cluster_clocks::{ALL_NODES_TIMEOUT, ClockStep};
use crate::membership_record::{
    EVICTED, IncarnationId, MembershipRecord, RecordedRecovery, RecoveryReason, STANDBY,
};
use crate::node_incarnation::NodeSet;
use crate::quorum::NodeIndex;
use crate::reconfiguration::{self, NodeListMatch};

/// The interval between a proxy's heartbeats while it runs a node's recovery, in milliseconds.
///
/// The proxy writes them to the node's membership record.
const HEARTBEAT_INTERVAL_MS: u64 = 1_000;

/// The heartbeat age at which a proxy takes over a recovery that it can advance, in milliseconds.
/// Each proxy picks a value from this range.
const TAKEOVER_DELAY_MS: Range<u64> = 2_000..5_000;

/// The heartbeat age at which a proxy takes over a recovery that it cannot advance yet, in
/// milliseconds. It is longer, so that a proxy with access to the source nodes is first.
const STALLED_TAKEOVER_DELAY_MS: u64 = 6_000;

/// The minimum time between two recoveries of a node that keeps evicting keys, in milliseconds.
const EVICTION_RETRY_INTERVAL_MS: u64 = 1_000;

impl MembershipView {
    /// Compares this proxy's node list with the one in the node's membership record.
    pub(super) fn match_node_list(
        &self,
        node: NodeIndex,
        record: &MembershipRecord,
    ) -> NodeListMatch {
        self.match_list(&self.lists.current.names, node, record)
    }

    pub(super) fn match_list(
        &self,
        names: &[Arc<str>],
        node: NodeIndex,
        record: &MembershipRecord,
    ) -> NodeListMatch {
        let known = &self.nodes[node];
        let age_ms = known.node_ms.saturating_sub(record.listed_ms);
        reconfiguration::match_node_list(
            names,
            record,
            age_ms,
            self.longest_ms(),
            known.had_our_list,
        )
    }

    /// Returns the node's vote status according to its membership record, ignoring clock jumps.
    pub(super) fn status_by_record(&self, node: NodeIndex) -> VoteStatus {
        match self.status_in(&self.lists.current, node) {
            VoteStatus::Unread => VoteStatus::Unread,
            _ if !self.has_enough_addresses() => {
                VoteStatus::Foreign(self.missing_addresses_message().into())
            }
            VoteStatus::Votes if !self.is_list_committed() => VoteStatus::Listing,
            status => status,
        }
    }

    fn missing_addresses_message(&self) -> String {
        let stored = &self.lists.current.names;
        format!(
            "unfit: the node list in effect is {}, and the list in this proxy's file differs \
             in {}. The proxy needs the addresses of a majority of the list in effect; correct \
             nodes.urls or nodes.names",
            stored.join(", "),
            reconfiguration::difference(&self.cluster.nodes, stored).join(", "),
        )
    }

    /// Returns the vote status that the node would have if `list` were the node list in effect.
    pub(super) fn status_in(&self, list: &NodeList, node: NodeIndex) -> VoteStatus {
        if self.has_policy_conflict() {
            return VoteStatus::Foreign(self.policy_conflict_message().into());
        }
        if let Some(conflict) = self.anonymous_server_conflict(node) {
            return VoteStatus::Foreign(format!("unfit: {conflict}").into());
        }
        if !list.quorum.includes(node) && self.is_unclaimed(node, &list.names) {
            return VoteStatus::Foreign(
                format!(
                    "{STANDBY}: the node is not in the node list in effect ({}), and votes only \
                     after `redlockd nodes set` has added it",
                    list.names.join(", ")
                )
                .into(),
            );
        }
        // One node of another cluster must not decide before the other configured nodes are read.
        if 2 * list.quorum.members().count() <= self.nodes.len()
            && !self.has_read_all(self.last_reply())
        {
            return VoteStatus::Unread;
        }
        let known = &self.nodes[node];
        let quarantined = |because| VoteStatus::Quarantined { because, left: None };
        let record = match &known.record_state {
            MembershipRecordState::Unread => return VoteStatus::Unread,
            MembershipRecordState::Absent => return quarantined(RecoveryReason::Missing),
            MembershipRecordState::Unreadable => {
                return VoteStatus::Foreign(
                    "unfit: the key redlockd:member was written by another version of redlockd, or by \
                     a proxy with ?slots= in its URL; use its version and URL. If no such proxy \
                     runs, delete the key so that the node rejoins"
                        .into(),
                );
            }
            MembershipRecordState::Record(record) if *record.run_id == *STANDBY => {
                return quarantined(RecoveryReason::Missing);
            }
            MembershipRecordState::Record(record) => record,
        };
        if !self.is_of_our_group(record) {
            return VoteStatus::Foreign(self.wrong_group_message(record).into());
        }
        if record.counter != self.cluster.counter {
            return VoteStatus::Foreign(
                format!(
                    "unfit: the node is set up for the `{}` kind of fencing token counter, but \
                     this proxy is configured for the `{}` kind. To switch, stop every proxy, \
                     delete the key redlockd:member on every node and redlockd:fence:counter on \
                     the designated server, and start the proxies with the new counter",
                    record.counter.as_str(),
                    self.cluster.counter.as_str()
                )
                .into(),
            );
        }
        match self.match_list(&list.names, node, record) {
            NodeListMatch::Not(why) => return VoteStatus::Foreign(why.into()),
            NodeListMatch::Follows => return VoteStatus::Listing,
            _ if !list.quorum.includes(node) => return VoteStatus::Listing,
            NodeListMatch::Same | NodeListMatch::Before => {}
        }
        match &record.joining {
            _ if known.replication.awaits_probe => VoteStatus::Unread,
            _ if self.may_have_lost_data(node, record) => quarantined(RecoveryReason::Restarted),
            // A proxy of format 1 has dropped the incarnation ID. The next update restores it.
            None if record.id == IncarnationId::NONE && known.last_full_record.is_some() => {
                VoteStatus::Unread
            }
            _ if record.id < self.latest[node] && !mutant!("earlier-members-vote") => {
                VoteStatus::OutNamed
            }
            Some(joining) => quarantined(joining.because),
            None if !self.lists_own_prefix(node) => VoteStatus::Unread,
            None => VoteStatus::Votes,
        }
    }

    /// Returns whether the node's membership record might need an update.
    ///
    /// This cheap check runs after every batch of replies and is almost always false.
    pub fn is_unsettled(&self, node: NodeIndex) -> bool {
        !self.nodes[node].settled || self.clocks.is_untrusted(node)
    }

    /// Returns the update that the node's membership record needs now, if any. `random` is called
    /// if the update needs a new random ID.
    pub fn due_change(
        &self,
        node: NodeIndex,
        now: Duration,
        random: impl FnOnce() -> u128,
    ) -> Option<MembershipRecordChange> {
        let known = &self.nodes[node];
        if !self.is_unsettled(node) || self.anonymous_server_conflict(node).is_some() {
            return None;
        }
        if self.clocks.has_unconfirmed_step(node)
            || known.replication.awaits_probe
            || !self.may_write(now)
        {
            return None;
        }
        let new = self.record_text(node, &self.desired_record(node, now, random)?);
        self.needs_write(node, &new).then(|| MembershipRecordChange {
            expected: known.text.clone(),
            new,
            lift: None,
        })
    }

    /// Notes that this proxy has sent an update of the node's membership record.
    pub fn on_change(&mut self, node: NodeIndex, change: &MembershipRecordChange) {
        let joining = |text: &str| {
            MembershipRecord::parse(text)?.joining.map(|joining| (joining.mark, joining.seen_ms))
        };
        // An update that only adds incarnation IDs does not make this proxy the owner of a
        // recovery.
        let (old, new) = (joining(&change.expected), joining(&change.new));
        let known = &mut self.nodes[node];
        if new != old {
            known.last_written = Some(change.new.clone());
            // A heartbeat keeps the recovery ID, and is no rejoin.
            let is_new_recovery = new.map(|(mark, _)| mark) != old.map(|(mark, _)| mark);
            known.rejoin_count += u32::from(is_new_recovery && known.superseded_since.is_some());
        }
    }

    /// Returns whether this proxy may write membership records to the nodes.
    ///
    /// A proxy must not write if its configuration conflicts with the stored node list. To find
    /// out, it first reads the records of all reachable nodes.
    pub(super) fn may_write(&self, now: Duration) -> bool {
        let records = self.members().filter_map(|node| Some((node, self.record(node)?)));
        let lists = records.filter(|(node, record)| !self.must_join(*node, record)).map(
            |(node, record)| {
                !matches!(
                    self.match_node_list(node, record),
                    NodeListMatch::Not(_) | NodeListMatch::Before
                )
            },
        );
        let (fit, all) = lists.fold((0, 0), |(fit, all), fits| (fit + usize::from(fits), all + 1));
        self.has_read_all(now)
            && self.has_enough_addresses()
            && !self.has_policy_conflict()
            && (fit == all || self.list_quorum().reached(fit))
    }

    /// Returns whether every configured node's membership record has been read, or the wait for the
    /// missing ones has timed out.
    fn has_read_all(&self, now: Duration) -> bool {
        self.nodes.iter().all(|known| !matches!(known.record_state, MembershipRecordState::Unread))
            || self.began.is_some_and(|began| now.saturating_sub(began) >= ALL_NODES_TIMEOUT)
    }

    fn desired_record(
        &self,
        node: NodeIndex,
        now: Duration,
        random: impl FnOnce() -> u128,
    ) -> Option<MembershipRecord> {
        let known = &self.nodes[node];
        let record = match &known.record_state {
            _ if !self.list_quorum().includes(node) => return self.non_member_record(node),
            MembershipRecordState::Unread | MembershipRecordState::Unreadable => return None,
            MembershipRecordState::Record(record) if !self.must_join(node, record) => record,
            // A recovery stores the current list, so an added node waits until the change has
            // begun.
            _ if self.lists.is_proposal => return None,
            _ if self.is_blocked(node) => return self.due_blocked_record(node, random),
            _ => return Some(self.recovery_record(node, RecoveryReason::Missing, random)),
        };
        if !self.is_of_our_group(record)
            || record.counter != self.cluster.counter
            || matches!(
                self.match_node_list(node, record),
                NodeListMatch::Before | NodeListMatch::Not(_)
            )
        {
            return None;
        }
        if self.lists.is_proposal && !self.is_intact(node) {
            return None;
        }
        if self.is_blocked(node) {
            return self.due_blocked_record(node, random);
        }
        let is_recent = |joining: &RecordedRecovery| {
            known.node_ms.abs_diff(joining.seen_ms) < EVICTION_RETRY_INTERVAL_MS
        };
        if *record.run_id == *EVICTED && record.joining.as_ref().is_some_and(is_recent) {
            return None;
        }
        let should_rejoin = known
            .superseded_since
            .is_some_and(|since| now.saturating_sub(since) >= self.rejoin_delay(node));
        if self.may_have_lost_data(node, record)
            || should_rejoin
            || self.must_restart_recovery(node)
        {
            return Some(self.recovery_record(node, RecoveryReason::Restarted, random));
        }
        if let Some(step) = self.clocks.step(node) {
            return Some(self.clock_step_record(node, record, step, random));
        }
        let mut new = self.updated_record(node, record);
        if let Some(joining) = &mut new.joining {
            let unseen_ms = known.node_ms.saturating_sub(joining.seen_ms);
            let is_ours = known.owned_recovery.as_ref() == Some(&joining.mark);
            let can_progress = joining.ahead_ms.is_some() || self.has_other_voters(node);
            let is_abandoned = unseen_ms >= self.takeover_delay_ms(node, can_progress);
            // A proxy of format 1 starts a recovery without an incarnation ID, so start it again.
            if is_abandoned
                && joining.because != RecoveryReason::Clock
                && record.id == IncarnationId::NONE
            {
                return Some(self.recovery_record(node, joining.because, random));
            }
            joining.since_ms = self.due_quarantine_start_ms(node, record.id, joining);
            // A proxy that cannot make progress stops its heartbeat, so that another one takes
            // over.
            if is_abandoned || (is_ours && can_progress && unseen_ms >= HEARTBEAT_INTERVAL_MS) {
                joining.seen_ms = known.node_ms;
            }
        }
        Some(new)
    }

    /// Returns whether enough other nodes are reachable and voting to copy the locks to `node`.
    pub(super) fn has_other_voters(&self, node: NodeIndex) -> bool {
        let others = self.voters_in(self.list_quorum()).filter(|other| *other != node);
        self.are_enough_sources(others.fold(NodeSet::default(), NodeSet::with))
    }

    fn jitter_of(&self, node: NodeIndex) -> u64 {
        self.jitter_seed.rotate_left(7 * node as u32)
    }

    fn takeover_delay_ms(&self, node: NodeIndex, can_progress: bool) -> u64 {
        let Range { start, end } = TAKEOVER_DELAY_MS;
        match can_progress {
            true => start + self.jitter_of(node) % (end - start),
            false => STALLED_TAKEOVER_DELAY_MS,
        }
    }

    fn rejoin_delay(&self, node: NodeIndex) -> Duration {
        let (first, last) = SUPERSEDED_REJOIN_DELAY;
        let jitter = first.mul_f64((self.jitter_of(node) % 1_000) as f64 / 1_000.0);
        ((first + jitter) * 2_u32.saturating_pow(self.nodes[node].rejoin_count.min(8))).min(last)
    }

    /// Returns a copy of a node's membership record, updated with this proxy's latest knowledge of
    /// the cluster.
    ///
    /// This covers the node list, incarnation IDs, routing table, replication ID and maximum TTL.
    pub(super) fn updated_record(
        &self,
        node: NodeIndex,
        record: &MembershipRecord,
    ) -> MembershipRecord {
        let known = &self.nodes[node];
        let mut new = match &known.last_full_record {
            Some(full) if record.id == IncarnationId::NONE && record.joining.is_none() => {
                // The proxy that dropped the fields may also have changed the node list. The IDs
                // then have other positions, and the remembered previous list has retired.
                let is_same_list = reconfiguration::is_same(&full.nodes, &record.nodes);
                MembershipRecord {
                    id: full.id,
                    seats: record
                        .nodes
                        .iter()
                        .map(|name| full.incarnation_of(name).unwrap_or_default())
                        .collect(),
                    replid: full.replid.clone(),
                    before: if is_same_list { full.before.clone() } else { Vec::new() },
                    ..record.clone()
                }
            }
            _ => record.clone(),
        };
        if self.match_node_list(node, record) == NodeListMatch::Follows
            && self.may_replace_list(node, record)
        {
            // Add a second for the time that may have passed since the node's clock was read.
            (new.before, new.listed_ms) = (record.nodes.clone(), known.node_ms + 1_000);
            new.nodes.clone_from(&self.lists.current.names);
            new.seats = new
                .nodes
                .iter()
                .map(|name| record.incarnation_of(name).unwrap_or_default())
                .collect();
        }
        self.cluster
            .nodes
            .iter()
            .zip(&self.latest)
            .for_each(|(name, id)| new.update_incarnation(name, *id));
        if self.routes.is_later_than(&new.routes) {
            new.routes.clone_from(&self.routes);
        }
        if known.replication.includes(&record.replid) {
            new.replid = known.replication.current.replid.clone();
        }
        new.max_ttl_ms = self.due_max_ttl_ms(record);
        new
    }

    pub(super) fn recovery_record(
        &self,
        node: NodeIndex,
        because: RecoveryReason,
        random: impl FnOnce() -> u128,
    ) -> MembershipRecord {
        let known = &self.nodes[node];
        let id = IncarnationId::after(self.latest[node], known.node_ms * 1_000, random() as u32);
        let (since_ms, seen_ms) = (self.first_quarantine_start_ms(node, id), known.node_ms);
        let joining = Some(RecordedRecovery {
            mark: id.to_string().into(),
            because,
            since_ms,
            seen_ms,
            ahead_ms: None,
        });
        let latest_id = |name: &Arc<str>| match self.index_of(name) {
            Some(index) => {
                if index == node {
                    id
                } else {
                    self.latest[index]
                }
            }
            None => self
                .records()
                .filter_map(|(_, record)| record.incarnation_of(name))
                .max()
                .unwrap_or_default(),
        };
        let seats = self.lists.current.names.iter().map(latest_id).collect();
        MembershipRecord {
            run_id: known.run_id.clone(),
            joining,
            max_ttl_ms: self.stored_max_ttl_ms(),
            counter: self.cluster.counter,
            listed_ms: self.latest_list_change_ms(node),
            id,
            seats,
            replid: known.replication.current.replid.clone(),
            // A recovered node never votes for the previous list, which may have retired already.
            before: Vec::new(),
            group: self.cluster.group.name.clone(),
            routes: self.routes.clone(),
            nodes: self.lists.current.names.clone(),
        }
    }

    /// Returns the membership record that starts a node's recovery after its clock jumped forward.
    /// Such a jump makes the node's locks expire early.
    pub(super) fn clock_step_record(
        &self,
        node: NodeIndex,
        record: &MembershipRecord,
        step: ClockStep,
        random: impl FnOnce() -> u128,
    ) -> MembershipRecord {
        let (known, step_ms) = (&self.nodes[node], step.by_us.div_ceil(1_000));
        if let Some(RecordedRecovery {
            because: because @ (RecoveryReason::Missing | RecoveryReason::Restarted),
            since_ms,
            ..
        }) = &record.joining
        {
            // The node is already recovering. Restart the resync, and shift the start of its
            // quarantine by the step.
            let mut new = self.recovery_record(node, *because, random);
            if let Some(joining) =
                new.joining.as_mut().filter(|joining| !joining.awaits_old_server())
            {
                joining.since_ms = since_ms.saturating_add(step_ms).min(self.latest_start_ms(node));
            }
            return new;
        }
        let earlier_ms =
            record.joining.as_ref().and_then(|joining| joining.ahead_ms).unwrap_or_default();
        let ms = step_ms.saturating_add(earlier_ms);
        let quarantine_ms = self.longest_ms();
        let ahead_ms = if self.can_scan_locks() {
            ms.saturating_add(self.cluster.drift.drift_ms(ms)).min(quarantine_ms)
        } else {
            quarantine_ms
        };
        let (mark, now_ms) = (format!("{:032x}", random()).into(), known.node_ms);
        let joining = RecordedRecovery {
            mark,
            because: RecoveryReason::Clock,
            since_ms: now_ms,
            seen_ms: now_ms,
            ahead_ms: Some(ahead_ms),
        };
        MembershipRecord { joining: Some(joining), ..self.updated_record(node, record) }
    }
}
