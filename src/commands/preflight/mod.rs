//! Preflight checks, which connect to the configured Redis servers and look for unsafe settings.
//!
//! `redlockd check` prints the report. `serve` runs the same checks and refuses to start if locks
//! would be unsafe.
//!
//! A *finding* is one problem that the checks report.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::join_all;
use redlockd_cli::output;
use redlockd_cli::text_width::pad;
use redlockd_cluster::node::address::RedisAddress;
use redlockd_cluster::node::redis::RedisNode;
use redlockd_cluster::node::{DiscoveredPrimary, ServerInfo};
use redlockd_cluster::tls::TlsError;
use redlockd_engine::membership::{MembershipView, listed_key_prefixes};
use redlockd_engine::node_identity::{ClusterId, DataLossPolicy};
use redlockd_engine::preflight::{
    self, FindingSeverity, MembershipStatus, PreflightFinding, ServerProbe, ServerProperties,
};
use serde_json::{Value, json};

use crate::config::settings::{FAILOVER_MARGIN, ON_DATA_LOSS};
use crate::config::{Config, Layers, ProxyConfig};
use redlockd_api::stored_settings::{differences, policy_difference};

mod commands;
mod correction;
mod inspection;
mod maintenance;
mod membership;
mod services;
mod topology;

use correction::{CorrectedConfig, Correction};
use inspection::{INSPECT_TIMEOUT, Inspection, ObservedServerState, inspect_server};
use maintenance::SINGLE_NODE;
use membership::StoredMembership;
use topology::InspectedNode;

