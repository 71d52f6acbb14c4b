//! Formats benchmark results as Markdown tables that are also readable in a terminal.

use super::labels::{achieved, clients, counted, failures, number, phases, setup};
use super::shards;
use super::table::{MISSING, markdown};
use crate::results::{
    BenchResults, ClosedLoopResult, ErrorCount, FaultResult, GoalDirection, GoalStatus,
    OpenLoopResult, PerformanceGoal, RateStepResult, RedisUsage, SafetyChecks, ShardResult,
};

/// Returns a warning line that names the unoptimized programs, or `None` if there are none.
pub fn build_warning(optimized_generator: bool, unoptimized_proxy: bool) -> Option<String> {
    let programs = match (optimized_generator, unoptimized_proxy) {
        (true, false) => return None,
        (true, true) => "the proxy is",
        (false, false) => "the load generator is",
        (false, true) => "the load generator and the proxy are",
    };
    Some(format!(
        "These results are not meaningful, because {programs} unoptimized; use `make install` or \
         --profile dist\n"
    ))
}

/// Formats all results of a run as text, starting with the performance goals.
pub fn text(results: &BenchResults) -> String {
    let parts = [
        build_warning(results.run.optimized, results.run.unoptimized_proxy).unwrap_or_default(),
        results
            .run
            .ended_early
            .as_ref()
            .map_or_else(String::new, |reason| format!("INCOMPLETE RESULTS: {reason}\n")),
        goals_table(&results.aims),
        rows(&results.rows),
        results.open_loop.iter().map(open_loop).collect::<Vec<_>>().join("\n"),
        results.faults.iter().map(fault).collect::<Vec<_>>().join("\n"),
        shard_table(&results.shards),
        errors(results),
        double_grants(&results.faults),
        checks(&results.checks),
    ];
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("\n")
}

fn goals_table(goals: &[PerformanceGoal]) -> String {
    if goals.is_empty() {
        return String::new();
    }

    let rows: Vec<Vec<String>> = goals.iter().map(goal_cells).collect();
    format!(
        "Performance goals (ratios compare adjacent measurement windows)\n\n{}",
        markdown(1, &["metric", "required", "goal", "measured", "min..max", ""], &rows)
    )
}

fn goal_cells(goal: &PerformanceGoal) -> Vec<String> {
    let spread = match (goal.least, goal.most) {
        (Some(least), Some(most)) => format!("{}..{}", number(least), number(most)),
        _ => String::new(),
    };
    let verdict = match goal.verdict() {
        GoalStatus::GoalMet => "goal met",
        GoalStatus::RequiredMet => "requirement met",
        GoalStatus::Missed => "MISSED",
        GoalStatus::NotMeasured => "not measured",
    };
    let what = if goal.unit.is_empty() {
        goal.what.clone()
    } else {
        format!("{}, {}", goal.what, goal.unit)
    };

    vec![
        what,
        bound_text(goal.floor, goal.better),
        bound_text(goal.aim, goal.better),
        goal.measured.map_or("-".to_owned(), number),
        spread,
        verdict.to_owned(),
    ]
}

fn bound_text(bound: Option<f64>, better: GoalDirection) -> String {
    match (bound, better) {
        (None, _) => "-".to_owned(),
        (Some(bound), GoalDirection::Higher) => format!(">= {bound}"),
        (Some(bound), GoalDirection::Lower) => format!("<= {bound}"),
    }
}

const OUTCOME_COLUMNS: [&str; 8] =
    ["target", "clients", "cycles/s", "p50 ms", "p99 ms", "acquire p99", "contended", "errors"];

const SPREAD_COLUMNS: [&str; 6] =
    ["target", "clients", "min..max/s", "vs. rslock", "p99.99 ms", "min / max client"];

const COST_COLUMNS: [&str; 6] =
    ["target", "clients", "CPU us", "client+proxy+servers", "commands", "bytes in + out"];

