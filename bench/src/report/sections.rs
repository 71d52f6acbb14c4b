//! Arranges the results in the tables that both reports show.

use super::labels::{achieved, clients, counted, failures, number, phases, setup};
use super::table::MISSING;
use crate::results::{
    BenchResults, ClosedLoopResult, ErrorCount, FaultPhaseResult, FaultResult, GoalDirection,
    GoalStatus, OpenLoopResult, PerformanceGoal, RateStepResult, ShardResult,
};

/// A titled table with notes below it. Either can be empty.
#[derive(Default)]
pub struct Section {
    pub title: String,
    /// The number of leading columns that identify a row.
    pub labels: usize,
    pub head: Vec<&'static str>,
    pub rows: Vec<Vec<String>>,
    pub notes: Vec<String>,
}

/// A column's heading, and the function that formats its cells.
type Column<T> = (&'static str, fn(&T) -> String);

impl Section {
    /// Creates a table with one row for each of `items`. Omits the columns without a value, and
    /// the whole table if only its labels remain.
    fn new<T>(title: impl Into<String>, labels: usize, items: &[T], columns: &[Column<T>]) -> Self {
        let mut columns = columns.to_vec();
        columns.retain(|(_, cell)| items.iter().any(|item| cell(item) != MISSING));
        if columns.len() <= labels {
            return Self::default();
        }

        let cells = |item| columns.iter().map(|(_, cell)| cell(item)).collect();
        Self {
            title: title.into(),
            labels,
            head: columns.iter().map(|(heading, _)| *heading).collect(),
            rows: items.iter().map(cells).collect(),
            notes: Vec::new(),
        }
    }
}

/// Returns the sections that have any content.
pub fn all(results: &BenchResults) -> Vec<Section> {
    let mut sections = vec![goals(&results.aims)];
    sections.extend(closed_loop(&results.rows));
    sections.extend(results.open_loop.iter().map(open_loop));
    sections.extend(results.faults.iter().map(fault));
    sections.extend([shards(&results.shards), errors(results)]);

    sections.retain(|section| !section.rows.is_empty() || !section.notes.is_empty());
    sections
}

fn whole(value: f64) -> String {
    if value.is_finite() { format!("{value:.0}") } else { MISSING.to_owned() }
}

fn optional<T>(value: Option<T>, format: impl FnOnce(T) -> String) -> String {
    value.map_or_else(|| MISSING.to_owned(), format)
}

/// Formats the range of a figure over several windows. A single window has none.
fn range(least: Option<f64>, most: Option<f64>, format: fn(f64) -> String) -> String {
    let range = least.zip(most).filter(|(least, most)| least != most);
    optional(range, |(least, most)| format!("{}..{}", format(least), format(most)))
}

fn mib(kib: Option<u64>) -> String {
    optional(kib, |kib| format!("{:.1}", kib as f64 / 1024.0))
}

fn goals(goals: &[PerformanceGoal]) -> Section {
    let columns: &[Column<PerformanceGoal>] = &[
        ("metric", |goal| match goal.unit.as_str() {
            "" => goal.what.clone(),
            unit => format!("{}, {unit}", goal.what),
        }),
        ("required", |goal| bound(goal.floor, goal.better)),
        ("goal", |goal| bound(goal.aim, goal.better)),
        ("measured", |goal| optional(goal.measured, number)),
        ("min..max", |goal| range(goal.least, goal.most, number)),
        ("", |goal| status(goal.verdict()).to_owned()),
    ];
    Section::new("Performance goals (ratios compare adjacent windows)", 1, goals, columns)
}

fn bound(bound: Option<f64>, better: GoalDirection) -> String {
    let operator = if better == GoalDirection::Higher { ">=" } else { "<=" };
    optional(bound, |bound| format!("{operator} {bound}"))
}

fn status(status: GoalStatus) -> &'static str {
    match status {
        GoalStatus::GoalMet => "goal met",
        GoalStatus::RequiredMet => "requirement met",
        GoalStatus::Missed => "MISSED",
        GoalStatus::NotMeasured => "not measured",
    }
}

