//! Parses a server's replies to `INFO` and `CONFIG GET`.

use std::sync::Arc;
use std::time::Duration;

use redlockd_engine::membership::preflight::FailureCause;
use redlockd_engine::membership::{
    EvictionSettings, ListedReplica, ReplicaState, ReplicationInfo, ServerState,
};
use redlockd_engine::nodes::membership_record::ANONYMOUS;

use super::resp::{RespReply, RespValue};
use crate::node::{ConnectionError, LinkError, ServerInfo, ServerSettings};

/// The Redis settings that the proxy reads with `CONFIG GET` when it connects to a server.
pub(in crate::node) const SETTINGS: [&str; 6] = [
    "maxmemory-policy",
    "appendonly",
    "appendfsync",
    "save",
    "stop-writes-on-bgsave-error",
    "repl-backlog-ttl",
];

/// Returns the value of a field in a reply to `INFO`.
pub(in crate::node) fn field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    // A busy connection searches for several absent fields every 20 ms. Unlike the other searches,
    // `contains` uses vector instructions.
    if !info.contains(name) {
        return None;
    }

    info.match_indices(name)
        .filter(|(at, _)| *at == 0 || info.as_bytes()[at - 1] == b'\n')
        .find_map(|(at, _)| info[at + name.len()..].lines().next()?.strip_prefix(':'))
}

/// Parses an `INFO` reply into the server's identity, role and settings. Fails if the server is not
/// a Redis server.
pub(in crate::node) fn parse_info(
    info: &str,
    settings: ServerSettings,
) -> Result<ServerInfo, ConnectionError> {
    let field = |name: &str| field(info, name);
    if field("redis_mode").or(field("server_mode")) == Some("sentinel") {
        return Err(ConnectionError::Closed(
            "the server is a Sentinel; list all Sentinels and the service in one URL, as in \
             redis+sentinel://s1:26379,s2:26379,s3:26379/mymaster"
                .into(),
        ));
    }

    let Some(version) = product_and_version(info) else {
        return Err(unusable_info(
            "the INFO reply has no `redis_version` field; check that this is a Redis server",
        ));
    };

    let uptime = field("uptime_in_seconds");
    let role = field("role");
    let run_id = match field("run_id") {
        Some(run_id) if !run_id.is_empty() && uptime.is_some() && role.is_some() => run_id,
        _ => ANONYMOUS,
    };

    Ok(ServerInfo {
        run_id: run_id.into(),
        version: version.into(),
        uptime: Duration::from_secs(uptime.and_then(|text| text.parse().ok()).unwrap_or_default()),
        role: role.unwrap_or("master").into(),
        cluster: field("cluster_enabled") == Some("1"),
        loading: field("loading") == Some("1"),
        replication: parse_replication(info),
        settings: ServerSettings {
            eviction: field("maxmemory_policy").map(Arc::from).or(settings.eviction),
            ..settings
        },
    })
}

/// Creates the error for an `INFO` reply from which the proxy cannot detect data loss.
pub(in crate::node) fn unusable_info(message: &str) -> ConnectionError {
    LinkError::new(FailureCause::UnusableInfo, message).into()
}

/// Returns a text such as `valkey 9.1.0`.
fn product_and_version(info: &str) -> Option<String> {
    // The other products also report the Redis version that they imitate.
    ["valkey", "kvrocks", "dragonfly", "redis"].into_iter().find_map(|product| {
        let version = field(info, &format!("{product}_version"))?;
        Some(format!("{product} {version}"))
    })
}

/// Extracts the replication ID and the replica state from an `INFO` reply.
pub(in crate::node) fn parse_replication(info: &str) -> ReplicationInfo {
    let field = |name: &str| field(info, name).unwrap_or_default();
    let second = field("master_replid2");
    let is_standalone =
        matches!(field("role"), "" | "master") && matches!(field("connected_slaves"), "" | "0");
    ReplicationInfo {
        replid: field("master_replid").into(),
        was_replica: !second.bytes().all(|b| b == b'0'),
        has_others: !is_standalone,
    }
}

/// Extracts the input of the safety checks from a full `INFO` reply, whose values `field` returns.
pub(in crate::node) fn parse_server_state<'a>(
    field: impl Fn(&str) -> Option<&'a str>,
) -> ServerState {
    let eviction = EvictionSettings {
        policy: field("maxmemory_policy").map(Arc::from),
        has_memory_limit: field("maxmemory") != Some("0"),
        reports_evictions: field("evicted_keys").is_some(),
    };
    ServerState { eviction, replicas: parse_replicas(field) }
}

