//! Connects to one Redis server, reads its settings and tests the commands that the proxy needs.

use std::pin::pin;
use std::time::{Duration, UNIX_EPOCH};

use redlockd_cluster::node::identity::ConnectedServer;
use redlockd_cluster::node::lua_scripts::{COUNTERS_KEY, LockEvent};
use redlockd_cluster::node::redis::RedisNode;
use redlockd_cluster::node::time_and_random::{Env, SystemEnv};
use redlockd_cluster::node::{
    BatchReplies, BatchRoundTripLimit, Connection, ConnectionError, DiscoveredPrimary, Key, Node,
    Op, PubSubChannel, ReleaseNotification, ServerInfo, channel_number,
};
use redlockd_engine::lease::{HoldMode, LockValue, Ttl};
use redlockd_engine::membership::{FencingCounterKind, listed_key_prefixes};
use redlockd_engine::node_identity::{IdentityReading, IdentityUpdate};
use redlockd_engine::preflight::{MembershipStatus, ServerProperties};
use redlockd_engine::reply::Reply;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::config::Config;

/// Timeout for connecting to one Redis server and testing its commands. The server's pub/sub test
/// has a separate timeout of the same length.
pub(super) const INSPECT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long to wait for a test notification when checking that Redis pub/sub works.
///
/// A node publishes the notification right after its reply.
const EVENT_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of inspecting one Redis server: its settings, and its state if a test call succeeded.
pub(super) type Inspection = (ServerProperties, Option<ObservedServerState>);

/// The state that a Redis server reported during a successful test call.
pub(super) struct ObservedServerState {
    pub info: ServerInfo,
    pub replies: BatchReplies,
    /// The server's `repl-backlog-ttl`, or `None` if it is not reported.
    pub backlog_ttl: Option<Duration>,
    /// The identity of a lock node, or `None` if it could not be read.
    pub identity: Option<IdentityReading>,
    /// Whether `maxmemory` is set, or is not reported.
    pub has_memory_limit: bool,
    pub reports_evictions: bool,
    /// Whether `min-replicas-to-write` is in effect.
    pub requires_replicas: bool,
}

/// Runs all checks on one server. `Err` is the reason why the server could not be queried.
///
/// For a node on a Redis Cluster or behind Sentinel, stores the location of its current primary in
/// `placement`.
pub(super) async fn inspect_server(
    node: &RedisNode,
    label: &str,
    config: &Config,
    votes: bool,
    placement: &mut Option<DiscoveredPrimary>,
) -> Result<Inspection, String> {
    let (connection, (mut server, observed)) = within_timeout(async {
        let connection = node.connect().await?;
        let inspection = inspect_connection(&*connection, label, config, votes).await;
        *placement = connection.placement().cloned();
        match placement.as_ref().and_then(|placement| placement.problem) {
            Some(problem) => Err(ConnectionError::Closed(problem.to_string().into())),
            None => Ok((connection, inspection?)),
        }
    })
    .await?;
    // Check pub/sub only if the commands passed, because one refusal often causes others.
    if votes && observed.is_some() && server.refused.is_empty() {
        // The timeout starts after the wait for other servers' checks.
        match one_subscriber_at_a_time(within_timeout(check_notifications(
            node,
            &*connection,
            config,
        )))
        .await
        {
            Ok(problem) => server.refused.extend(problem.map(str::to_owned)),
            Err(why) => server
                .refused
                .push(format!("cannot use Redis pub/sub to notify waiters and watchers: {why}")),
        }
    }
    Ok((server, observed))
}

/// Runs `check` for at most `INSPECT_TIMEOUT`, counted from the first poll.
async fn within_timeout<T>(
    check: impl Future<Output = Result<T, ConnectionError>>,
) -> Result<T, String> {
    match timeout(INSPECT_TIMEOUT, check).await {
        Ok(outcome) => outcome.map_err(|error| error.to_string()),
        Err(_) => Err(format!("no response within {} s", INSPECT_TIMEOUT.as_secs())),
    }
}

