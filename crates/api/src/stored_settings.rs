//! Compares this proxy's configuration with the settings that are in effect, which the Redis nodes
//! store: the node list, `max_ttl` and the data loss policy.

use std::sync::Arc;

use redlock_types::text::format_exact_duration;
use redlockd_engine::keyspace::routing_table::DEFAULT_GROUP;
use redlockd_engine::membership::{MembershipView, StoredSettings};

/// Returns a description and a remedy for each setting of `group` whose value in effect differs
/// from this proxy's configuration.
pub fn differences(settings: &StoredSettings, group: &str) -> Vec<(String, String)> {
    let mut differences = Vec::new();
    if settings.nodes_differ() {
        differences.push(node_list_difference(settings, group));
    }
    if settings.max_ttl_differs() {
        differences.push(max_ttl_difference(settings));
    }
    differences
}

/// Returns a description and a remedy if the data loss policy in effect is not the configured one.
pub fn policy_difference(view: &MembershipView, group: &str) -> Option<(String, String)> {
    let configured = view.overridden_policy()?.as_str();
    let option = group_option(group);
    let remedy = if view.has_policy_conflict() {
        &format!(
            "This proxy grants no locks until you choose a policy. Run `redlockd nodes \
             on-data-loss {option}resume` if a rare second holder is acceptable"
        )
    } else if view.wants_resume() {
        "Wait until every running proxy asks for `resume`"
    } else {
        "Change its nodes.on_data_loss"
    };

    let stored = view.data_loss_policy().as_str();
    Some((
        format!("the on_data_loss in effect is {stored}, but this proxy asks for {configured}"),
        format!("{remedy}, or run `redlockd nodes on-data-loss {option}{configured}`"),
    ))
}

fn group_option(group: &str) -> String {
    if ["", DEFAULT_GROUP].contains(&group) { String::new() } else { format!("--group {group} ") }
}

fn describe(setting: &str, is_changing: bool, target: &str, configured: &str) -> String {
    let verb = if is_changing { "is changing to" } else { "is" };
    format!(
        "the {setting} in effect {verb} {target}, but this proxy is configured with {configured}"
    )
}

fn node_list_difference(settings: &StoredSettings, group: &str) -> (String, String) {
    let is_changing = settings.pinned_nodes.is_some() && settings.steps_left() > 0;
    let target = settings.target_nodes();
    let configured = settings.configured_nodes.join(",");
    let option = group_option(group);
    let command = format!("run `redlockd nodes set {option}{configured}`");

    let remedy = match names_after_replacement(target, &settings.configured_nodes) {
        _ if is_changing => "Update nodes.urls when the change is complete".to_owned(),
        Some(names) => format!(
            "If the new server replaces the missing one, set `names = {names:?}` next to \
             nodes.urls. Otherwise correct nodes.urls, or {command}"
        ),
        None if settings.pinned_nodes.is_some()
            && target.iter().all(|name| settings.configured_nodes.contains(name)) =>
        {
            format!(
                "To add the standby nodes, {command}. To drop them, wait for max_ttl after their \
                 removal, then delete them from nodes.urls and stop their servers"
            )
        }
        None => format!("Correct nodes.urls, or {command}"),
    };

    (describe("node list", is_changing, &target.join(","), &configured), remedy)
}

/// Returns the value of `nodes.names` that puts the one new node of `configured` in the place of
/// the one missing node of `listed`. `None` if the lists differ in another way.
fn names_after_replacement<'a>(
    listed: &'a [Arc<str>],
    configured: &'a [Arc<str>],
) -> Option<Vec<&'a str>> {
    let missing: Vec<_> = listed.iter().filter(|name| !configured.contains(name)).collect();
    let [missing] = missing[..] else { return None };
    if listed.len() != configured.len() {
        return None;
    }

    let names = configured.iter().map(|name| if listed.contains(name) { name } else { missing });
    Some(names.map(|name| &**name).collect())
}

fn max_ttl_difference(settings: &StoredSettings) -> (String, String) {
    let is_changing = settings.pinned_max_ttl.is_some() && settings.max_ttl_change.is_some();
    let target = format_exact_duration(settings.pinned_max_ttl.unwrap_or(settings.max_ttl));
    let configured = format_exact_duration(settings.configured_max_ttl);

    let remedy = if is_changing {
        "Update limits.max_ttl when the change is complete".to_owned()
    } else {
        format!("Update limits.max_ttl, or run `redlockd limits set --max-ttl {configured}`")
    };
    (describe("max_ttl", is_changing, &target, &configured), remedy)
}
