//! States the outcome of a run in plain words, at the start of both reports.

use clap::ValueEnum;

use super::bottleneck;
use super::labels::{self, clients, counted, number};
use super::paragraph::Paragraph;
use crate::results::{BenchResults, ErrorCount, LatencySummary, Outage, ShardFault};
use crate::stats::saturation::MissedCycles;
use crate::targets::BenchTarget;

/// Returns whether the run completed and met its requirements.
pub fn has_passed(results: &BenchResults) -> bool {
    let is_safe = results.checks.violation_count() == 0;
    is_safe && results.problems.is_empty() && results.run.ended_early.is_none()
}

/// Returns the verdict, the measurements, the outages, the bottlenecks, the safety checks and the
/// targets' names.
pub fn paragraphs(results: &BenchResults) -> Vec<Paragraph> {
    let run = &results.run;
    let mut paragraphs = vec![verdict(results)];
    let warning = build_warning(run.optimized, run.unoptimized_proxy);
    paragraphs.extend(warning.map(|warning| Paragraph::new(warning, vec![])));

    let lists = [
        ("Measured in cycles, each of which acquires and releases a lock:", measurements(results)),
        ("Outages and failovers, in seconds since the start:", outages(results)),
    ];
    let lists = lists.into_iter().filter(|(_, items)| !items.is_empty());
    paragraphs.extend(lists.map(|(text, items)| Paragraph::new(text, items)));

    paragraphs.extend(bottleneck::paragraphs(results));
    paragraphs.push(checks(results));
    let targets = targets(results);
    if !targets.is_empty() {
        paragraphs.push(Paragraph::new("Targets:", targets));
    }
    paragraphs
}

/// Returns a warning that names the unoptimized programs, or `None` if there are none.
pub fn build_warning(optimized_generator: bool, unoptimized_proxy: bool) -> Option<String> {
    let programs = match (optimized_generator, unoptimized_proxy) {
        (true, false) => return None,
        (true, true) => "the proxy is",
        (false, false) => "the load generator is",
        (false, true) => "the load generator and the proxy are",
    };
    Some(format!(
        "These results are not meaningful, because {programs} unoptimized; use `make install` or \
         --profile dist"
    ))
}

fn verdict(results: &BenchResults) -> Paragraph {
    let violations = results.checks.violation_count();
    let failed = labels::failures(results).iter().map(|(_, error)| error.count).sum();
    let missed = missed_rates(results);
    let text = match &results.run.ended_early {
        _ if violations > 0 => format!("FAILED, with {violations} SAFETY VIOLATIONS:"),
        Some(reason) => format!("INCOMPLETE RESULTS: {reason}"),
        None if !has_passed(results) && missed.is_empty() => "FAILED:".to_owned(),
        None if !has_passed(results) => "FAILED, and the --rate was not sustained:".to_owned(),
        None if !missed.is_empty() => format!(
            "PASSED, but the --rate was not sustained. {} failed, and no safety check did.",
            if failed == 0 { "No request".to_owned() } else { counted(failed, "request") }
        ),
        None if failed == 0 => "PASSED: no request failed, and no safety check did.".to_owned(),
        None => {
            format!("PASSED with {}. No safety check failed.", counted(failed, "failed request"))
        }
    };

    let mut items = [&results.problems[..], &results.checks.lies].concat();
    // With `--strict`, a missed rate can already be one of the problems.
    items.extend(missed.into_iter().filter(|line| !results.problems.contains(line)));
    Paragraph::new(text, items)
}

/// Returns a sentence for each requested rate that a target did not sustain.
fn missed_rates(results: &BenchResults) -> Vec<String> {
    let mut lines = Vec::new();
    // A search exceeds its saturation point on purpose.
    for open in results.open_loop.iter().filter(|open| open.knee.is_none()) {
        for step in &open.steps {
            // The errors and delays of an outage say nothing about the rate.
            if let Some(reason) = &step.saturated
                && (!step.disrupted || MissedCycles::of_step(step).is_some())
            {
                lines.push(format!("{}: {reason}", labels::step(open, step)));
            }
        }
    }

    for fault in &results.faults {
        let before = MissedCycles::of_phase(&fault.before).map(|missed| ("before", missed));
        let overall = MissedCycles::of_fault(fault).map(|missed| ("all phases", missed));
        for (when, missed) in before.into_iter().chain(overall) {
            lines.push(format!("{}: {missed}", labels::phase(fault, when)));
        }
    }
    lines
}

