//! Describes the cluster settings stored on a node group's Redis nodes: the node list and
//! `max_ttl`.

use redlock_proto::{ListNodesResponse, PendingChange, StoredSettings};

use super::duration::{format_proto_duration, from_proto};

/// Describes the stored node list, and any change to it that is in progress.
pub fn node_list(settings: &StoredSettings) -> String {
    let stored = format!("node list in effect: {}", settings.nodes.join(","));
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
    let stored = format!("max_ttl in effect: {}", format_proto_duration(settings.max_ttl));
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
    let mut text = change.waiting_for.clone();
    if change.left.is_some() {
        text += &format!(" ({} left)", format_proto_duration(change.left));
    }
    if change.steps_left > 0 {
        let noun = if change.steps_left == 1 { "step" } else { "steps" };
        text += &format!("; {} {noun} to go", change.steps_left);
    }
    if let Some(ends_in) = from_proto(change.ends_in) {
        let end = crate::time_after(ends_in);
        text += &format!(", done at about {end}");
    }
    text
}

/// Returns one line for each stored setting, and one for each difference from the configuration.
pub fn lines(settings: &StoredSettings) -> Vec<String> {
    let policy = format!("on_data_loss in effect: {}", settings.on_data_loss);
    let mut lines = vec![node_list(settings), max_ttl(settings), policy];

    // A cluster that has not been bootstrapped has no ID.
    if !settings.cluster_id.is_empty() {
        lines.push(format!("cluster ID: {}", settings.cluster_id));
    }

    for difference in &settings.differences {
        lines.push(format!("warning: {difference}"));
    }
    lines
}

/// Returns a warning if the proxy has rejected its changed configuration.
pub fn rejected_config(nodes: &ListNodesResponse) -> Option<String> {
    let why = &nodes.rejected_config;
    if why.is_empty() {
        return None;
    }
    Some(format!("warning: this proxy has rejected its changed file: {why}"))
}
