//! Checks a [`LeaseHistory`] for three invariants, and counts how often each was exercised.
//!
//! - Finality: after a confirmed release or revocation, the lease never renews, is never adopted
//!   and never passes `Check`.
//! - No denial: no response reports a valid lease as lost, or its lock as free.
//! - Migration: after the last fault, migrations end without an operator.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use super::clients::LONGEST_TTL_MS;
use super::lease_history::{
    Claim, Exchange, InjectedFault, LeaseEnd, LeaseHistory, LeaseInfo, Observation, Operation,
};
use super::plan::{FaultAction, GROUPS, Target, majority};
use crate::oracle::Violation;
use crate::oracle::history::{LeaseId, RunTime};

mod tests;

/// The drift that proxies subtract from the longest TTL, plus a margin.
const DRIFT: Duration = Duration::from_millis(10);

/// Returns all violations that no injected fault excuses.
pub fn check(history: &LeaseHistory) -> Vec<Violation> {
    let checker = Checker::new(history);
    let revivals =
        history.observations.iter().filter_map(|observation| checker.revival(observation));
    let denials = history.observations.iter().filter_map(|observation| checker.denial(observation));

    let late = history
        .migration_waits
        .iter()
        .filter(|wait| wait.reached.is_none_or(|reached| reached > wait.due));
    let stuck = late.map(|wait| Violation {
        invariant: "migration",
        what: format!(
            "expected {} by {:?}, after the last fault; reached: {:?}",
            wait.what, wait.due, wait.reached
        ),
    });

    revivals.chain(denials).chain(stuck).collect()
}

/// Counts, by situation, the responses and ended leases for which a wrong result would have been a
/// violation. Also counts the migrations, and the wrong results that a fault excused.
pub fn coverage(history: &LeaseHistory) -> BTreeMap<String, usize> {
    let checker = Checker::new(history);
    let mut counts = BTreeMap::new();
    let mut count = |label: String| *counts.entry(label).or_default() += 1;
    let is_migrating = |lease: &LeaseInfo, at: RunTime| {
        lease.migrates && history.migrations.iter().any(|migration| migration.during.contains(&at))
    };

    // The last probe of each ended lease that no fault would have excused.
    let mut last_probes: BTreeMap<LeaseId, (&LeaseEnd, RunTime)> = BTreeMap::new();
    for observation in &history.observations {
        let lease = &history.leases[&observation.lease];
        let operation = observation.operation.label();

        if let Some(claim) = checker.binding_claim(observation) {
            count(format!("valid: {operation}"));
            count(format!("valid: type {}", lease.kind));
            let migrating = is_migrating(lease, observation.exchange.sent);
            let situations = [
                ("downgraded", claim.downgraded),
                ("adopted", claim.adopted),
                ("migrating", migrating),
            ];
            situations
                .iter()
                .filter(|(_, applies)| *applies)
                .for_each(|(label, _)| count(format!("valid: {label}")));
        } else if !observation.held && contradictable_claim(observation).is_some() {
            count("excused: denials".to_owned());
        }

        if let Some(end) = checker.binding_end(observation) {
            count(format!("ended: {operation}"));
            last_probes.insert(observation.lease, (end, observation.exchange.sent));
        } else if observation.held && checker.earlier_ends(observation).next().is_some() {
            count("excused: revivals".to_owned());
        }
    }

    for (end, probed) in last_probes.into_values() {
        let lease = &history.leases[&end.lease];
        let Exchange { proxy, answered, .. } = end.exchange;
        count(format!("ended: by {:?}", end.kind));
        count(format!("ended: type {}", lease.kind));

        let on_nodes = || {
            history
                .faults
                .iter()
                .filter(|fault| fault.targets.iter().any(|target| is_node_of(lease, *target)))
        };
        let restarted = on_nodes()
            .any(|fault| is_restart(fault) && (answered..probed).contains(&fault.during.end));
        let partial =
            on_nodes().any(|fault| disconnects(fault, proxy) && fault.during.contains(&answered));
        let soon = answered..probed.min(answered + Duration::from_millis(LONGEST_TTL_MS));
        let emptied = on_nodes()
            .any(|fault| fault.action == FaultAction::Emptied && soon.contains(&fault.during.end));

        let situations = [
            ("before a node restart", restarted),
            ("with a node cut off", partial),
            ("with a node cut off, before a data loss", partial && emptied),
            ("migrating", is_migrating(lease, answered)),
        ];
        situations
            .iter()
            .filter(|(_, applies)| *applies)
            .for_each(|(label, _)| count(format!("ended: {label}")));
    }

    for migration in &history.migrations {
        count("migrations: started".to_owned());
        match migration.completed {
            Some(true) => count(format!("migrations: to {}", migration.to)),
            Some(false) => count("migrations: aborted".to_owned()),
            None => {}
        }
    }
    counts
}