fn rows(rows: &[ClosedLoopResult]) -> String {
    if rows.is_empty() {
        return String::new();
    }

    format!(
        "Closed-loop load: each client repeats an acquire/release cycle\n\n{}\n\
         Spread among the windows, the cycles and the clients\n\n{}\n\
         CPU time in us and Redis traffic per cycle (-: not measured)\n\n{}",
        row_table(rows, &OUTCOME_COLUMNS, outcome_cells),
        row_table(rows, &SPREAD_COLUMNS, spread_cells),
        row_table(rows, &COST_COLUMNS, cost_cells),
    )
}

fn row_table(
    rows: &[ClosedLoopResult],
    head: &[&str],
    cells: fn(&ClosedLoopResult) -> Vec<String>,
) -> String {
    let mut table = Vec::new();
    for row in rows {
        let labels = vec![format!("{}{}", row.target, setup(&row.setup)), row.clients.to_string()];
        table.push([labels, cells(row)].concat());
    }
    markdown(2, head, &table)
}

fn outcome_cells(row: &ClosedLoopResult) -> Vec<String> {
    vec![
        whole(row.pairs_per_s),
        number(row.latency.p50_ms),
        number(row.latency.p99_ms),
        number(row.acquire.p99_ms),
        row.contended.to_string(),
        error_total(&row.errors),
    ]
}

fn spread_cells(row: &ClosedLoopResult) -> Vec<String> {
    let shared = row.fairness.filter(|fairness| fairness.most_pairs > 0);
    let fairness = shared.map(|fairness| fairness.least_pairs as f64 / fairness.most_pairs as f64);
    vec![
        format!("{:.0}..{:.0}", row.pairs_per_s_least, row.pairs_per_s_most),
        optional(row.ratio_to_rslock, number),
        number(row.latency.p9999_ms),
        optional(fairness, number),
    ]
}

fn cost_cells(row: &ClosedLoopResult) -> Vec<String> {
    let servers = row.cpu.redis_us_per_pair.or(row.cpu.etcd_us_per_pair);
    let shares = [row.cpu.client_us_per_pair, row.cpu.proxy_us_per_pair, servers];
    vec![
        optional(row.cpu_us_per_pair, whole),
        shares.map(|share| optional(share, whole)).join(" + "),
        optional(row.redis.as_ref(), |redis| number(redis.commands_per_pair)),
        optional(row.redis.as_ref(), bytes),
    ]
}

fn whole(value: f64) -> String {
    format!("{value:.0}")
}

fn optional<T>(value: Option<T>, format: impl FnOnce(T) -> String) -> String {
    value.map_or_else(|| MISSING.to_owned(), format)
}

fn error_total(errors: &[ErrorCount]) -> String {
    errors.iter().map(|error| error.count).sum::<u64>().to_string()
}

fn bytes(redis: &RedisUsage) -> String {
    format!("{:.0} + {:.0}", redis.bytes_in_per_pair, redis.bytes_out_per_pair)
}

/// Lists the error categories with their counts and first messages.
fn errors(results: &BenchResults) -> String {
    let errors = failures(results);
    if errors.is_empty() {
        return String::new();
    }

    let mut text = "Errors, with the first message of each category\n\n".to_owned();
    for (place, error) in errors {
        text += &format!("- {place}: {}\n", error_sentence(error));
    }
    text
}

fn error_sentence(error: &ErrorCount) -> String {
    // Further lines describe single nodes, and remain in the JSON results.
    let mut cause = error.example.lines().next().unwrap_or_default();
    // A message starts by repeating a part of its category.
    for part in error.kind.split(": ") {
        cause = cause.strip_prefix(&format!("{part}: ")).unwrap_or(cause);
    }

    let requests = counted(error.count, "request");
    format!("{requests} failed ({}): {}.", error.kind, cause.trim_end_matches('.'))
}

const STEP_COLUMNS: [&str; 9] = [
    "offered/s",
    "cycles/s",
    "p50 ms",
    "p99 ms",
    "p99.9 ms",
    "max ms",
    "contended",
    "errors",
    "CPU us",
];