fn closed_loop(rows: &[ClosedLoopResult]) -> [Section; 5] {
    let labels: [Column<ClosedLoopResult>; 2] = [
        ("target", |row| format!("{}{}", row.target, setup(&row.setup))),
        ("clients", |row| row.clients.to_string()),
    ];
    let table = |title: &str, columns: &[Column<ClosedLoopResult>]| {
        Section::new(title, labels.len(), rows, &[&labels, columns].concat())
    };

    let outcome: &[Column<ClosedLoopResult>] = &[
        ("cycles/s", |row| whole(row.pairs_per_s)),
        ("p50 ms", |row| number(row.latency.p50_ms)),
        ("p99 ms", |row| number(row.latency.p99_ms)),
        ("acquire p99", |row| number(row.acquire.p99_ms)),
        ("contended", |row| row.contended.to_string()),
        ("errors", |row| ErrorCount::total(&row.errors).to_string()),
    ];
    let comparison: &[Column<ClosedLoopResult>] = &[
        ("min..max/s", |row| range(Some(row.pairs_per_s_least), Some(row.pairs_per_s_most), whole)),
        ("vs. rslock", |row| optional(row.ratio_to_rslock, number)),
    ];
    let fairness: &[Column<ClosedLoopResult>] = &[
        ("p99.9 ms", |row| number(row.latency.p999_ms)),
        ("p99.99 ms", |row| number(row.latency.p9999_ms)),
        ("cycles per client", |row| {
            optional(row.fairness, |it| format!("{}..{}", it.least_pairs, it.most_pairs))
        }),
        ("Jain's index", |row| optional(row.fairness, |fairness| number(fairness.jain))),
    ];
    let cpu: &[Column<ClosedLoopResult>] = &[
        ("total", |row| optional(row.cpu_us_per_pair, whole)),
        ("load generator", |row| optional(row.cpu.client_us_per_pair, whole)),
        ("proxy", |row| optional(row.cpu.proxy_us_per_pair, whole)),
        ("Redis", |row| optional(row.cpu.redis_us_per_pair, whole)),
        ("etcd", |row| optional(row.cpu.etcd_us_per_pair, whole)),
        ("proxy MiB", |row| mib(row.proxy_rss_kib)),
    ];
    let redis: &[Column<ClosedLoopResult>] = &[
        ("commands", |row| optional(row.redis.as_ref(), |it| number(it.commands_per_pair))),
        ("scripts", |row| optional(row.redis.as_ref(), |it| number(it.script_calls_per_pair))),
        ("bytes in", |row| optional(row.redis.as_ref(), |it| whole(it.bytes_in_per_pair))),
        ("bytes out", |row| optional(row.redis.as_ref(), |it| whole(it.bytes_out_per_pair))),
    ];

    [
        table("Closed-loop load: each client repeats an acquire/release cycle", outcome),
        table("Throughput across the measurement windows", comparison),
        table("Slowest cycles, and fairness among the clients (an index of 1 is even)", fairness),
        table("CPU time per cycle in microseconds, and memory (-: unused or remote)", cpu),
        table("Work per cycle on all Redis servers", redis),
    ]
}

fn open_loop(open: &OpenLoopResult) -> Section {
    let columns: &[Column<RateStepResult>] = &[
        ("offered/s", |step| whole(step.offered_per_s)),
        ("cycles/s", |step| whole(step.achieved_per_s)),
        ("p50 ms", |step| number(step.acquire.p50_ms)),
        ("p99 ms", |step| number(step.acquire.p99_ms)),
        ("p99.9 ms", |step| number(step.acquire.p999_ms)),
        ("max ms", |step| number(step.acquire.max_ms)),
        ("contended", |step| step.contended.to_string()),
        ("errors", |step| ErrorCount::total(&step.errors).to_string()),
        ("CPU us", |step| optional(step.cpu_us_per_pair, whole)),
    ];
    let OpenLoopResult { target, arrivals, clients, .. } = open;
    let title = format!("Open-loop load on {target}{}", setup(&open.setup));

    let mut notes = vec![format!(
        "Arrivals are {arrivals}, with up to {clients} cycles in flight. Latencies are those of \
         the acquire, from its scheduled start."
    )];
    for step in &open.steps {
        let rate = whole(step.offered_per_s);
        notes.extend(step.saturated.as_ref().map(|reason| match step.disrupted {
            true => {
                format!("An outage or failover disrupted the load at {rate} cycles/s: {reason}.")
            }
            false => format!("The target did not sustain {rate} cycles/s: {reason}."),
        }));
        if step.contended > 0 {
            notes.push(format!("At {rate} cycles/s, it {}.", achieved(step)));
        }
    }

    if let Some(knee) = &open.knee {
        let beyond = knee.not_carried_per_s.map(|rate| format!(", but not {rate:.0} cycles/s"));
        notes.push(format!(
            "Saturation point: the target sustained {:.0} cycles/s{}. A rate is sustained if {}.",
            knee.pairs_per_s,
            beyond.unwrap_or_default(),
            knee.rule
        ));
    }
    Section { notes, ..Section::new(title, 1, &open.steps, columns) }
}

