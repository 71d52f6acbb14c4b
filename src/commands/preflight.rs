//! Preflight checks, which connect to the configured Redis servers and look for unsafe settings.
//!
//! `redlockd check` prints the report. `serve` runs the same checks and refuses to start if locks
//! would be unsafe.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures::future::join_all;
use redlockd_cli::format::text_width::pad;
use redlockd_cli::output;
use redlockd_cluster::node::address::RedisAddress;
use redlockd_cluster::node::lua_scripts::{COUNTERS_KEY, LockEvent};
use redlockd_cluster::node::redis::RedisNode;
use redlockd_cluster::node::time_and_random::{Env, SystemEnv};
use redlockd_cluster::node::{
    BatchReplies, BatchRoundTripLimit, Connection, ConnectionError, Key, Node, Op, PubSubChannel, ReleaseNotification,
    ServerInfo, channel_number,
};
use redlockd_engine::clock_step::ClockSample;
use redlockd_engine::lease::{HoldMode, LockValue, Ttl};
use redlockd_engine::membership::{ClusterConfig, FencingCounterKind, MembershipView, StoredSettings, VoteStatus};
use redlockd_engine::preflight::{self, FindingSeverity, MembershipStatus, PreflightFinding, ServerProbe, ServerProperties};
use redlockd_engine::quorum::Quorum;
use redlockd_engine::reply::Reply;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::config::Config;
use crate::config::stored::differences;

/// Timeout for connecting to one server and checking its commands, and again for its pub/sub check.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The result of the preflight checks on all configured servers.
#[derive(Debug)]
pub struct Report {
    servers: Vec<ServerProbe>,
    /// Whether every group could grant locks without its unusable servers.
    has_spare_servers: bool,
    /// One line for each group with the settings that its nodes store.
    stored: Vec<String>,
    /// The addresses of the nodes that are not in their group's stored node list.
    standby: Vec<Arc<str>>,
    /// The problems found. Empty if all checks passed.
    pub findings: Vec<PreflightFinding>,
}

/// Output format of a preflight report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// A table of servers, followed by the findings.
    Text,
    /// One JSON object per line.
    Json,
}

impl Report {
    /// Runs the preflight checks on all configured Redis servers. Fails only if the TLS files
    /// cannot be loaded.
    pub async fn of(config: &Config) -> Result<Self, redlockd_cluster::tls::TlsError> {
        let mut all = Self {
            servers: Vec::new(),
            has_spare_servers: true,
            stored: Vec::new(),
            standby: Vec::new(),
            findings: Vec::new(),
        };
        for group in config.each_group() {
            let Self { servers, has_spare_servers, stored, standby, findings } = Self::for_group(&group).await?;
            all.has_spare_servers &= has_spare_servers;
            all.servers.extend(servers);
            all.stored.extend(stored);
            all.standby.extend(standby);
            all.findings.extend(findings);
        }
        // Also detect a server that is listed in more than one group.
        let duplicates =
            preflight::findings(&all.servers, config.nodes.timeout).into_iter().filter(|finding| finding.name == "same-server");
        let new: Vec<PreflightFinding> = duplicates.filter(|twin| !all.findings.contains(twin)).collect();
        all.findings.extend(new);
        Ok(all)
    }

