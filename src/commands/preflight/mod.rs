//! Preflight checks, which connect to the configured Redis servers and look for unsafe settings.
//!
//! `redlockd check` prints the report. `serve` runs the same checks and refuses to start if locks
//! would be unsafe.
//!
//! A *finding* is one problem that the checks report.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use redlockd_cli::format::text_width::pad;
use redlockd_cli::output;
use redlockd_cluster::node::address::RedisAddress;
use redlockd_cluster::node::redis::RedisNode;
use redlockd_cluster::node::{DiscoveredPrimary, ServerInfo};
use redlockd_cluster::tls::TlsError;
use redlockd_engine::clock_step::ClockSample;
use redlockd_engine::membership::{ClusterConfig, MembershipView, VoteStatus, listed_key_prefixes};
use redlockd_engine::preflight::{
    self, FindingSeverity, MembershipStatus, PreflightFinding, ServerProbe, ServerProperties,
};
use redlockd_engine::quorum::Quorum;
use serde_json::{Value, json};

use crate::config::stored_settings::differences;
use crate::config::{Config, ExtraConfig};

mod inspection;
mod topology;

use inspection::{INSPECT_TIMEOUT, Inspection, ObservedServerState, inspect_server};
use topology::InspectedNode;

/// The result of the preflight checks on all configured servers.
#[derive(Debug)]
pub struct Report {
    servers: Vec<ServerProbe>,
    /// Whether every node group can still grant locks without the servers that failed the checks.
    has_spare_servers: bool,
    /// Report lines that describe the cluster settings and key prefixes stored on each group's
    /// nodes.
    stored: Vec<String>,
    /// The addresses of the standby Redis nodes, which take no part in quorums.
    ///
    /// They are in the proxy's configuration, but not in the cluster's stored node list.
    standby: Vec<Arc<str>>,
    /// The Redis key prefixes that proxies have registered on each lock node, by node address.
    prefixes: BTreeMap<Arc<str>, Vec<Arc<str>>>,
    /// The location of the current primary of each Redis Cluster or Sentinel node, by node name.
    placements: BTreeMap<Arc<str>, DiscoveredPrimary>,
    /// The problems found. Empty if all checks passed.
    pub findings: Vec<PreflightFinding>,
}

