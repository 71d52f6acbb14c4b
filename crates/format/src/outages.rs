//! Selects the outage that both the headline and the next step are about.

use redlock_proto::{Outage, OutageCause, OverviewResponse};
use redlock_types::shared_reasons::list_once;

/// The outages of an overview, with the most urgent one.
pub(crate) struct Outages<'a> {
    pub all: &'a [Outage],
    pub first: &'a Outage,
    /// Whether another node group still grants locks.
    pub is_partial: bool,
}

impl<'a> Outages<'a> {
    /// Returns `None` if there is no outage, or if the proxy sends no cause that this version knows.
    pub(crate) fn of(overview: &'a OverviewResponse) -> Option<Self> {
        let all = &overview.outages;
        let first = all.iter().min_by_key(|outage| urgency(outage.cause()))?;
        let is_partial = overview.not_ready.is_empty();
        (first.cause() != OutageCause::Unspecified).then_some(Self { all, first, is_partial })
    }

    /// Returns whether more than one node group has an outage.
    pub(crate) fn span_groups(&self) -> bool {
        self.all.iter().any(|outage| outage.group != self.first.group)
    }

    /// Names the groups with an outage that `filter` accepts, such as `the node groups eu, us`.
    pub(crate) fn name_groups(&self, filter: fn(&Outage) -> bool) -> Option<String> {
        let groups = Vec::from_iter(self.all.iter().filter(|it| filter(it)).map(|it| &*it.group));
        let first = groups.first()?;
        let noun = if groups.iter().all(|group| group == first) { "group" } else { "groups" };
        Some(format!("the node {noun} {}", list_once(groups)))
    }

    /// Returns the descriptions of the outages that no server's state explains.
    pub(crate) fn configuration_problems(&self) -> impl Iterator<Item = String> {
        let outages = self.all.iter().filter(|outage| match outage.cause() {
            OutageCause::CounterConflict => true,
            OutageCause::UnroutedPrefix => outage.voting >= outage.quorum,
            _ => false,
        });
        outages.flat_map(|outage| outage.reasons.clone())
    }
}

/// Ranks an outage. One that needs a repair precedes a quarantine, which ends by itself.
fn urgency(cause: OutageCause) -> u8 {
    match cause {
        OutageCause::Unspecified => 0,
        OutageCause::ShuttingDown => 1,
        // A proxy with this conflict lets no quorum recover.
        OutageCause::PolicyConflict => 2,
        OutageCause::NoQuorum | OutageCause::OutOfMemory | OutageCause::Evictions => 3,
        OutageCause::CounterUnreachable
        | OutageCause::CounterRejectsWrites
        | OutageCause::CounterConflict => 4,
        OutageCause::NotBootstrapped => 5,
        OutageCause::DataLoss | OutageCause::ClockStep => 6,
        // A proxy reads the routing table only once it has a quorum.
        OutageCause::UnroutedPrefix => 7,
    }
}