    async fn for_group(config: &Config) -> Result<Self, redlockd_cluster::tls::TlsError> {
        let tls = config.tls()?;
        let nodes = config.nodes.addresses.iter().map(|address| (address, true));
        let inspect = |(address, votes): (&RedisAddress, bool)| {
            let node = RedisNode::new(address, tls.clone(), INSPECT_TIMEOUT, votes).with_small_buffer().ignoring_eviction();
            let address = Arc::from(address.label());
            async move { (address, votes, inspect_server(&node, config, votes).await.map_err(Arc::from)) }
        };
        let inspected = join_all(nodes.chain(config.fencing.address.iter().map(|address| (address, false))).map(inspect)).await;
        let (markers, members) = marker_states(
            &config.cluster(),
            config.nodes.quorum,
            inspected.iter().map(|(.., inspected)| inspected.as_ref().ok()),
        );
        let undetectable = inspected.iter().filter_map(|(address, _, inspected)| {
            let (server, observed) = inspected.as_ref().ok()?;
            let replication = &observed.as_ref()?.0.replication;
            preflight::undetectable_failover(address, replication)
                .or_else(|| preflight::hidden_failover(address, server, replication))
        });
        let undetectable: Vec<PreflightFinding> = undetectable.collect();
        let servers = inspected.into_iter().enumerate().map(|(index, (address, votes, inspected))| {
            let server = inspected
                .map(|(server, _)| ServerProperties { marker: markers.get(index).cloned().unwrap_or_default(), ..server });
            ServerProbe { address, votes, server }
        });
        let servers: Vec<ServerProbe> = servers.collect();
        let mut findings = [preflight::findings(&servers, config.nodes.timeout), undetectable].concat();
        preflight::tolerate_managed_eviction(&servers, &mut findings);
        let is_foreign =
            findings.iter().any(|finding| finding.name == "foreign" && finding.severity == FindingSeverity::Unsafe);
        let (settings, standby) = (members.stored_settings(), (0..markers.len()).filter(|node| members.is_standby(*node)));
        let standby = standby.map(|node| servers[node].address.clone()).collect();
        let label = if config.group.is_empty() { String::new() } else { format!("group {}", config.group) };
        for (value, advice) in settings.iter().filter(|_| !is_foreign).flat_map(|settings| differences(settings, &config.group))
        {
            findings.push(PreflightFinding {
                name: "settings",
                severity: FindingSeverity::Warning,
                node: label.as_str().into(),
                value,
                advice,
            });
        }
        let describe = |settings: StoredSettings| {
            let (nodes, max_ttl) = (settings.nodes.join(","), humantime::format_duration(settings.max_ttl));
            format!("{label} stored node list: {nodes}; stored max_ttl: {max_ttl}").trim_start().to_owned()
        };
        let stored = settings.map(describe).into_iter().collect();
        Ok(Self { has_spare_servers: preflight::works_without_unusable_servers(&servers), servers, stored, standby, findings })
    }

    /// Returns the exit code of `redlockd check`: 69 if a server is unreachable, 1 for any other
    /// finding, and 0 otherwise.
    pub fn exit_code(&self) -> u8 {
        match self.findings.iter().map(|finding| finding.severity).max() {
            None => 0,
            Some(FindingSeverity::Unreachable) => 69,
            Some(_) => 1,
        }
    }

    /// Prints the report to stdout. `Err` describes the write failure.
    pub fn print(&self, format: Format) -> Result<output::WriteOutcome, String> {
        match format {
            Format::Json => {
                let servers = self.servers.iter().map(|facts| server_json(facts, self.standby.contains(&facts.address)));
                output::objects(servers.chain(self.findings.iter().map(finding_json)))
            }
            Format::Text => {
                let findings = self.findings.iter().map(ToString::to_string);
                let lines: Vec<String> =
                    self.table().into_iter().chain(self.stored.clone()).chain(findings).chain([self.summary()]).collect();
                output::lines(&lines.join("\n"))
            }
        }
    }

    fn table(&self) -> Vec<String> {
        let mut lines = vec![format!(
            "{:<6} {:<24} {:<14} {:>10} {:>11} {:<12} {:<12} MARKER",
            "ROLE", "NODE", "VERSION", "ROUND TRIP", "CLOCK", "EVICTION", "PERSISTENCE"
        )];
        for facts in &self.servers {
            let address = pad(&facts.address, 24);
            let line = match &facts.server {
                Err(why) => format!("{:<6} {address} unreachable: {why}", role(facts)),
                Ok(server) => format!(
                    "{:<6} {address} {:<14} {:>7} us {:>8.1} ms {:<12} {:<12} {}",
                    role(facts),
                    server.version,
                    server.round_trip.as_micros(),
                    server.clock_offset_us as f64 / 1e3,
                    server.eviction.as_deref().unwrap_or("unknown"),
                    persistence(server),
                    match server.marker {
                        _ if !facts.votes => "",
                        // JSON keeps `foreign`. Text uses the state name of `redlockd nodes`.
                        MembershipStatus::Foreign(_) => "unfit",
                        _ if self.standby.contains(&facts.address) => "standby",
                        _ => marker_text(&server.marker),
                    },
                ),
            };
            lines.push(line.trim_end().to_owned());
        }
        lines
    }