fn step_cells(step: &RateStepResult) -> Vec<String> {
    vec![
        whole(step.offered_per_s),
        whole(step.achieved_per_s),
        number(step.acquire.p50_ms),
        number(step.acquire.p99_ms),
        number(step.acquire.p999_ms),
        number(step.acquire.max_ms),
        step.contended.to_string(),
        error_total(&step.errors),
        optional(step.cpu_us_per_pair, whole),
    ]
}

fn open_loop(open: &OpenLoopResult) -> String {
    let steps: Vec<Vec<String>> = open.steps.iter().map(step_cells).collect();
    let mut text = format!(
        "Open-loop load on {}{} ({} arrivals), up to {} cycles in flight\n\
         Latencies are those of the acquire, from its scheduled start\n\n{}\n",
        open.target,
        setup(&open.setup),
        open.arrivals,
        open.clients,
        markdown(1, &STEP_COLUMNS, &steps)
    );

    if open.steps.iter().all(|step| step.saturated.is_none()) {
        text += "The target sustained every rate.\n";
    }
    for step in &open.steps {
        if let Some(reason) = &step.saturated {
            text += &format!(
                "The target did not sustain {:.0} cycles/s: {reason}.\n",
                step.offered_per_s
            );
        }
        if step.contended > 0 {
            text += &format!("At {:.0} cycles/s, it {}.\n", step.offered_per_s, achieved(step));
        }
    }

    if let Some(knee) = &open.knee {
        let beyond = knee
            .not_carried_per_s
            .map_or(String::new(), |rate| format!(", but not {rate:.0} cycles/s"));
        text += &format!(
            "\nSaturation point: the target sustained {:.0} cycles/s{beyond}. A rate is sustained \
             if {}.\n",
            knee.pairs_per_s, knee.rule
        );
    }
    text
}

const PHASE_COLUMNS: [&str; 9] = [
    "phase",
    "s",
    "cycles/s",
    "acquire p50 ms",
    "p99 ms",
    "max ms",
    "contended",
    "errors",
    "proxy MiB",
];

fn fault(fault: &FaultResult) -> String {
    let mut rows = Vec::new();
    for (when, phase) in phases(fault) {
        rows.push(vec![
            when.to_owned(),
            whole(phase.seconds),
            whole(phase.pairs_per_s),
            number(phase.acquire.p50_ms),
            number(phase.acquire.p99_ms),
            number(phase.acquire.max_ms),
            phase.contended.to_string(),
            error_total(&phase.errors),
            optional(phase.proxy_rss_kib, |kib| format!("{:.1}", kib as f64 / 1024.0)),
        ]);
    }

    let rate = fault.offered_per_s.map_or(String::new(), |rate| format!(" at {rate:.0}/s"));
    format!(
        "Fault under load on {}, {}{rate}: {}\n\n{}\n\
         Ratios during fault vs. healthy: throughput {}, acquire p99 {}\n",
        fault.target,
        clients(fault.clients),
        fault.what,
        markdown(1, &PHASE_COLUMNS, &rows),
        number(fault.throughput_ratio),
        number(fault.p99_ratio),
    )
}

fn shard_table(results: &[ShardResult]) -> String {
    if results.is_empty() {
        return String::new();
    }

    let rows: Vec<Vec<String>> = results.iter().map(shards::cells).collect();
    let faults: String =
        shards::fault_lines(results).iter().map(|line| format!("- {line}\n")).collect();
    let gap = if faults.is_empty() { "" } else { "\n" };
    format!(
        "Shards of the Redis Cluster during the whole run\n\n{}{gap}{faults}",
        markdown(1, &shards::COLUMNS, &rows)
    )
}

/// Lists the double grants of each target under the faults of a Redis Cluster.
fn double_grants(faults: &[FaultResult]) -> String {
    let mut lines = String::new();
    for fault in faults {
        if fault.kind.needs_cluster()
            && let Some(count) = fault.double_grants
        {
            lines += &format!(
                "- {}, {} clients, {}: {count}\n",
                fault.target, fault.clients, fault.what
            );
        }
    }
    if lines.is_empty() {
        return lines;
    }
    format!("Double grants: locks granted while another client's lease was valid\n\n{lines}")
}

