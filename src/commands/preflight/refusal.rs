//! Refuses a configuration with unsafe findings, and explains whether `--allow-unsafe` would help.

use redlock_types::shared_reasons;
use redlockd_engine::membership::preflight::{Check, Finding, Severity};

use super::printing::finding_lines;

/// Fails with the findings that are unsafe and not listed in `allow_unsafe`, and logs the others.
///
/// The error suggests `--allow-unsafe` only if that flag would let the proxy grant locks.
pub(super) fn refuse_unsafe<'a>(
    findings: impl IntoIterator<Item = &'a Finding>,
    has_spare_servers: bool,
) -> Result<(), String> {
    let findings = Vec::from_iter(findings);
    let (refused, tolerated): (Vec<&Finding>, Vec<_>) =
        findings.iter().partition(|finding| finding.rating.is_blocking());
    for line in finding_lines(tolerated) {
        tracing::warn!("{line}");
    }
    if refused.is_empty() {
        return Ok(());
    }

    // The name `foreign` would explain nothing here, and is never suggested for `--allow-unsafe`.
    let (foreign, others): (Vec<_>, Vec<_>) =
        refused.into_iter().partition(|finding| finding.check == Check::Foreign);
    let mut lines = shared_reasons::lines(foreign.iter().map(|finding| {
        (&finding.node, format!("{}. {}", finding.value.trim_end_matches('.'), finding.advice))
    }));
    lines.extend(finding_lines(others));

    let alternative = override_advice(&findings, has_spare_servers).unwrap_or_default();
    Err(format!(
        "{}\nrefusing this configuration because locks would not be safe; fix these findings{alternative}",
        lines.join("\n")
    ))
}

/// Returns the clause that suggests `--allow-unsafe`, or `None` if the flag is no remedy.
fn override_advice(findings: &[&Finding], has_spare_servers: bool) -> Option<String> {
    let unsafe_findings = findings.iter().filter(|it| it.rating.severity() == Severity::Unsafe);
    let mut checks = Vec::from_iter(unsafe_findings.map(|finding| finding.check));
    checks.sort_unstable_by_key(|check| check.name());
    checks.dedup_by_key(|check| check.name());

    // Allowing evictions also turns their detection off, so the error does not suggest it.
    if checks.contains(&Check::Eviction) {
        return None;
    }

    let mut effects = Vec::new();
    for check in &checks {
        effects.push(check.override_effect(has_spare_servers)?);
    }
    effects.dedup();

    Some(format!(
        " or pass --allow-unsafe {}, in which case {}",
        Vec::from_iter(checks.iter().map(|check| check.name())).join(","),
        effects.join(", and ")
    ))
}