fn fault(fault: &FaultResult) -> Section {
    let columns: &[Column<(&str, &FaultPhaseResult)>] = &[
        ("phase", |(when, _)| (*when).to_owned()),
        ("s", |(_, phase)| whole(phase.seconds)),
        ("cycles/s", |(_, phase)| whole(phase.pairs_per_s)),
        ("acquire p50 ms", |(_, phase)| number(phase.acquire.p50_ms)),
        ("p99 ms", |(_, phase)| number(phase.acquire.p99_ms)),
        ("max ms", |(_, phase)| number(phase.acquire.max_ms)),
        ("contended", |(_, phase)| phase.contended.to_string()),
        ("errors", |(_, phase)| ErrorCount::total(&phase.errors).to_string()),
        ("proxy MiB", |(_, phase)| mib(phase.proxy_rss_kib)),
    ];
    let rate = fault.offered_per_s.map_or(String::new(), |rate| format!(" at {rate:.0}/s"));
    let FaultResult { target, what, .. } = fault;
    let title = format!("Fault under load on {target}, {}{rate}: {what}", clients(fault.clients));

    let [throughput, p99] = [fault.throughput_ratio, fault.p99_ratio].map(number);
    let mut notes = vec![format!(
        "Ratios during fault vs. healthy: throughput {throughput}, acquire p99 {p99}"
    )];
    if let Some(count) = fault.double_grants.filter(|_| fault.kind.needs_cluster()) {
        notes.push(format!("Double grants, while another client's lease was valid: {count}"));
    }
    Section { notes, ..Section::new(title, 1, &Vec::from_iter(phases(fault)), columns) }
}

fn shards(shards: &[ShardResult]) -> Section {
    let columns: &[Column<ShardResult>] = &[
        ("shard", |shard| shard.shard.to_string()),
        ("primary", |shard| shard.primary.clone()),
        ("lock slots", |shard| {
            let slots = Vec::from_iter(shard.lock_slots.iter().map(u16::to_string));
            if slots.is_empty() { MISSING.to_owned() } else { slots.join(", ") }
        }),
        ("commands", |shard| optional(shard.commands, |count| count.to_string())),
        ("CPU s", |shard| optional(shard.cpu_s, number)),
        ("replica CPU s", |shard| optional(shard.replica_cpu_s, number)),
        ("faults", |shard| shard.faults.len().to_string()),
    ];
    Section::new("Shards of the Redis Cluster during the whole run", 1, shards, columns)
}

fn errors(results: &BenchResults) -> Section {
    let sentence = |(place, error): (String, &ErrorCount)| {
        // Further lines describe single nodes, and remain in the JSON results.
        let mut cause = error.example.lines().next().unwrap_or_default();
        // A message starts by repeating a part of its category.
        for part in error.kind.split(": ") {
            cause = cause.strip_prefix(&format!("{part}: ")).unwrap_or(cause);
        }

        let requests = counted(error.count, "request");
        format!("- {place}: {requests} failed ({}): {}.", error.kind, cause.trim_end_matches('.'))
    };
    Section {
        title: "Errors, with the first message of each category".to_owned(),
        notes: failures(results).into_iter().map(sentence).collect(),
        ..Section::default()
    }
}