/// A server's label, whether it is a lock node, and the result of its inspection.
type InspectedServer = (Arc<str>, bool, Result<Inspection, Arc<str>>);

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
    pub async fn of(config: &Config) -> Result<Self, TlsError> {
        Self::with_extra(config, ExtraConfig::default()).await
    }

    /// Runs the checks like [`Self::of`], with the additional settings in `extra`.
    pub(super) async fn with_extra(config: &Config, extra: ExtraConfig) -> Result<Self, TlsError> {
        let mut all = Self {
            servers: Vec::new(),
            has_spare_servers: true,
            stored: Vec::new(),
            standby: Vec::new(),
            prefixes: BTreeMap::new(),
            placements: BTreeMap::new(),
            findings: Vec::new(),
        };
        for group in config.each_group() {
            all.add_group(&group, extra).await?;
        }
        // Also detect a server that is listed in more than one group.
        let duplicates = preflight::findings(&all.servers, config.nodes.timeout)
            .into_iter()
            .filter(|finding| finding.name == "same-server");
        let new: Vec<PreflightFinding> =
            duplicates.filter(|twin| !all.findings.contains(twin)).collect();
        all.findings.extend(new);
        Ok(all)
    }

    /// Inspects the servers of one group, and returns their results in configuration order.
    async fn inspect_group(&mut self, config: &Config) -> Result<Vec<InspectedServer>, TlsError> {
        let tls = config.tls()?;
        let inspect = |(address, votes): (&RedisAddress, bool)| {
            let node = RedisNode::new(address, tls.clone(), INSPECT_TIMEOUT, votes)
                .with_small_buffer()
                .ignoring_eviction();
            let (address, mut placement) = (Arc::from(address.label()), None);
            async move {
                let inspection = inspect_server(&node, config, votes, &mut placement).await;
                ((address, votes, inspection.map_err(Arc::from)), placement)
            }
        };
        let nodes = config.nodes.addresses.iter().map(|address| (address, true));
        let counter = config.fencing.address.iter().map(|address| (address, false));
        let mut servers: Vec<InspectedServer> = Vec::new();
        for (server, placement) in join_all(nodes.chain(counter).map(inspect)).await {
            if let (address, true, Ok((_, Some(observed)))) = &server {
                self.prefixes
                    .insert(Arc::clone(address), listed_key_prefixes(&observed.replies.record));
            }
            self.placements.extend(placement.map(|placement| (Arc::clone(&server.0), placement)));
            servers.push(server);
        }
        Ok(servers)
    }

    async fn add_group(&mut self, config: &Config, extra: ExtraConfig) -> Result<(), TlsError> {
        let inspected = self.inspect_group(config).await?;
        let (markers, members) = marker_states(
            &config.cluster(),
            config.nodes.quorum,
            inspected.iter().map(|(.., inspected)| inspected.as_ref().ok()),
        );
        let undetectable: Vec<PreflightFinding> =
            inspected.iter().filter_map(undetectable_failover).collect();
        let servers =
            inspected.into_iter().enumerate().map(|(index, (address, votes, inspected))| {
                let server = inspected.map(|(server, _)| ServerProperties {
                    marker: markers.get(index).cloned().unwrap_or_default(),
                    ..server
                });
                ServerProbe { address, votes, server }
            });
        let servers: Vec<ServerProbe> = servers.collect();
        let mut findings =
            [preflight::findings(&servers, config.nodes.timeout), undetectable].concat();
        preflight::tolerate_managed_eviction(&servers, &mut findings);
        let nodes = config.nodes.addresses.iter().zip(&servers).map(|(address, probe)| {
            InspectedNode { address, probe, placement: self.placements.get(&probe.address) }
        });
        topology::adapt_findings(&mut findings, &nodes.collect::<Vec<_>>(), extra.failover_margin);
        self.add_stored_settings(config, &members, &mut findings);
        self.stored.extend(single_node_note(config, extra, &members));
        let standby = (0..markers.len()).filter(|node| members.is_standby(*node));
        self.standby.extend(standby.map(|node| servers[node].address.clone()));
        self.has_spare_servers &= preflight::works_without_unusable_servers(&servers);
        self.servers.extend(servers);
        self.findings.extend(findings);
        Ok(())
    }

    /// Adds a group's stored cluster settings to the report.
    ///
    /// Also adds a finding for each setting that differs from `config`.
    fn add_stored_settings(
        &mut self,
        config: &Config,
        members: &MembershipView,
        findings: &mut Vec<PreflightFinding>,
    ) {
        let is_foreign = findings.iter().any(|finding| {
            finding.name == "foreign" && finding.severity == FindingSeverity::Unsafe
        });
        let label =
            if config.group.is_empty() { String::new() } else { format!("group {}", config.group) };
        let mut add_line =
            |text: String| self.stored.push(format!("{label} {text}").trim_start().into());
        if let Some(settings) = members.stored_settings() {
            let (nodes, max_ttl) =
                (settings.nodes.join(","), humantime::format_duration(settings.max_ttl));
            add_line(format!("node list in effect: {nodes}; max_ttl in effect: {max_ttl}"));
            let differences =
                differences(&settings, &config.group).into_iter().filter(|_| !is_foreign);
            findings.extend(differences.map(|(value, advice)| PreflightFinding {
                name: "settings",
                severity: FindingSeverity::Warning,
                node: label.as_str().into(),
                value,
                advice,
            }));
        }
        let in_use: Vec<String> =
            members.stored_key_prefixes().iter().map(|prefix| format!("{prefix:?}")).collect();
        if !in_use.is_empty() {
            add_line(format!("key prefixes in use: {}", in_use.join(", ")));
        }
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
                let servers = self.servers.iter().map(|facts| {
                    let prefixes = self.prefixes.get(&facts.address).filter(|_| facts.votes);
                    let mut json = server_json(
                        facts,
                        self.standby.contains(&facts.address),
                        prefixes.map_or(&[], Vec::as_slice),
                    );
                    if let Some(placement) = self.placements.get(&facts.address) {
                        json["primary"] = json!(*placement.primary);
                    }
                    json
                });
                output::objects(servers.chain(self.findings.iter().map(finding_json)))
            }
            Format::Text => {
                let findings = self.findings.iter().map(ToString::to_string);
                let lines: Vec<String> = self
                    .table()
                    .into_iter()
                    .chain(self.placement_lines())
                    .chain(self.stored.clone())
                    .chain(findings)
                    .chain([self.summary()])
                    .collect();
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
                Err(why) if self.placements.contains_key(&facts.address) => {
                    format!("{:<6} {address} cannot vote: {why}", role(facts))
                }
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

    fn placement_lines(&self) -> impl Iterator<Item = String> {
        self.servers.iter().filter_map(|server| {
            let primary = &self.placements.get(&server.address)?.primary;
            Some(format!("{} is on the primary {primary}", server.address))
        })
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
    must_be_safe_to_serve(config, ExtraConfig::default()).await
}

/// Runs the checks of [`must_be_safe`], with the additional settings in `extra`.
pub(super) async fn must_be_safe_to_serve(
    config: &Config,
    extra: ExtraConfig,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let Report { findings, has_spare_servers, .. } = Report::with_extra(config, extra).await?;
    Ok(refuse_unsafe(config, &findings, has_spare_servers)?)
}

/// Runs the checks of [`must_be_safe`] before bootstrapping a cluster, and also requires every
/// configured server to be reachable. Returns informational notes to print.
pub(super) async fn must_be_safe_to_bootstrap(
    config: &Config,
    extra: ExtraConfig,
) -> Result<Vec<String>, Box<dyn std::error::Error + Send + Sync>> {
    let Report { findings, stored, .. } = Report::with_extra(config, extra).await?;
    refuse_unsafe(config, &findings, false)?;
    Ok(stored.into_iter().filter(|line| line.starts_with(SINGLE_NODE)).collect())
}

/// The label that starts the report's note about a group with only one node.
const SINGLE_NODE: &str = "single-node";

/// Returns a note about the downtime of a single-node group, or `None` for other groups.
///
/// The note states how long locking stops after a restart or failover. It is not a finding, because
/// `redlockd check` must succeed for a correct single-node setup.
fn single_node_note(
    config: &Config,
    extra: ExtraConfig,
    members: &MembershipView,
) -> Option<String> {
    let [node] = &config.nodes.addresses[..] else { return None };
    let configured = config.limits.ttl.longest.as_duration();
    let max_ttl = members.stored_settings().map_or(configured, |settings| settings.max_ttl);
    let after_failover = humantime::format_duration(max_ttl + extra.failover_margin);
    let outage = match node.topology() {
        Some(_) => format!("{after_failover} after a restart or failover"),
        None => format!(
            "{} after a restart, and for {after_failover} after a failover",
            humantime::format_duration(max_ttl)
        ),
    };
    Some(format!(
        "{SINGLE_NODE} {}: locking stops for {outage}. To shorten that, lower the maximum TTL with \
         `redlockd limits set`",
        node.label()
    ))
}

/// Returns a finding if the proxy might not detect a failover of this Redis server.
fn undetectable_failover(
    (address, votes, inspected): &InspectedServer,
) -> Option<PreflightFinding> {
    let (server, observed) = inspected.as_ref().ok()?;
    let ObservedServerState { info: ServerInfo { replication, .. }, backlog_ttl, .. } =
        observed.as_ref()?;
    preflight::undetectable_failover(address, replication)
        .or_else(|| preflight::hidden_failover(address, server, replication))
        .or_else(|| preflight::short_backlog_ttl(address, backlog_ttl.filter(|_| *votes)?))
}

/// Logs the problems that the preflight checks found, and fails if any is unsafe and not listed in
/// `allow_unsafe`.
///
/// The error suggests `--allow-unsafe` only if that flag would let the proxy grant locks.
fn refuse_unsafe(
    config: &Config,
    findings: &[PreflightFinding],
    has_spare_servers: bool,
) -> Result<(), String> {
    let is_unsafe = |finding: &&PreflightFinding| {
        finding.severity == FindingSeverity::Unsafe
            && preflight::UNSAFE_FINDINGS.contains(&finding.name)
    };
    let is_allowed =
        |finding: &&PreflightFinding| config.allow_unsafe.iter().any(|name| name == finding.name);
    findings.iter().for_each(|finding| tracing::warn!("{finding}"));
    let refused: Vec<String> = findings
        .iter()
        .filter(is_unsafe)
        .filter(|finding| !is_allowed(finding))
        .map(ToString::to_string)
        .collect();
    if refused.is_empty() {
        return Ok(());
    }
    let mut names: Vec<&str> =
        findings.iter().filter(is_unsafe).map(|finding| finding.name).collect();
    names.sort_unstable();
    names.dedup();
    let effects: Option<Vec<&str>> =
        names.iter().map(|name| preflight::override_effect(name, has_spare_servers)).collect();
    let alternative = effects.map_or(String::new(), |mut effects| {
        effects.dedup();
        format!(
            " or pass --allow-unsafe {}, in which case {}",
            names.join(","),
            effects.join(", and ")
        )
    });
    Err(format!(
        "{}\nrefusing to start because locks would not be safe; fix these findings{alternative}",
        refused.join("\n")
    ))
}

/// Returns each inspected node's membership status, as a running proxy would determine it.
///
/// Also returns the membership view from which the statuses were derived.
fn marker_states<'a>(
    cluster: &ClusterConfig,
    quorum: Quorum,
    inspected: impl Iterator<Item = Option<&'a Inspection>>,
) -> (Vec<MembershipStatus>, MembershipView) {
    // Judge the replies as if the wait for unreachable nodes were over.
    let (mut members, now) =
        (MembershipView::new(cluster.clone(), quorum, 0), Duration::from_secs(60));
    let observed: Vec<_> =
        inspected.take(quorum.nodes()).map(|inspected| inspected?.1.as_ref()).collect();
    for (node, ObservedServerState { info: probe, replies, .. }) in
        observed.iter().enumerate().filter_map(|(node, observed)| Some((node, (*observed)?)))
    {
        members.on_connected(node, probe.run_id.clone(), probe.replication.clone(), Duration::ZERO);
        let sample = ClockSample { sent: now, received: now, node_us: replies.time.micros };
        members.on_batch(node, &replies.record, &replies.block, sample);
    }
    members.review();
    let state = |(node, observed): (usize, &Option<&ObservedServerState>)| match members
        .vote_status(node, now)
    {
        // The `settings` finding covers standby nodes.
        _ if members.is_standby(node) => MembershipStatus::Member,
        _ if observed.is_none_or(|observed| observed.replies.record.is_empty()) => {
            MembershipStatus::None
        }
        VoteStatus::Foreign(why) => MembershipStatus::Foreign(why.to_string()),
        VoteStatus::Votes
        | VoteStatus::Unread
        | VoteStatus::Raising
        | VoteStatus::Listing
        | VoteStatus::Elsewhere => MembershipStatus::Member,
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

fn server_json(facts: &ServerProbe, is_standby: bool, prefixes: &[Arc<str>]) -> Value {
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
            "key_prefixes": Vec::from_iter(prefixes.iter().map(|prefix| &**prefix)),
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
