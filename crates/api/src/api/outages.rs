//! Reports the node groups' outages, for `ListNodes` and `Overview`.

use redlockd_cluster::coordinator::{Outage, OutageCause, ReadinessCheck};
use redlockd_cluster::groups::{NodeGroup, NodeGroupRouter};

use crate::proto::{self, proto_duration};

/// Returns the outages of `group`.
pub(super) fn of_group(router: &NodeGroupRouter, group: &NodeGroup) -> Vec<proto::Outage> {
    let outages = router.outages(group, ReadinessCheck::GRANTS_LOCKS);
    outages.into_iter().map(|outage| to_proto(&group.name, outage)).collect()
}

/// Returns the descriptions of all `outages`.
pub(super) fn reasons(outages: &[proto::Outage]) -> Vec<String> {
    outages.iter().flat_map(|outage| outage.reasons.clone()).collect()
}

/// Returns an overview that has only the outages and their reasons.
pub(super) fn overview(router: &NodeGroupRouter) -> proto::OverviewResponse {
    let by_group = Vec::from_iter(router.iter().map(|group| of_group(router, group)));
    let mut overview = proto::OverviewResponse { outages: by_group.concat(), ..<_>::default() };

    if by_group.iter().all(|outages| !outages.is_empty()) {
        overview.not_ready = reasons(&overview.outages);
        return overview;
    }

    for outages in by_group.iter().filter(|outages| !outages.is_empty()) {
        let reasons = reasons(outages).join("; ");
        overview.groups_not_ready.push(format!("{}: {reasons}", outages[0].group));
    }
    overview
}

fn to_proto(group: &str, outage: Outage) -> proto::Outage {
    let cause = match outage.cause {
        OutageCause::ShuttingDown => proto::OutageCause::ShuttingDown,
        OutageCause::NoQuorum => proto::OutageCause::NoQuorum,
        OutageCause::OutOfMemory => proto::OutageCause::OutOfMemory,
        OutageCause::NotBootstrapped => proto::OutageCause::NotBootstrapped,
        OutageCause::DataLoss => proto::OutageCause::DataLoss,
        OutageCause::Evictions => proto::OutageCause::Evictions,
        OutageCause::ClockStep => proto::OutageCause::ClockStep,
        OutageCause::CounterUnreachable => proto::OutageCause::CounterUnreachable,
        OutageCause::CounterRejectsWrites => proto::OutageCause::CounterRejectsWrites,
        OutageCause::CounterConflict => proto::OutageCause::CounterConflict,
        OutageCause::PolicyConflict => proto::OutageCause::PolicyConflict,
        OutageCause::UnroutedPrefix => proto::OutageCause::UnroutedPrefix,
    };

    proto::Outage {
        group: group.to_owned(),
        cause: cause.into(),
        reasons: outage.reasons,
        // These counts are at most `MAX_NODES`, so the casts cannot truncate.
        voting: outage.voting as u32,
        quorum: outage.quorum.size() as u32,
        nodes: outage.quorum.listed() as u32,
        affected_nodes: outage.affected_nodes as u32,
        quorum_in: outage.quorum_in.map(proto_duration),
        can_renew: outage.can_renew,
    }
}