async fn inspect_connection(
    connection: &dyn Connection,
    label: &str,
    config: &Config,
    votes: bool,
) -> Result<Inspection, ConnectionError> {
    let probed = SystemEnv.now();
    let probe = connection.probe().await?;
    let probe_duration = SystemEnv.now() - probed;
    // Skip the remaining checks on a replica or a Redis Cluster node, which would redirect the
    // commands.
    let is_node = &*probe.role == "master" && !probe.cluster;
    let mut refused =
        if is_node { check_commands(connection, config, votes).await? } else { Vec::new() };
    let (sent, mut round_trip) = (SystemEnv.now(), Duration::ZERO);
    let (mut clock_offset_us, mut observed) = (0, None);
    if is_node && let Ok(replies) = call(connection, &[]).await {
        round_trip = SystemEnv.now() - sent;
        let wall_us =
            SystemEnv.wall_clock().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
        let between = i128::try_from(wall_us).unwrap_or_default()
            - i128::try_from(round_trip.as_micros() / 2).unwrap_or_default();
        clock_offset_us =
            i64::try_from(i128::from(replies.time.micros) - between).unwrap_or(i64::MAX);
        if refused.is_empty() {
            refused = check_other_prefixes(connection, config, &replies.record).await;
        }
        let server = ConnectedServer::new(connection, label, &probe.run_id);
        let identity = match votes {
            true => server.exchange(connection, &IdentityUpdate::default()).await.ok(),
            false => None,
        };
        observed = Some(ObservedServerState {
            info: probe.clone(),
            replies,
            backlog_ttl: connection.backlog_ttl(),
            identity: identity.map(|(reading, _)| reading),
            has_memory_limit: connection.info_field("maxmemory") != Some("0"),
            reports_evictions: connection.info_field("evicted_keys").is_some(),
            requires_replicas: connection.info_field("min_slaves_good_slaves").is_some(),
        });
    }
    let ServerInfo { run_id, version, role, cluster, settings, replication, .. } = probe;
    let server = ServerProperties {
        run_id,
        version,
        role,
        cluster,
        eviction: settings.eviction,
        append_only: settings.append_only,
        fsync: settings.fsync,
        has_replicas: votes && is_node && replication.has_others,
        clock_offset_us,
        // Use the faster of two samples, so that one pause of this host causes no finding.
        round_trip: round_trip.min(probe_duration),
        refused,
        marker: MembershipStatus::None,
    };
    Ok((server, observed))
}

/// Checks that this proxy's Redis user may read the keys of other proxies.
///
/// `record` is the node's membership record, which lists their key prefixes. Returns one error per
/// unreadable prefix.
async fn check_other_prefixes(
    connection: &dyn Connection,
    config: &Config,
    record: &str,
) -> Vec<String> {
    let mut refused = Vec::new();
    // Nodes that serve an empty prefix are never resynced.
    for prefix in listed_key_prefixes(record)
        .iter()
        .filter(|prefix| !prefix.is_empty() && ***prefix != *config.nodes.key_prefix)
    {
        if let Err(ConnectionError::Server(why)) =
            call(connection, &[Op::Inspect { key: format!("{prefix}redlockd:check").into() }]).await
        {
            refused.push(format!(
                "cannot restore the locks of other proxies under the key prefix {prefix:?}: {why}"
            ));
        }
    }
    refused
}

async fn call(connection: &dyn Connection, batch: &[Op]) -> Result<BatchReplies, ConnectionError> {
    connection.call(&batch.iter().collect::<Vec<_>>(), BatchRoundTripLimit::OneRoundTrip).await
}

/// A semaphore that limits the checks to one pub/sub connection at a time.
///
/// Each connection allocates almost 1 MB, and an idle proxy is slow to return freed memory to the
/// operating system.
static SUBSCRIBER_PERMIT: Semaphore = Semaphore::const_new(1);

/// Maximum time that one pub/sub check may delay the next one.
///
/// A check that takes longer is probably stuck waiting for an unresponsive server.
const SUBSCRIBER_PERMIT_TIMEOUT: Duration = Duration::from_millis(200);

/// Runs a pub/sub check after the earlier ones have finished or stalled.
async fn one_subscriber_at_a_time<T>(check: impl Future<Output = T>) -> T {
    let permit = SUBSCRIBER_PERMIT.acquire().await;
    let mut check = pin!(check);
    let early = timeout(SUBSCRIBER_PERMIT_TIMEOUT, &mut check).await;
    drop(permit);
    match early {
        Ok(outcome) => outcome,
        Err(_) => check.await,
    }
}