    fn summary(&self) -> String {
        let mut text = match self.findings.len() {
            0 => "no findings".to_owned(),
            1 => "1 finding".to_owned(),
            count => format!("{count} findings"),
        };
        if preflight::has_no_records(&self.servers) {
            text.push_str(
                "; no node holds redlockd's cluster membership data, so the cluster is new or has lost all its \
                 data. If it is new, run `redlockd bootstrap`",
            );
        }
        text
    }
}

/// Runs the preflight checks and fails if a problem would make locks unsafe.
///
/// Problems listed in `allow_unsafe` are tolerated. Every problem is logged as a warning.
pub async fn must_be_safe(config: &Config) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let Report { findings, has_spare_servers, .. } = Report::of(config).await?;
    Ok(refuse_unsafe(config, &findings, has_spare_servers)?)
}

/// Runs the checks of [`must_be_safe`] for a bootstrap, which needs every configured server.
pub(super) async fn must_be_safe_to_bootstrap(config: &Config) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    Ok(refuse_unsafe(config, &Report::of(config).await?.findings, false)?)
}

/// Logs the findings, and fails with the unsafe ones that the configuration does not allow.
///
/// The error suggests `--allow-unsafe` only if locks can be granted with it.
fn refuse_unsafe(config: &Config, findings: &[PreflightFinding], has_spare_servers: bool) -> Result<(), String> {
    let is_unsafe = |finding: &&PreflightFinding| {
        finding.severity == FindingSeverity::Unsafe && preflight::UNSAFE_FINDINGS.contains(&finding.name)
    };
    let is_allowed = |finding: &&PreflightFinding| config.allow_unsafe.iter().any(|name| name == finding.name);
    findings.iter().for_each(|finding| tracing::warn!("{finding}"));
    let refused: Vec<String> =
        findings.iter().filter(is_unsafe).filter(|finding| !is_allowed(finding)).map(ToString::to_string).collect();
    if refused.is_empty() {
        return Ok(());
    }
    let mut names: Vec<&str> = findings.iter().filter(is_unsafe).map(|finding| finding.name).collect();
    names.sort_unstable();
    names.dedup();
    let effects: Option<Vec<&str>> = names.iter().map(|name| preflight::override_effect(name, has_spare_servers)).collect();
    let alternative = effects.map_or(String::new(), |mut effects| {
        effects.dedup();
        format!(" or pass --allow-unsafe {}, with which {}", names.join(","), effects.join(", and "))
    });
    Err(format!("{}\nrefusing to start because locks would not be safe; fix these findings{alternative}", refused.join("\n")))
}

/// How long to wait for a test notification when checking that Redis pub/sub works.
///
/// A node publishes the notification right after its reply.
const EVENT_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of inspecting one Redis server during the preflight checks.
///
/// Holds the server's settings. If a test call succeeded, it also holds the server info and the
/// call's reply.
///
/// The test call is an empty batch.
type Inspection = (ServerProperties, Option<(ServerInfo, BatchReplies)>);

/// Runs all checks on one server. `Err` is the reason why the server could not be queried.
async fn inspect_server(node: &RedisNode, config: &Config, votes: bool) -> Result<Inspection, String> {
    let (connection, (mut server, observed)) = within_timeout(async {
        let connection = node.connect().await?;
        let inspection = inspect_connection(&*connection, config, votes).await?;
        Ok((connection, inspection))
    })
    .await?;
    // Check pub/sub only if the commands passed, because one refusal often causes others.
    if votes && observed.is_some() && server.refused.is_empty() {
        // The timeout starts after the wait for other servers' checks.
        match one_subscriber_at_a_time(within_timeout(check_notifications(node, &*connection, config))).await {
            Ok(problem) => server.refused.extend(problem.map(str::to_owned)),
            Err(why) => server.refused.push(format!("cannot use Redis pub/sub to notify waiters and watchers: {why}")),
        }
    }
    Ok((server, observed))
}

