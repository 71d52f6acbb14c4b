//! Formats a preflight report as text or as JSON.

use redlock_types::shared_reasons;
use redlock_types::text::{format_clock_offset, format_latency};
use redlockd_cli::text_width::pad;
use redlockd_engine::membership::preflight::{
    self, Finding, MembershipStatus, ServerFacts, ServerProperties,
};
use serde_json::{Value, json};

use super::facts::ServerDetails;

/// The parts of a report that `redlockd check` prints.
pub(super) struct ReportPrinter<'a> {
    /// The first lines, which state whether locks can be granted. JSON omits them.
    pub verdicts: &'a [String],
    pub servers: &'a [ServerFacts],
    pub details: &'a ServerDetails,
    /// The lines between the servers and the findings. JSON omits them.
    pub notes: &'a [String],
    pub findings: &'a [Finding],
    /// Whether the configuration accepts every finding.
    pub has_passed: bool,
    pub needs_bootstrap: bool,
}

impl ReportPrinter<'_> {
    /// Returns one object for each server, and then one for each finding.
    pub(super) fn json_objects(&self) -> impl Iterator<Item = Value> {
        let servers = self.servers.iter().map(|probe| self.server_json(probe));
        servers.chain(self.findings.iter().map(finding_json))
    }

    fn server_json(&self, probe: &ServerFacts) -> Value {
        let mut object = match &probe.server {
            Err(failure) => {
                json!({ "node": *probe.address, "role": role(probe), "unreachable": *failure.message })
            }
            Ok(server) => json!({
                "node": *probe.address,
                "role": role(probe),
                "version": *server.version,
                "run_id": *server.run_id,
                "round_trip_ms": server.round_trip.as_micros() as f64 / 1e3,
                "clock_offset_ms": server.clock_offset_us as f64 / 1e3,
                "eviction": server.eviction.as_deref(),
                "appendonly": server.append_only.as_deref(),
                "appendfsync": server.fsync.as_deref(),
                "marker": self.marker(probe),
                "key_prefixes": self.key_prefixes(probe),
            }),
        };

        if let Some(placement) = self.details.placements.get(&probe.address) {
            object["primary"] = json!(*placement.primary);
        }
        if probe.votes
            && let Some(id) = self.details.cluster_ids.get(&probe.address)
        {
            object["cluster_id"] = json!(id.to_string());
        }
        object
    }

    fn key_prefixes(&self, probe: &ServerFacts) -> Vec<&str> {
        match self.details.prefixes.get(&probe.address) {
            Some(prefixes) if probe.votes => prefixes.iter().map(|prefix| &**prefix).collect(),
            _ => Vec::new(),
        }
    }

    fn marker(&self, probe: &ServerFacts) -> &'static str {
        if !probe.votes {
            ""
        } else if self.details.standby.contains(&probe.address) {
            "standby"
        } else {
            marker_text(&probe.node.membership)
        }
    }

    /// Returns the verdicts, the table of servers, the notes, the findings and a summary.
    pub(super) fn text(&self) -> String {
        let mut lines = self.verdicts.to_vec();
        lines.extend(self.table());
        for ServerFacts { address, .. } in self.servers {
            if let Some(placement) = self.details.placements.get(address) {
                lines.push(format!("{address} is on the primary {}", placement.primary));
            }
        }

        lines.extend_from_slice(self.notes);
        let findings = finding_lines(self.findings);
        let summary = self.summary(findings.len());
        lines.extend(findings);
        lines.push(summary);
        lines.join("\n")
    }

    fn table(&self) -> Vec<String> {
        let mut lines = vec![format!(
            "{:<6} {:<24} {:<14} {:>10} {:>11} {:<12} {:<12} RECORD",
            "ROLE", "NODE", "VERSION", "ROUND TRIP", "CLOCK", "EVICTION", "PERSISTENCE"
        )];
        for probe in self.servers {
            let line = format!(
                "{:<6} {} {}",
                role(probe),
                pad(&probe.address, 24),
                self.status_columns(probe)
            );
            lines.push(line.trim_end().to_owned());
        }
        lines
    }

    fn status_columns(&self, probe: &ServerFacts) -> String {
        let server = match &probe.server {
            Ok(server) => server,
            Err(_) if self.details.placements.contains_key(&probe.address) => {
                return "cannot vote: see below".to_owned();
            }
            Err(_) => return "unreachable: see below".to_owned(),
        };

        let marker = match probe.node.membership {
            // JSON keeps `foreign`. Text uses the state name of `redlockd nodes`.
            MembershipStatus::Foreign(_) if probe.votes => "unfit",
            _ => self.marker(probe),
        };
        format!(
            "{:<14} {:>10} {:>11} {:<12} {:<12} {marker}",
            server.version,
            format_latency(server.round_trip),
            format_clock_offset(server.clock_offset_us),
            server.eviction.as_deref().unwrap_or("unknown"),
            persistence(server)
        )
    }

    fn summary(&self, findings: usize) -> String {
        let mut text = match findings {
            0 => "no findings".to_owned(),
            1 => "1 finding".to_owned(),
            count => format!("{count} findings"),
        };
        if !self.findings.is_empty() && self.has_passed {
            text.push_str(", which this configuration accepts");
        }

        if preflight::has_no_records(self.servers) && self.needs_bootstrap {
            text.push_str(
                "; no node holds redlockd's cluster membership data, so the cluster is new or has lost all its \
                 data. If it is new, run `redlockd bootstrap`",
            );
        }
        text
    }
}

/// Returns one line for each distinct finding, which lists all servers that have it.
pub(super) fn finding_lines<'a>(findings: impl IntoIterator<Item = &'a Finding>) -> Vec<String> {
    let findings = Vec::from_iter(findings);
    let keys =
        findings.iter().map(|it| (it.check.name(), it.rating.severity(), &it.value, &it.advice));

    let lines = shared_reasons::positions_by_key(keys).into_iter().map(|positions| {
        let nodes = shared_reasons::list_once(positions.iter().map(|at| &*findings[*at].node));
        Finding { node: nodes.into(), ..findings[positions[0]].clone() }.to_string()
    });
    lines.collect()
}

fn role(probe: &ServerFacts) -> &'static str {
    if probe.votes { "lock" } else { "fence" }
}

fn persistence(server: &ServerProperties) -> &str {
    match (server.append_only.as_deref(), server.fsync.as_deref()) {
        (Some("yes"), Some(fsync)) => fsync,
        // The `save` setting is not read, so the server may still write snapshots.
        (Some("no"), _) => "no-aof",
        _ => "unknown",
    }
}

fn marker_text(marker: &MembershipStatus) -> &'static str {
    match marker {
        MembershipStatus::None => "none",
        MembershipStatus::Member => "votes",
        MembershipStatus::Joining(_) => "quarantined",
        MembershipStatus::Foreign(_) => "foreign",
    }
}

fn finding_json(finding: &Finding) -> Value {
    json!({
        "finding": finding.check.name(),
        "severity": finding.rating.severity().as_str(),
        "node": *finding.node,
        "value": finding.value,
        "advice": finding.advice,
    })
}