/// Checks that the node delivers pub/sub notifications to waiters and watchers. Returns a
/// description of the problem, or `None` if they work.
async fn check_notifications(
    node: &RedisNode,
    connection: &dyn Connection,
    config: &Config,
) -> Result<Option<&'static str>, ConnectionError> {
    let (prefix, nonce) = (&*config.nodes.key_prefix, SystemEnv.secret());
    let (name, value) = (format!("redlockd:check:{nonce:032x}"), LockValue::new(nonce, None, None));
    let mut listener = node.listen_on_current_server().await?;
    let watch = PubSubChannel::Watch(channel_number(prefix, &name));
    let channels = [PubSubChannel::Wake(0), PubSubChannel::Waiters, watch, PubSubChannel::Watchers];
    listener.subscribe(&channels).await?;
    let key: Key = format!("{prefix}{name}").into();
    let ttl = Ttl::from_millis(1_000, Ttl::LONGEST).unwrap_or(Ttl::LONGEST);
    let acquire = Op::Acquire { key: key.clone(), value: value.clone(), ttl, bucket: None };
    let wake = Some(ReleaseNotification { sender: "check".into() });
    let replies =
        call(connection, &[acquire, Op::Release { key: key.clone(), value, wake }]).await?.replies;
    if let [_, Reply::Released { heard: None }] = replies[..] {
        return Ok(Some(
            "the Redis server refused the PUBLISH command, so waiters at other proxies are not notified of releases",
        ));
    }
    let event = async {
        loop {
            // Skip events for other clients' locks.
            match listener.next().await {
                Ok(message)
                    if LockEvent::read(&message).is_some_and(|event| *event.key == *key) =>
                {
                    return Ok(None);
                }
                Ok(_) => {}
                Err(why) => return Err(why),
            }
        }
    };
    let nothing =
        "the Redis server refused the PUBSUB NUMSUB command, so watchers receive no events";
    let problem = timeout(EVENT_TIMEOUT, event).await.unwrap_or(Ok(Some(nothing)))?;
    listener.unsubscribe(&channels).await?;
    Ok(problem)
}

/// Tests whether a Redis server accepts the commands that the proxy needs, and returns an error for
/// each refusal.
///
/// The test runs lock operations on short-lived keys.
async fn check_commands(
    connection: &dyn Connection,
    config: &Config,
    votes: bool,
) -> Result<Vec<String>, ConnectionError> {
    let nonce = SystemEnv.secret();
    let value = LockValue::new(nonce, None, None);
    // One second is enough for these calls, and keys left by a lost connection expire quickly.
    let ttl = Ttl::from_millis(1_000, Ttl::LONGEST).unwrap_or(Ttl::LONGEST);
    let acquire =
        |key: &str| Op::Acquire { key: key.into(), value: value.clone(), ttl, bucket: None };
    let release = |key: &str| Op::Release { key: key.into(), value: value.clone(), wake: None };
    let own = format!("redlockd:check:{nonce:032x}");
    // The proxy never deletes keys on the counter's server, so a release is not tested there.
    let mut batch = vec![acquire(&own)];
    if votes {
        batch.push(release(&own));
        let lock = format!("{}{own}", config.nodes.key_prefix);
        // Renew to a longer TTL, or the script would skip the write.
        let longer = Ttl::from_millis(1_500, Ttl::LONGEST).unwrap_or(Ttl::LONGEST);
        let renew = Op::Renew { key: lock.as_str().into(), value: value.clone(), ttl: longer };
        // A conflicting acquire makes the script read the current holder's remaining TTL.
        let other = Op::Acquire {
            key: lock.as_str().into(),
            value: LockValue::new(!nonce, None, None),
            ttl,
            bucket: None,
        };
        let scan = Op::Scan { key: lock.as_str().into(), from: "0".into(), all: false };
        let key = || Key::from(lock.as_str());
        let join = Op::Join { key: key(), value: value.clone(), ttl, waited_ms: 0, bucket: None };
        let shared = [
            join,
            // These two count and search the holders.
            Op::Inspect { key: key() },
            Op::Check { key: key(), value: LockValue::new(!nonce, None, None) },
            Op::renew(HoldMode::Shared, key(), value.clone(), longer),
            Op::release(HoldMode::Shared, key(), value.clone(), None),
        ];
        batch
            .extend([acquire(&lock), renew, other, release(&lock), scan].into_iter().chain(shared));
        let has_quorum_counter = config.fencing.counter == FencingCounterKind::Quorum;
        batch.push(Op::test_permissions(format!("{own}:scratch").into(), has_quorum_counter));
        if has_quorum_counter {
            // Only read, because a write would change the real counters.
            batch.push(Op::TellCounters { key: COUNTERS_KEY.into(), from: "0".into() });
        }
    }
    match call(connection, &batch).await {
        Ok(replies) => {
            let refused = |reply: Reply| match reply {
                Reply::Unknown(why) => Some(why.kind.to_string()),
                _ => None,
            };
            let mut refused: Vec<String> =
                replies.replies.into_iter().filter_map(refused).collect();
            refused.dedup();
            Ok(refused)
        }
        Err(ConnectionError::Closed(why)) => Err(ConnectionError::Closed(why)),
        Err(error) => Ok(vec![error.to_string()]),
    }
}