/// The number of corrections that one URL can need: its scheme, its slots and the policy.
const MAX_CORRECTIONS: usize = 3;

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
    /// The cluster ID that each lock node stores, by node address.
    cluster_ids: BTreeMap<Arc<str>, ClusterId>,
    /// Whether a group may be new and has the `wait` policy, so that it needs a bootstrap.
    needs_bootstrap: bool,
    /// Whether `nodes.bootstrap` is set for a group that has been used.
    bootstraps_used_group: bool,
    /// Whether a group that has been used has no voting node.
    has_stopped_group: bool,
    /// The findings about risks that the configuration has chosen. They do not fail the check.
    accepted: Vec<PreflightFinding>,
    /// The change that the last group's configuration needs first, if one is known.
    correction: Option<Correction>,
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
        Self::inspect(&ProxyConfig::with_defaults(config.clone())).await
    }

    /// Runs the checks like [`Self::of`], with the values of the typed settings.
    pub(super) async fn inspect(config: &ProxyConfig) -> Result<Self, TlsError> {
        let mut all = Self {
            servers: Vec::new(),
            has_spare_servers: true,
            stored: Vec::new(),
            standby: Vec::new(),
            prefixes: BTreeMap::new(),
            placements: BTreeMap::new(),
            needs_bootstrap: false,
            bootstraps_used_group: false,
            has_stopped_group: false,
            cluster_ids: BTreeMap::new(),
            accepted: Vec::new(),
            correction: None,
            findings: Vec::new(),
        };
        for group in config.each_group() {
            all.add_group(&group).await?;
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

    /// Adds a finding with the flags that make the server usable, if `config` has one URL and such
    /// flags exist. `layers` is the source of `config`.
    pub(super) async fn add_working_flags(&mut self, config: &ProxyConfig, layers: &Layers) {
        if let Some(flags) = self.find_working_flags(config, layers).await {
            self.findings.push(PreflightFinding {
                name: "flags",
                severity: FindingSeverity::Warning,
                node: "".into(),
                value: "the server grants no locks with this configuration".to_owned(),
                advice: format!("It passes the tests with: {flags}"),
            });
        }
    }

    async fn find_working_flags(&self, config: &ProxyConfig, layers: &Layers) -> Option<String> {
        // Flags configure only the default group.
        if config.each_group().len() > 1 {
            return None;
        }

        let mut correction = self.correction.clone()?;
        let mut corrected = CorrectedConfig::new(config, layers);
        for _ in 0..MAX_CORRECTIONS {
            corrected = corrected.with(&correction)?;
            let report = Self::inspect(&corrected.config).await.ok()?;
            match report.correction {
                Some(next) => correction = next,
                None => return report.can_grant(config).then(|| corrected.flags(layers)),
            }
        }
        None
    }

    fn can_grant(&self, config: &Config) -> bool {
        let runs_commands = self
            .servers
            .iter()
            .all(|probe| probe.server.as_ref().is_ok_and(|server| server.refused.is_empty()));
        let is_blocked = self
            .findings
            .iter()
            .any(|finding| finding.name == "anonymous" || prevents_start(finding, config));
        runs_commands && !is_blocked
    }

    /// Inspects the servers of one group, and returns their results in configuration order.
    async fn inspect_group(&mut self, config: &Config) -> Result<Vec<InspectedServer>, TlsError> {
        let tls = config.tls()?;
        let inspect = |(address, votes): (&RedisAddress, bool)| {
            let node = RedisNode::new(address, tls.clone(), INSPECT_TIMEOUT, votes)
                .with_small_buffer()
                .ignoring_eviction();
            let (address, mut placement) = (Arc::<str>::from(address.label()), None);
            async move {
                let inspection =
                    inspect_server(&node, &address, config, votes, &mut placement).await;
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

    async fn add_group(&mut self, config: &ProxyConfig) -> Result<(), TlsError> {
        let inspected = self.inspect_group(config).await?;
        let observed = inspected.iter().filter(|(_, votes, _)| *votes);
        let observed =
            Vec::from_iter(observed.map(|(.., result)| result.as_ref().ok()?.1.as_ref()));
        let stored = StoredMembership::of(config, &observed);
        let (markers, members) = (&stored.markers, &stored.view);
        let undetectable: Vec<PreflightFinding> =
            inspected.iter().filter_map(undetectable_failover).collect();
        let servers = inspected.iter().enumerate().map(|(index, (address, votes, inspected))| {
            let server =
                inspected.as_ref().map_err(Arc::clone).map(|(server, _)| ServerProperties {
                    marker: markers.get(index).cloned().unwrap_or_default(),
                    ..server.clone()
                });
            ServerProbe { address: address.clone(), votes: *votes, server }
        });
        let servers: Vec<ServerProbe> = servers.collect();
        let mut findings =
            [preflight::findings(&servers, config.nodes.timeout), undetectable].concat();
        preflight::tolerate_managed_eviction(&servers, &mut findings);
        let nodes = config.nodes.addresses.iter().zip(&servers).map(|(address, probe)| {
            InspectedNode { address, probe, placement: self.placements.get(&probe.address) }
        });
        topology::adapt_findings(
            &mut findings,
            &nodes.collect::<Vec<_>>(),
            config.get(FAILOVER_MARGIN),
        );
        stored.adapt_findings(&mut findings, &servers);
        // A replica is the only spare that a single node has.
        let is_single = members.quorum().listed() == 1;
        findings.retain(|finding| finding.name != "replicas" || !is_single);
        let is_only_protection = is_single && members.data_loss_policy() == DataLossPolicy::Wait;
        for (node, (ServerProbe { address, .. }, server)) in
            servers.iter().zip(&observed).enumerate()
        {
            let Some(server) = server else { continue };
            findings.retain_mut(|it| {
                it.name != "eviction"
                    || it.node != *address
                    || maintenance::adapt_eviction(it, server, config, members)
            });
            findings.extend(maintenance::min_replicas_finding(
                address,
                server,
                self.placements.get(address),
                is_only_protection,
            ));
            findings.extend(services::blocking_findings(node, address, server, members));
            if is_single
                && !is_only_protection
                && config.fencing.address.is_none()
                && services::is_service(server)
            {
                for finding in &mut findings {
                    if finding.node == *address && services::accept_under_resume(finding) {
                        self.accepted.push(finding.clone());
                    }
                }
            }
            let id = server.identity.as_ref().and_then(|reading| reading.identity.cluster);
            self.cluster_ids.extend(id.map(|id| (address.clone(), id)));
        }

        let addresses = config.nodes.addresses.iter().chain(&config.fencing.address);
        for finding in addresses.filter_map(services::unverified_tls_finding) {
            self.accepted.push(finding.clone());
            findings.push(finding);
        }

        self.correction = self
            .placements
            .values()
            .find_map(|placement| Correction::for_slot(placement, &servers));
        if let (None, [server]) = (&self.correction, &observed[..]) {
            self.correction = Correction::for_server(&servers[0], *server, members);
        }

        findings.extend(maintenance::empty_prefix_finding(config, members));
        self.add_stored_settings(config, members, &mut findings);
        if servers.iter().any(|server| server.server.is_ok()) && self.correction.is_none() {
            self.stored.push(maintenance::outage_note(config, members));
        }
        let standby = (0..markers.len()).filter(|node| members.is_standby(*node));
        self.standby.extend(standby.map(|node| servers[node].address.clone()));
        if members.shows_earlier_use() {
            self.bootstraps_used_group |= config.nodes.bootstrap;
            self.has_stopped_group |= !markers.contains(&MembershipStatus::Member);
        } else {
            self.needs_bootstrap |= config.get(ON_DATA_LOSS) == DataLossPolicy::Wait
                && members.anonymous_server_conflict(0).is_none();
        }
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
        // Advice to adopt the file's settings would conflict with the advice to correct the file.
        let is_foreign = findings.iter().any(|finding| finding.name == "foreign");
        let label =
            if config.group.is_empty() { String::new() } else { format!("group {}", config.group) };
        let mut add_line =
            |text: String| self.stored.push(format!("{label} {text}").trim_start().into());
        if let Some(settings) = members.stored_settings() {
            let (nodes, max_ttl) =
                (settings.nodes.join(","), humantime::format_duration(settings.max_ttl));
            add_line(format!("node list in effect: {nodes}; max_ttl in effect: {max_ttl}"));
            let id = members.cluster_id().map_or("none yet".to_owned(), |id| id.to_string());
            add_line(format!(
                "cluster ID: {id}; on_data_loss in effect: {}",
                members.data_loss_policy().as_str()
            ));
            let differences = differences(&settings, &config.group)
                .into_iter()
                .chain(policy_difference(members, &config.group))
                .filter(|_| !is_foreign);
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
    /// finding that the configuration does not accept, and 0 otherwise.
    pub fn exit_code(&self) -> u8 {
        let failures = self.findings.iter().filter(|finding| !self.accepted.contains(finding));
        match failures.map(|finding| finding.severity).max() {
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
                    if let Some(id) = self.cluster_ids.get(&facts.address).filter(|_| facts.votes) {
                        json["cluster_id"] = json!(id.to_string());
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
        if !self.findings.is_empty() && self.exit_code() == 0 {
            text.push_str(", which this configuration accepts");
        }
        if preflight::has_no_records(&self.servers) && self.needs_bootstrap {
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
    must_be_safe_to_serve(&ProxyConfig::with_defaults(config.clone())).await
}

/// Runs the checks of [`must_be_safe`], with the values of the typed settings.
pub(super) async fn must_be_safe_to_serve(
    config: &ProxyConfig,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let report = Report::inspect(config).await?;
    if report.bootstraps_used_group {
        tracing::warn!(
            "nodes.bootstrap = now is ignored, because the cluster is not new. Remove it: if every \
             server lost its data, it could skip the quarantine and let two clients hold a lock"
        );
    }
    Ok(refuse_unsafe(config, &report.findings, report.has_spare_servers)?)
}

/// Runs the checks of [`must_be_safe`] before bootstrapping a cluster, and also requires every
/// configured server to be reachable. Returns informational notes to print.
pub(super) async fn must_be_safe_to_bootstrap(
    config: &ProxyConfig,
) -> Result<Vec<String>, Box<dyn std::error::Error + Send + Sync>> {
    let Report { findings, stored: mut notes, has_stopped_group, .. } =
        Report::inspect(config).await?;
    refuse_unsafe(config, &findings, false)?;

    notes.retain(|line| line.starts_with(SINGLE_NODE));
    if has_stopped_group {
        notes.push(
            "warning: this cluster is not new. If the bootstrap ends its quarantine, a lock can be \
             granted while its earlier holder is still working"
                .to_owned(),
        );
    }
    Ok(notes)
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
    let mut refused = Vec::new();
    for finding in findings {
        tracing::warn!("{finding}");
        if prevents_start(finding, config) {
            refused.push(finding.to_string());
        }
    }
    if refused.is_empty() {
        return Ok(());
    }
    let mut names: Vec<&str> =
        findings.iter().filter(|finding| is_unsafe(finding)).map(|finding| finding.name).collect();
    names.sort_unstable();
    names.dedup();
    // Allowing evictions also turns their detection off, so the error does not suggest it.
    let effect = |name: &&str| {
        preflight::override_effect(name, has_spare_servers).filter(|_| *name != "eviction")
    };
    let effects: Option<Vec<&str>> = names.iter().map(effect).collect();
    let alternative = effects.map_or(String::new(), |mut effects| {
        effects.dedup();
        format!(
            " or pass --allow-unsafe {}, in which case {}",
            names.join(","),
            effects.join(", and ")
        )
    });
    Err(format!(
        "{}\nrefusing this configuration because locks would not be safe; fix these findings{alternative}",
        refused.join("\n")
    ))
}

fn is_unsafe(finding: &PreflightFinding) -> bool {
    finding.severity == FindingSeverity::Unsafe
        && preflight::UNSAFE_FINDINGS.contains(&finding.name)
}

fn prevents_start(finding: &PreflightFinding, config: &Config) -> bool {
    is_unsafe(finding) && !config.allow_unsafe.iter().any(|name| name == finding.name)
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