/// Runs `check` for at most `INSPECT_TIMEOUT`, counted from the first poll.
async fn within_timeout<T>(check: impl Future<Output = Result<T, ConnectionError>>) -> Result<T, String> {
    match timeout(INSPECT_TIMEOUT, check).await {
        Ok(outcome) => outcome.map_err(|error| error.to_string()),
        Err(_) => Err(format!("no response within {} s", INSPECT_TIMEOUT.as_secs())),
    }
}

async fn inspect_connection(connection: &dyn Connection, config: &Config, votes: bool) -> Result<Inspection, ConnectionError> {
    let probed = SystemEnv.now();
    let probe = connection.probe().await?;
    let probe_duration = SystemEnv.now() - probed;
    // Skip the remaining checks on a replica or a Redis Cluster node, which would redirect the
    // commands.
    let is_node = &*probe.role == "master" && !probe.cluster;
    let refused = if is_node { check_commands(connection, config, votes).await? } else { Vec::new() };
    let (sent, mut round_trip) = (SystemEnv.now(), Duration::ZERO);
    let (mut clock_offset_us, mut observed) = (0, None);
    if is_node && let Ok(replies) = call(connection, &[]).await {
        round_trip = SystemEnv.now() - sent;
        let wall_us = SystemEnv.wall_clock().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
        let between =
            i128::try_from(wall_us).unwrap_or_default() - i128::try_from(round_trip.as_micros() / 2).unwrap_or_default();
        clock_offset_us = i64::try_from(i128::from(replies.time.micros) - between).unwrap_or(i64::MAX);
        observed = Some((probe.clone(), replies));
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

async fn call(connection: &dyn Connection, batch: &[Op]) -> Result<BatchReplies, ConnectionError> {
    connection.call(&batch.iter().collect::<Vec<_>>(), BatchRoundTripLimit::OneRoundTrip).await
}

/// A semaphore that limits the checks to one pub/sub connection at a time.
///
/// Each connection takes almost 1 MB, and an idle proxy would keep the peak allocation for a long
/// time.
static SUBSCRIBER_PERMIT: Semaphore = Semaphore::const_new(1);

/// How long one pub/sub check may delay the next. A check that takes longer is probably waiting for
/// a timeout.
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
    let mut listener = node.listen().await?;
    let watch = PubSubChannel::Watch(channel_number(prefix, &name));
    let channels = [PubSubChannel::Wake(0), PubSubChannel::Waiters, watch, PubSubChannel::Watchers];
    listener.subscribe(&channels).await?;
    let key: Key = format!("{prefix}{name}").into();
    let ttl = Ttl::from_millis(1_000, Ttl::LONGEST).unwrap_or(Ttl::LONGEST);
    let acquire = Op::Acquire { key: key.clone(), value: value.clone(), ttl, bucket: None };
    let wake = Some(ReleaseNotification { sender: "check".into() });
    let replies = call(connection, &[acquire, Op::Release { key: key.clone(), value, wake }]).await?.replies;
    if let [_, Reply::Released { heard: None }] = replies[..] {
        return Ok(Some(
            "the Redis server refused the PUBLISH command, so waiters at other proxies are not notified of releases",
        ));
    }
    let event = async {
        loop {
            // Skip events for other clients' locks.
            match listener.next().await {
                Ok(message) if LockEvent::read(&message).is_some_and(|event| *event.key == *key) => return Ok(None),
                Ok(_) => {}
                Err(why) => return Err(why),
            }
        }
    };
    let nothing = "the Redis server refused the PUBSUB NUMSUB command, so watchers receive no events";
    let problem = timeout(EVENT_TIMEOUT, event).await.unwrap_or(Ok(Some(nothing)))?;
    listener.unsubscribe(&channels).await?;
    Ok(problem)
}

/// Tests whether a Redis server accepts the commands that the proxy needs, and returns an error for
/// each refusal.
///
/// The test runs lock operations on short-lived keys.
async fn check_commands(connection: &dyn Connection, config: &Config, votes: bool) -> Result<Vec<String>, ConnectionError> {
    let nonce = SystemEnv.secret();
    let value = LockValue::new(nonce, None, None);
    // One second is enough for these calls, and keys left by a lost connection expire quickly.
    let ttl = Ttl::from_millis(1_000, Ttl::LONGEST).unwrap_or(Ttl::LONGEST);
    let acquire = |key: &str| Op::Acquire { key: key.into(), value: value.clone(), ttl, bucket: None };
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
        let other = Op::Acquire { key: lock.as_str().into(), value: LockValue::new(!nonce, None, None), ttl, bucket: None };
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
        batch.extend([acquire(&lock), renew, other, release(&lock), scan].into_iter().chain(shared));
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
            let mut refused: Vec<String> = replies.replies.into_iter().filter_map(refused).collect();
            refused.dedup();
            Ok(refused)
        }
        Err(ConnectionError::Closed(why)) => Err(ConnectionError::Closed(why)),
        Err(error) => Ok(vec![error.to_string()]),
    }
}