/// A history with the indexes that the checks need.
struct Checker<'a> {
    history: &'a LeaseHistory,
    ends: BTreeMap<LeaseId, Vec<&'a LeaseEnd>>,
    /// The faults that delete keys or make them expire early.
    data_losses: Vec<&'a InjectedFault>,
}

impl<'a> Checker<'a> {
    fn new(history: &'a LeaseHistory) -> Self {
        let mut ends: BTreeMap<LeaseId, Vec<_>> = BTreeMap::new();
        for end in &history.ends {
            ends.entry(end.lease).or_default().push(end);
        }
        let data_losses = history.faults.iter().filter(|fault| fault.action.loses_data()).collect();
        Self { history, ends, data_losses }
    }

    fn revival(&self, observation: &Observation) -> Option<Violation> {
        let end = observation.held.then(|| self.binding_end(observation))??;
        let what = format!(
            "{} succeeded after {:?} {:?}",
            self.describe(observation),
            end.kind,
            end.exchange
        );
        Some(Violation { invariant: "finality", what })
    }

    fn denial(&self, observation: &Observation) -> Option<Violation> {
        let claim = (!observation.held).then(|| self.binding_claim(observation))??;
        Some(Violation {
            invariant: "denial",
            what: format!("{} denied {claim:?}", self.describe(observation)),
        })
    }

    fn describe(&self, Observation { lease, operation, exchange, .. }: &Observation) -> String {
        let LeaseInfo { name, kind, .. } = &self.history.leases[lease];
        format!("{name}: lease {lease} ({kind}): {} {exchange:?}", operation.label())
    }

    /// Returns the lease's ends that were confirmed before the request was sent. Returns none for
    /// `Get` and `List`, which may show another holder.
    fn earlier_ends(&self, observation: &Observation) -> impl Iterator<Item = &'a LeaseEnd> {
        let names_the_lease = !matches!(observation.operation, Operation::Get | Operation::List);
        let ends = self.ends.get(&observation.lease).into_iter().flatten().copied();
        ends.filter(move |end| names_the_lease && end.exchange.answered < observation.exchange.sent)
    }

    /// Returns an end of the lease that forbids a successful response.
    fn binding_end(&self, observation: &Observation) -> Option<&'a LeaseEnd> {
        let answered = observation.exchange.answered;
        self.earlier_ends(observation)
            .find(|end| !self.majority_lost_data(end.lease, end.exchange.sent..answered))
    }

    /// Returns the holder's claim if it forbids a negative response.
    fn binding_claim(&self, observation: &Observation) -> Option<Claim> {
        let lifetime =
            self.history.leases[&observation.lease].requested..observation.exchange.answered;
        contradictable_claim(observation)
            .filter(|_| !self.majority_lost_data(observation.lease, lifetime))
    }

    /// Returns whether a majority of one of the lease's groups lost data within `window`.
    fn majority_lost_data(&self, lease: LeaseId, window: Range<RunTime>) -> bool {
        let faults =
            self.data_losses.iter().copied().filter(|fault| overlaps(&fault.during, &window));
        covers_majority(&self.history.leases[&lease], faults)
    }
}

/// Returns the holder's claim unless the timing alone justifies a negative response.
fn contradictable_claim(observation: &Observation) -> Option<Claim> {
    let Exchange { sent, answered, .. } = observation.exchange;
    let margin = match observation.operation {
        // `Get` subtracts its own duration from the remaining time.
        Operation::Get => answered - sent + DRIFT,
        _ => DRIFT,
    };
    observation.claim.filter(|claim| answered + margin < claim.valid_until)
}

/// Returns whether `faults` together affect a majority of a group that may store the lease.
fn covers_majority<'a>(lease: &LeaseInfo, faults: impl Iterator<Item = &'a InjectedFault>) -> bool {
    let targets: BTreeSet<Target> =
        faults.flat_map(|fault| fault.targets.iter().copied()).collect();
    let affected = |group: &Range<usize>| {
        group.clone().filter(|node| targets.contains(&Target::Node(*node))).count()
    };
    groups_of(lease).iter().any(|group| affected(group) >= majority(group))
}

fn groups_of(lease: &LeaseInfo) -> &'static [Range<usize>] {
    if lease.migrates { &GROUPS } else { &GROUPS[..1] }
}

fn is_node_of(lease: &LeaseInfo, target: Target) -> bool {
    matches!(target, Target::Node(node) if groups_of(lease).iter().any(|group| group.contains(&node)))
}

/// Returns whether a fault keeps `proxy` from reaching the fault's targets.
fn disconnects(fault: &InjectedFault, proxy: usize) -> bool {
    let steps_clock = matches!(fault.action, FaultAction::ClockForward | FaultAction::ClockBack);
    !steps_clock && fault.only_proxy.is_none_or(|only| only == proxy)
}

fn is_restart(fault: &InjectedFault) -> bool {
    matches!(fault.action, FaultAction::Killed | FaultAction::Emptied)
}

fn overlaps(a: &Range<RunTime>, b: &Range<RunTime>) -> bool {
    a.start <= b.end && b.start <= a.end
}