fn measurements(results: &BenchResults) -> Vec<String> {
    let mut lines = Vec::new();
    for row in &results.rows {
        let outcome = outcome(row.pairs_per_s, &row.acquire, &row.errors, row.requests);
        lines.push(format!("{}, {}: {outcome}", row.target, clients(row.clients)));
    }

    for open in &results.open_loop {
        // Of a search, only the highest sustained rate matters.
        let knee = open.knee.as_ref().map(|knee| knee.pairs_per_s);
        for step in &open.steps {
            if knee.is_some_and(|rate| step.offered_per_s != rate || step.saturated.is_some()) {
                continue;
            }
            let outcome = outcome(step.achieved_per_s, &step.acquire, &step.errors, step.requests);
            let rate = match &step.saturated {
                None if knee.is_some() => "the highest sustained rate",
                None => "sustained",
                Some(_) if step.disrupted => "disrupted by an outage or failover",
                Some(_) => "not sustained",
            };
            lines.push(format!("{} ({rate}): {outcome}", labels::step(open, step)));
        }
    }

    for fault in &results.faults {
        let phase = &fault.during;
        let outcome = outcome(phase.pairs_per_s, &phase.acquire, &phase.errors, phase.requests);
        lines.push(format!("{} with {}: {outcome}", fault.target, fault.what));
    }
    lines
}

fn outcome(rate: f64, acquire: &LatencySummary, errors: &[ErrorCount], requests: u64) -> String {
    let mut text = format!("{} cycles/s.", number(rate));
    if acquire.count > 0 {
        let [p50, p99] = [acquire.p50_ms, acquire.p99_ms].map(number);
        text += &format!(" Half of the acquires took up to {p50} ms, and 99% up to {p99} ms.");
    }

    // Old results files do not count the requests.
    let failed = ErrorCount::total(errors);
    if failed > 0 && requests > 0 {
        let percent = number(100.0 * failed as f64 / requests as f64);
        text += &format!(" {failed} of {requests} requests ({percent}%) failed.");
    }
    text
}

/// Describes the outages of the targets and the faults of the shards, in the order of their start.
fn outages(results: &BenchResults) -> Vec<String> {
    let mut lines: Vec<_> =
        results.outages.iter().map(|outage| (outage.began_s, outage_line(outage))).collect();
    for shard in &results.shards {
        lines.extend(shard.faults.iter().map(|it| (it.began_s, fault_line(shard.shard, it))));
    }

    lines.sort_by(|one, other| one.0.total_cmp(&other.0));
    lines.into_iter().map(|(began_s, line)| format!("{began_s:.1} s, {line}")).collect()
}

fn outage_line(outage: &Outage) -> String {
    format!(
        "{}: unavailable for {:.1} s{}, with {}. First error: {}",
        outage.target,
        outage.ended_s - outage.began_s,
        if outage.recovered { "" } else { " until the end of its window" },
        counted(outage.failed_acquires, "failed acquire"),
        Vec::from_iter(outage.cause.lines().map(str::trim)).join("; "),
    )
}

fn fault_line(shard: u32, fault: &ShardFault) -> String {
    let ShardFault { what, target, began_s, .. } = fault;
    let recovery = fault.recovered_s.map_or("no recovery".to_owned(), |recovered_s| {
        format!("recovered within {:.1} s", recovered_s - began_s)
    });
    format!("shard {shard}, during {target}: {what}; {recovery}")
}

fn checks(results: &BenchResults) -> Paragraph {
    let checks = &results.checks;
    let mut items = vec![
        format!("{} grants overlapped another client's lease.", checks.overlaps),
        format!(
            "{} of {} fencing tokens did not increase.",
            checks.tokens_not_rising, checks.tokens
        ),
        format!("{} responses were invalid.", checks.senseless_answers),
    ];
    if checks.grants > 0 && !clients_share_locks(results) {
        items[0] += " No two clients shared a lock, so this run did not test mutual exclusion. To \
                     test it, run several clients with --names uniform:4 --hold 5ms.";
    }
    if checks.servers_swept > 0 {
        let nodes = counted(checks.servers_swept, "node check");
        items.push(format!("{} lock keys were left over in {nodes}.", checks.keys_left));
    }
    if checks.set_nx_grants > 0 {
        items.push(format!(
            "Counted separately, set-nx gave {} double grants in {} grants.",
            checks.set_nx_double_grants, checks.set_nx_grants
        ));
    }
    Paragraph::new(format!("Checked: {} grants of {} locks.", checks.grants, checks.names), items)
}

/// Returns whether any measurement had several clients that chose among the same locks.
fn clients_share_locks(results: &BenchResults) -> bool {
    !["distinct", "new"].contains(&results.run.load.names.as_str())
        && labels::targets(results).any(|(_, clients)| clients > 1)
}

/// Explains the name of each measured target.
fn targets(results: &BenchResults) -> Vec<String> {
    let explain = |target: &BenchTarget| {
        labels::targets(results).find(|(name, _)| *name == target.name())?;
        Some(format!("{}: {}", target.name(), target.to_possible_value()?.get_help()?))
    };
    BenchTarget::value_variants().iter().filter_map(explain).collect()
}
