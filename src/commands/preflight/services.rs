//! Preflight checks for hosted and compatible services, which report less than Redis does.

use redlockd_engine::membership::preflight::{FindingSeverity, PreflightFinding, REPLICATION_ID};
use redlockd_engine::membership::{AnonymousServerConflict, MembershipView};
use redlockd_engine::nodes::membership_record::ANONYMOUS;
use redlockd_engine::quorum::NodeIndex;
use redlockd_redis::node::address::ServerAddress;

use super::inspection::ObservedServerState;

/// Returns the findings that keep the server of `node` from granting locks.
pub(super) fn blocking_findings(
    node: NodeIndex,
    address: &str,
    server: &ObservedServerState,
    members: &MembershipView,
) -> Vec<PreflightFinding> {
    let mut findings = Vec::new();

    // The proxy must still start, because only a running proxy can change the stored policy.
    if let Some(conflict) = members.anonymous_server_conflict(node) {
        findings.push(PreflightFinding {
            name: "anonymous",
            severity: FindingSeverity::Warning,
            node: address.into(),
            value: format!("the node cannot vote: {}", AnonymousServerConflict::CAUSE),
            advice: conflict.remedy().to_owned(),
        });
    }

    if server.overwrites_shared_locks {
        findings.push(PreflightFinding {
            name: "version",
            severity: FindingSeverity::Unsafe,
            node: address.into(),
            value: "SET NX overwrites a sorted set, so a shared lock excludes no writer".to_owned(),
            advice: "Use another version of the server".to_owned(),
        });
    }
    findings
}

/// Returns whether `server` is a hosted or compatible service, whose settings its user may be unable
/// to read or change.
pub(super) fn is_service(server: &ObservedServerState) -> bool {
    server.info.settings.append_only.is_none()
        || server.info.replication.replid.is_empty()
        || *server.info.run_id == *ANONYMOUS
}

/// Returns whether `finding` reports only that the node can lose locks, which `resume` accepts. If so,
/// rewrites it for the only node under that policy.
pub(super) fn accept_under_resume(finding: &mut PreflightFinding) -> bool {
    let advice = match finding.name {
        "eviction" => return finding.severity == FindingSeverity::Warning,
        REPLICATION_ID => {
            "A lock that a failover loses can be granted again, without an alert. \
             Fencing tokens follow the server's clock, so they still increase"
        }
        "settings" => {
            "An evicted lock can be granted again. Turn eviction off in the service's \
             settings, if it has any"
        }
        _ => return false,
    };

    finding.severity = FindingSeverity::Warning;
    finding.advice = advice.to_owned();
    true
}

/// Returns a warning if the URL of `address` turns certificate verification off.
pub(super) fn unverified_tls_finding(address: &ServerAddress) -> Option<PreflightFinding> {
    if !address.options.skips_verification {
        return None;
    }

    Some(PreflightFinding {
        name: "unverified-tls",
        severity: FindingSeverity::Warning,
        node: address.label().into(),
        value: "the server's certificate is not verified, so anyone on the network path can read \
                the password and change locks"
            .to_owned(),
        advice: "If the provider publishes its CA, set nodes.tls_ca_file and remove the URL's TLS \
                 option"
            .to_owned(),
    })
}
