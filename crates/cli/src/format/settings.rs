//! Describes the cluster settings stored on a node group's Redis nodes: the node list and
//! `max_ttl`.

use redlock_proto::{PendingChange, StoredSettings};

use super::duration::format_proto_duration;

/// Describes the stored node list, and any change to it that is in progress.
pub fn node_list(settings: &StoredSettings) -> String {
    let stored = format!("stored node list: {}", settings.nodes.join(","));
    let is_on_the_way = settings.pinned_nodes.len() != settings.nodes.len()
        || settings.pinned_nodes.iter().any(|name| !settings.nodes.contains(name));
    match &settings.list_change {
        Some(change) if is_on_the_way && !settings.pinned_nodes.is_empty() => {
            format!(
                "{stored}; changing to {}: {}",
                settings.pinned_nodes.join(","),
                progress(change)
            )
        }
        Some(change) => format!("{stored}; changing: {}", progress(change)),
        None => stored,
    }
}

/// Describes the stored `max_ttl`, and any change to it that is in progress.
pub fn max_ttl(settings: &StoredSettings) -> String {
    let stored = format!("stored max_ttl: {}", format_proto_duration(settings.max_ttl));
    match &settings.max_ttl_change {
        Some(change) => {
            format!(
                "{stored}; leases are limited to {}: {}",
                format_proto_duration(settings.grant_limit),
                progress(change)
            )
        }
        None => stored,
    }
}

fn progress(change: &PendingChange) -> String {
    match change.left {
        Some(left) => {
            format!("{} ({} left)", change.waiting_for, format_proto_duration(Some(left)))
        }
        None => change.waiting_for.clone(),
    }
}

/// Returns one line for each stored setting, and one for each difference from the configuration.
pub fn lines(settings: &StoredSettings) -> Vec<String> {
    let warnings = settings.differences.iter().map(|difference| format!("warning: {difference}"));
    [node_list(settings), max_ttl(settings)].into_iter().chain(warnings).collect()
}
