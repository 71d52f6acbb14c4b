//! Compares this proxy's configuration with the cluster settings stored on the Redis nodes: the
//! node list and `max_ttl`.

use humantime::format_duration;
use redlockd_engine::membership::StoredSettings;
use redlockd_engine::routing_table::DEFAULT_GROUP;

/// Lists the differences between this proxy's configuration and the settings stored in Redis.
///
/// `settings` comes from the nodes of `group`. Each difference is a description and a remedy.
///
/// If an operator set the stored value with a command, the remedy is always to update the
/// configuration.
pub(crate) fn differences(settings: &StoredSettings, group: &str) -> Vec<(String, String)> {
    let describe = |what: &str,
                    is_pinned: bool,
                    [target, configured]: [String; 2],
                    key: &str,
                    command: &str| {
        let difference = |verb: &str| {
            format!("the {verb} {what} is {target}, but the configuration has {configured}")
        };
        match is_pinned {
            true => (difference("set"), format!("Update {key} once the new value is in effect")),
            false => (
                difference("stored"),
                format!("Correct {key}, or run `redlockd {command} {configured}`"),
            ),
        }
    };
    let nodes = settings.nodes_differ().then(|| {
        let command = if ["", DEFAULT_GROUP].contains(&group) {
            "nodes set".to_owned()
        } else {
            format!("nodes set --group {group}")
        };
        let lists = [settings.target_nodes().join(","), settings.configured_nodes.join(",")];
        describe("node list", settings.pinned_nodes.is_some(), lists, "nodes.urls", &command)
    });
    let max_ttl = settings.max_ttl_differs().then(|| {
        let values =
            [settings.pinned_max_ttl.unwrap_or(settings.max_ttl), settings.configured_max_ttl]
                .map(|duration| format_duration(duration).to_string().replace(' ', ""));
        describe(
            "max_ttl",
            settings.pinned_max_ttl.is_some(),
            values,
            "limits.max_ttl",
            "limits set --max-ttl",
        )
    });
    nodes.into_iter().chain(max_ttl).collect()
}
