//! Checks the order and timing of session events (`docs/design/protocol/sessions.md`,
//! "Session events").
//!
//! `AT_RISK` is sent at most once between renewals and precedes `LOST`. `LOST` arrives before the
//! validity ends, and no event follows it. No validity exceeds the maximum hold time.

use std::collections::BTreeMap;

use super::Violation;
use super::history::{History, LeaseId, ObservedEvent, ObservedEventKind, RunTime};

/// The delay allowed between the timely arrival of an event and the client reading it.
const READ_TOLERANCE: RunTime = RunTime::from_millis(1);

/// The divisor of a validity that gives the longest proxy pause that does not excuse late events.
const SHORT_PAUSE_DIVISOR: u32 = 16;

/// A summary of the events seen so far for one lease on one stream.
struct LeaseEventState<'a> {
    /// Whether `AT_RISK` has arrived since the last grant or renewal.
    at_risk_received: bool,
    /// The time from which the client measures the current validity.
    counts_from: RunTime,
    /// Whether the client has stopped reading since the last grant or renewal.
    client_paused: bool,
    final_event: Option<&'a ObservedEvent>,
}

pub(super) fn check(history: &History) -> Vec<Violation> {
    let mut states: BTreeMap<(usize, LeaseId), LeaseEventState<'_>> = BTreeMap::new();
    let mut found = Vec::new();
    for event in &history.session_events {
        let fresh = LeaseEventState {
            at_risk_received: false,
            counts_from: event.counts_from,
            client_paused: false,
            final_event: None,
        };
        let state = states.entry((event.stream, event.lease)).or_insert(fresh);

        if let Some(what) = state.violation_for(event, history) {
            let lease = &history.leases[event.lease];
            let what = format!(
                "{}: {} at {:?} by {}: {what}",
                lease.name, lease.client, event.at, event.proxy
            );
            found.push(Violation { invariant: "words", what });
        }

        state.apply(event);
    }

    found
}

impl<'a> LeaseEventState<'a> {
    /// Returns a description of the rule that the next event violates, if any.
    fn violation_for(&self, event: &ObservedEvent, history: &History) -> Option<String> {
        if let Some(over) = self.final_event.filter(|_| event.kind != ObservedEventKind::Unheard) {
            return Some(format!("received {:?} after {:?}", event.kind, over.kind));
        }

        if let Some(hold_ends) = event.hold_ends.filter(|hold_ends| event.until > *hold_ends) {
            return Some(format!(
                "may rely on it until {:?}, and is to hold it until {hold_ends:?} at most",
                event.until
            ));
        }

        let excused = self.client_paused || self.was_stopped(event, history);
        match event.kind {
            ObservedEventKind::AtRisk if self.at_risk_received => {
                Some("received AT_RISK twice without a renewal in between".to_owned())
            }
            ObservedEventKind::Lost { not_held: false } if !self.at_risk_received && !excused => {
                Some("received LOST without an earlier AT_RISK".to_owned())
            }
            ObservedEventKind::Lost { not_held: false }
                if event.at > event.until + READ_TOLERANCE && !excused =>
            {
                Some(format!("received LOST after its validity had ended at {:?}", event.until))
            }
            ObservedEventKind::Nothing if !excused => Some(format!(
                "its validity ended at {:?}, and no loss was reported before then",
                event.until
            )),
            _ => None,
        }
    }

    /// Returns whether the proxy was paused for long enough to excuse a missing or late event. A
    /// paused proxy sends nothing and receives the client's keep-alives late.
    fn was_stopped(&self, event: &ObservedEvent, history: &History) -> bool {
        let overlap = |from: RunTime, until: RunTime| {
            until.min(event.at).saturating_sub(from.max(self.counts_from))
        };
        let of_its = history.faults.iter().filter(|fault| fault.to == event.proxy);
        let stopped: RunTime = of_its.map(|fault| overlap(fault.from, fault.until)).sum();
        stopped > event.until.saturating_sub(self.counts_from) / SHORT_PAUSE_DIVISOR
    }

    fn apply(&mut self, event: &'a ObservedEvent) {
        match event.kind {
            ObservedEventKind::Granted
            | ObservedEventKind::Adopted
            | ObservedEventKind::Renewed => {
                (self.at_risk_received, self.client_paused, self.counts_from) =
                    (false, false, event.counts_from);
            }
            ObservedEventKind::AtRisk => self.at_risk_received = true,
            ObservedEventKind::Unheard => self.client_paused = true,
            ObservedEventKind::Lost { .. }
            | ObservedEventKind::Released
            | ObservedEventKind::Nothing => self.final_event = Some(event),
        }
    }
}