fn parse_replicas<'a>(field: impl Fn(&str) -> Option<&'a str>) -> ReplicaState {
    let connected = field("connected_slaves").and_then(|count| count.parse().ok()).unwrap_or(0);
    let lines = (0..connected).map_while(|number| field(&format!("slave{number}")));

    // Redis 7.0 and later also set `master_replid2` when a primary restarts from a snapshot.
    let sign_of_replica = field("total_net_repl_input_bytes").or_else(|| field("master_replid2"));
    ReplicaState {
        connected,
        listed: lines.filter_map(parse_replica).collect(),
        offset: field("master_repl_offset").and_then(|offset| offset.parse().ok()),
        has_backlog: field("repl_backlog_active") == Some("1"),
        has_been_replica: sign_of_replica.is_some_and(|text| text.bytes().any(|b| b != b'0')),
    }
}

/// Parses a value such as `ip=10.0.0.2,port=6379,state=online,offset=42,lag=0`.
fn parse_replica(line: &str) -> Option<ListedReplica> {
    let value = |name| line.split(',').find_map(|pair| pair.strip_prefix(name));
    Some(ListedReplica {
        port: value("port=")?.parse().ok()?,
        is_online: value("state=")? == "online",
        offset: value("offset=")?.parse().ok()?,
        lag_seconds: value("lag=")?.parse().ok()?,
    })
}

/// Parses the `CONFIG GET` replies for `SETTINGS`.
///
/// The second result is `repl-backlog-ttl`. A refused or missing setting becomes `None`.
pub(in crate::node) fn settings(
    answers: impl Iterator<Item = RespReply>,
) -> (ServerSettings, Option<Duration>) {
    let mut values = answers.map(config_value);
    let mut next = || values.next().flatten();
    // In the order of `SETTINGS`.
    let settings = ServerSettings {
        eviction: next(),
        append_only: next(),
        fsync: next(),
        save: next(),
        stop_writes_on_bgsave_error: next(),
    };
    (settings, next().and_then(|seconds| seconds.parse().ok()).map(Duration::from_secs))
}

/// Returns the value in a reply to `CONFIG GET`, or `None` if the server refused or lacks the
/// setting.
pub(in crate::node) fn config_value(reply: RespReply) -> Option<Arc<str>> {
    match reply {
        Ok(RespValue::List(pair)) => match pair.as_slice() {
            [_, RespValue::Bytes(value)] => Some(String::from_utf8_lossy(value).into()),
            _ => None,
        },
        _ => None,
    }
}

/// Returns a string reply or the first entry of a list. Anything else counts as empty.
pub(in crate::node) fn first_text(reply: &RespValue) -> &str {
    match reply {
        RespValue::Bytes(text) => str::from_utf8(text).unwrap_or_default(),
        RespValue::List(entries) => entries.first().map_or("", first_text),
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replicas(info: &str) -> ReplicaState {
        parse_replicas(|name| field(info, name))
    }

    #[test]
    fn replicas_are_readable_only_with_the_fields_of_redis() {
        let line = "slave0:ip=10.0.0.2,port=6380,state=online,offset=42,lag=1,type=replica";
        let state = replicas(&format!("connected_slaves:1\r\n{line}\r\nmaster_repl_offset:50"));
        let replica = ListedReplica { port: 6380, is_online: true, offset: 42, lag_seconds: 1 };
        assert!(!state.is_unreadable());
        assert_eq!((state.listed, state.offset), (vec![replica], Some(50)));

        for rest in [line, "master_repl_offset:50", "slave0:a,6380,online\nmaster_repl_offset:50"] {
            assert!(replicas(&format!("connected_slaves:1\n{rest}")).is_unreadable(), "{rest}");
        }
    }

    #[test]
    fn a_restart_from_a_snapshot_is_no_promotion() {
        for (info, has_been_replica) in [
            ("master_replid2:a0\ntotal_net_repl_input_bytes:0", false),
            ("master_replid2:00\ntotal_net_repl_input_bytes:170", true),
            ("master_replid2:a0", true),
            ("master_replid2:00", false),
        ] {
            assert_eq!(replicas(info).has_been_replica, has_been_replica, "{info}");
        }
    }

    #[test]
    fn a_field_matches_only_a_whole_name_at_the_start_of_a_line() {
        let info =
            "role:master\r\nold_max:1\r\nmax_policy:max:2\r\nmax\r\nmax:3\r\nempty:\r\nlast:4";
        let found = ["role", "max", "empty", "last", "policy"].map(|name| field(info, name));
        assert_eq!(found, [Some("master"), Some("3"), Some(""), Some("4"), None]);
    }
}