fn checks(checks: &SafetyChecks) -> String {
    let mut text = format!(
        "Checked: {} grants of {} locks with {} overlaps; {} fencing tokens with {} not \
         increasing; {} invalid responses; {} key checks ({} nodes in total) with {} leftover \
         keys\n",
        checks.grants,
        checks.names,
        checks.overlaps,
        checks.tokens,
        checks.tokens_not_rising,
        checks.senseless_answers,
        checks.sweeps,
        checks.servers_swept,
        checks.keys_left
    );

    if checks.set_nx_grants > 0 {
        text += &format!(
            "Checked separately: {} grants of set-nx with {} double grants\n",
            checks.set_nx_grants, checks.set_nx_double_grants
        );
    }

    if checks.violation_count() > 0 {
        text += &format!("{} SAFETY VIOLATIONS, including:\n", checks.violation_count());
        for violation in &checks.lies {
            text += &format!("  {violation}\n");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::FaultPhaseResult;

    #[test]
    fn report_has_all_sections_and_starts_with_goals() {
        let results: BenchResults =
            serde_json::from_str(include_str!("../../tests/sample-results.json")).unwrap();
        let text = text(&results);
        assert!(text.starts_with("Performance goals"), "{text}");
        for part in [
            "| unary ",
            "| etcd ",
            "Saturation point: ",
            "1 node of 5",
            "during fault vs. healthy",
            "Checked: ",
            "deadline exceeded",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
        assert!(!text.contains("VIOLATIONS"));
        for line in text.lines().filter(|line| line.starts_with('|')) {
            assert!(line.len() <= crate::output::MAX_WIDTH, "{line}");
        }
    }

    #[test]
    fn errors_from_every_test_type_are_listed() {
        let errors = |kind: &str| {
            vec![ErrorCount { kind: kind.to_owned(), count: 2, example: "this".to_owned() }]
        };
        let row = ClosedLoopResult {
            target: "unary".to_owned(),
            clients: 1,
            errors: errors("a"),
            ..ClosedLoopResult::default()
        };
        let step = RateStepResult {
            offered_per_s: 50.0,
            errors: errors("b"),
            ..RateStepResult::default()
        };
        let open = OpenLoopResult {
            target: "tonic".to_owned(),
            steps: vec![step],
            ..OpenLoopResult::default()
        };
        let during = FaultPhaseResult { errors: errors("c"), ..FaultPhaseResult::default() };
        let fault = FaultResult {
            target: "stream".to_owned(),
            clients: 8,
            what: "hung".to_owned(),
            during,
            ..FaultResult::default()
        };
        let results = BenchResults {
            rows: vec![row],
            open_loop: vec![open],
            faults: vec![fault],
            ..BenchResults::default()
        };
        let text = text(&results);
        for line in [
            "- unary, 1 client: 2 requests failed (a): this.",
            "- tonic at 50 cycles/s: 2 requests failed (b): this.",
            "- stream, 8 clients, during: hung: 2 requests failed (c): this.",
        ] {
            assert!(text.lines().any(|actual| actual == line), "{line}: {text}");
        }
    }

    #[test]
    fn safety_violations_are_prominent() {
        let broken = SafetyChecks {
            keys_left: 2,
            lies: vec!["2 keys".to_owned()],
            ..SafetyChecks::default()
        };
        assert!(
            checks(&broken).contains("2 SAFETY VIOLATIONS")
                && checks(&broken).ends_with("  2 keys\n")
        );
    }

    #[test]
    fn goal_row_shows_thresholds_and_status() {
        let aim = |measured| PerformanceGoal {
            what: "a over b".to_owned(),
            floor: Some(1.3),
            aim: Some(2.0),
            measured,
            ..PerformanceGoal::default()
        };
        let table = goals_table(&[aim(Some(1.9)), aim(None), aim(Some(1.0))]);
        let lines: Vec<&str> = table.lines().collect();
        assert!(
            lines[4].contains(">= 1.3 | >= 2 |     1.90 |          | requirement met"),
            "{table}"
        );
        assert!(lines[5].contains("not measured") && lines[6].contains("MISSED"), "{table}");
    }
}