/// Determines whether each node is a member of the cluster, using the same rules as a running proxy
/// with this configuration. Also returns the view from which that follows.
fn marker_states<'a>(
    cluster: &ClusterConfig,
    quorum: Quorum,
    inspected: impl Iterator<Item = Option<&'a Inspection>>,
) -> (Vec<MembershipStatus>, MembershipView) {
    // Judge the replies as if the wait for unreachable nodes were over.
    let (mut members, now) = (MembershipView::new(cluster.clone(), quorum, 0), Duration::from_secs(60));
    let observed: Vec<_> = inspected.take(quorum.nodes()).map(|inspected| inspected?.1.as_ref()).collect();
    for (node, (probe, replies)) in observed.iter().enumerate().filter_map(|(node, observed)| Some((node, (*observed)?))) {
        members.on_connected(node, probe.run_id.clone(), probe.replication.clone(), Duration::ZERO);
        let sample = ClockSample { sent: now, received: now, node_us: replies.time.micros };
        members.on_batch(node, &replies.record, &replies.block, sample);
    }
    members.review();
    let state = |(node, observed): (usize, &Option<&(ServerInfo, BatchReplies)>)| match members.vote_status(node, now) {
        // The `settings` finding covers standby nodes.
        _ if members.is_standby(node) => MembershipStatus::Member,
        _ if observed.is_none_or(|(_, replies)| replies.record.is_empty()) => MembershipStatus::None,
        VoteStatus::Foreign(why) => MembershipStatus::Foreign(why.to_string()),
        VoteStatus::Votes | VoteStatus::Unread | VoteStatus::Raising | VoteStatus::Listing | VoteStatus::Elsewhere => {
            MembershipStatus::Member
        }
        status => MembershipStatus::Joining(status.to_string()),
    };
    (observed.iter().enumerate().map(state).collect(), members)
}

fn role(facts: &ServerProbe) -> &'static str {
    if facts.votes { "lock" } else { "fence" }
}

fn persistence(server: &ServerProperties) -> &str {
    match (server.append_only.as_deref(), server.fsync.as_deref()) {
        (Some("yes"), Some(fsync)) => fsync,
        (Some("no"), _) => "none",
        _ => "unknown",
    }
}

fn marker_text(marker: &MembershipStatus) -> &str {
    match marker {
        MembershipStatus::None => "none",
        MembershipStatus::Member => "votes",
        MembershipStatus::Joining(_) => "quarantined",
        MembershipStatus::Foreign(_) => "foreign",
    }
}

fn server_json(facts: &ServerProbe, is_standby: bool) -> Value {
    match &facts.server {
        Err(why) => json!({ "node": *facts.address, "role": role(facts), "unreachable": **why }),
        Ok(server) => json!({
            "node": *facts.address,
            "role": role(facts),
            "version": *server.version,
            "run_id": *server.run_id,
            "round_trip_ms": server.round_trip.as_micros() as f64 / 1e3,
            "clock_offset_ms": server.clock_offset_us as f64 / 1e3,
            "eviction": server.eviction.as_deref(),
            "appendonly": server.append_only.as_deref(),
            "appendfsync": server.fsync.as_deref(),
            "marker": if !facts.votes { "" } else if is_standby { "standby" } else { marker_text(&server.marker) },
        }),
    }
}

fn finding_json(finding: &PreflightFinding) -> Value {
    json!({
        "finding": finding.name,
        "severity": finding.severity.as_str(),
        "node": *finding.node,
        "value": finding.value,
        "advice": finding.advice,
    })
}
