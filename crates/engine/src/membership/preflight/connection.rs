//! Rules about the connection to a server: why it has failed, and whether it is verified.

use super::check::Check;
use super::facts::{FailedStep, FailureCause, GroupFacts, ServerFacts};
use super::finding::{Finding, Rating};
use super::refusals::GRANT_PERMISSION;
use super::topology;

/// Reports a server that could not be queried, under the check that fits the cause.
pub(super) fn failure(server: &ServerFacts, group: &GroupFacts) -> Option<Finding> {
    let failure = server.server.as_ref().err()?;
    let node = group.node_at(&server.address);

    let (check, rating, advice) = node
        .and_then(|node| topology::slot_problem(node, group).or_else(|| failed_discovery(node)))
        .or_else(|| unreachable(&server.address, group))?;
    Some(Finding::new(check, rating, &server.address, &*failure.message, advice))
}

/// Explains a failure of the Sentinels, or of the connection to an announced primary.
fn failed_discovery(node: &ServerFacts) -> Option<(Check, Rating, String)> {
    let failure = node.server.as_ref().err()?;

    let (check, advice) = match failure.step {
        FailedStep::AnnouncedPrimary if failure.cause != FailureCause::LoginRefused => (
            Check::Unreachable,
            "The cluster or the Sentinels announced this address: make it reachable from the \
             proxy, or correct their announce settings. With TLS, they announce the TLS port only \
             with tls-cluster yes or tls-replication yes"
                .to_owned(),
        ),
        FailedStep::SentinelMajority { url_advice } => (
            Check::SentinelMajority,
            format!(
                "Start the Sentinels, or correct their addresses, their login, the service name or \
                 the URL's choice of TLS. {url_advice}"
            ),
        ),
        FailedStep::AnnouncedPrimary | FailedStep::Other => return None,
    };
    Some((check, Rating::Unreachable, advice))
}

/// Explains the failure at `address`. If a node and the counter server both fail there, both get
/// the advice for the counter server.
fn unreachable(address: &str, group: &GroupFacts) -> Option<(Check, Rating, String)> {
    let server = group.servers.iter().rfind(|it| *it.address == *address && it.server.is_err())?;

    let advice = match server.server.as_ref().err()?.cause {
        FailureCause::NoPermission => GRANT_PERMISSION,
        FailureCause::LoginRefused => {
            "Correct the Redis user name or password in the proxy's configuration"
        }
        FailureCause::UnusableInfo => {
            "Use a server that answers INFO as Redis does: the proxy needs it to detect data loss"
        }
        FailureCause::Explained => "Until then, the proxy does not use this server",
        _ if server.uses_tls => {
            "Start the server, or correct its URL in the proxy's configuration. A port without TLS \
             needs redis://, and a Redis Cluster has no database numbers"
        }
        _ => {
            "Start the server, or correct its URL or password in the proxy's configuration. A TLS \
             port needs rediss://, and a Redis Cluster has no database numbers"
        }
    };
    Some((Check::Unreachable, Rating::Unreachable, advice.to_owned()))
}

pub(super) fn unverified_tls(server: &ServerFacts) -> Option<Finding> {
    server.skips_verification.then(|| {
        Finding::new(
            Check::UnverifiedTls,
            Rating::AcceptedWarning,
            &server.address,
            "the server's certificate is not verified, so anyone on the network path can read the \
             password and change locks",
            "If the provider publishes its CA, set nodes.tls_ca_file and remove the URL's TLS \
             option",
        )
    })
}
