//! Runs the randomized simulation for many seeds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use redlockd_engine::membership::FencingCounterKind;

use crate::faults::SevereFault;
use crate::oracle::history::{History, ObservedEventKind, RunTotals};
use crate::oracle::{Assumptions, Violation, overlaps, stale_writes_accepted};
use crate::run::{self, RunResult};
use crate::sample_size::sample_of;
use crate::{ended_quarantines, evictions};

/// The number of seeds to run if `SIM_SEEDS` is unset. `make prove-simulation` runs many more.
const DEFAULT_SEEDS: u64 = 100;

/// The number of baseline runs for each run with a given severe fault.
const SEVERE_FAULT_DIVISOR: u64 = 10;

/// The number of baseline runs for each run with prefix migrations, and with a changing deployment.
const MIGRATION_DIVISOR: u64 = 4;

/// The number of runs from which every kind of outcome is expected to occur.
const MIN_RUNS_FOR_COVERAGE: u64 = 100;

/// The counter types. Every seed runs once with each.
pub const COUNTER_KINDS: [FencingCounterKind; 2] =
    [FencingCounterKind::Designated, FencingCounterKind::Quorum];

/// Parses the environment variable `name` as a number. Returns `None` if it is unset.
pub fn env_number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}

/// The aggregated results of many simulated runs.
#[derive(Default)]
pub struct RunStatistics {
    runs: u64,
    /// The number of runs with at least ten grants.
    busy: u64,
    tally: RunTotals,
    losses: BTreeMap<&'static str, usize>,
    faults: usize,
    /// The number of session events of each type.
    words: BTreeMap<ObservedEventKind, usize>,
    /// The number of stale writes that the register accepted.
    stale_taken: usize,
    overlaps: usize,
    /// The number of completed prefix migrations.
    moved: u64,
    /// The number of runs with overlapping leases.
    overlapping: u64,
    events: BTreeSet<String>,
    pub failed: Vec<(u64, &'static str, String)>,
    /// One CSV line per run: hash, grants, failed acquires, rejected stale writes and faults.
    seeds: BTreeMap<(u64, &'static str), String>,
}

impl RunStatistics {
    fn add(&mut self, seed: u64, counter: FencingCounterKind, judged: &RunResult) {
        let tally = judged.history.tally();
        let faults = judged.history.faults.len();
        let RunTotals { grants, losses, refused_writes, .. } = tally;
        let kind = counter.as_str();
        let line = format!(
            "{seed},{kind},{},{grants},{losses},{refused_writes},{faults}",
            judged.history.hash()
        );
        self.seeds.insert((seed, kind), line);

        self.runs += 1;
        self.busy += u64::from(tally.grants >= 10);
        self.tally.grants += tally.grants;
        self.tally.losses += tally.losses;
        self.tally.writes += tally.writes;
        self.tally.refused_writes += tally.refused_writes;
        self.faults += faults;

        for (why, count) in &judged.history.losses {
            *self.losses.entry(why).or_default() += count;
        }
        for word in &judged.history.session_events {
            *self.words.entry(word.kind).or_default() += 1;
        }

        self.stale_taken += stale_writes_accepted(&judged.history);
        let overlaps = overlaps(&judged.history);
        self.overlaps += overlaps;
        self.overlapping += u64::from(overlaps > 0);
        self.moved += judged.history.moved;
        self.events.extend(judged.events.iter().cloned());

        if let Some(violation) = judged.violations.first() {
            self.failed.push((seed, kind, violation.to_string()));
        }
    }
}

/// Returns the first seed to run, from `SIM_FIRST`. `.ci/run` varies it.
fn first_seed() -> u64 {
    env_number("SIM_FIRST").unwrap_or(1)
}

/// Runs `count` consecutive seeds, starting at the first seed.
fn run_some(count: u64, variant: RunVariant) -> RunStatistics {
    let first = first_seed();
    run_all(first, first + count - 1, variant)
}

/// Runs the seeds `from..=to` on all processors.
pub fn run_all(from: u64, to: u64, variant: RunVariant) -> RunStatistics {
    let next = AtomicU64::new(from);
    let sum = Mutex::new(RunStatistics::default());
    let threads = std::thread::available_parallelism().map_or(1, usize::from);

    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed > to {
                        break;
                    }
                    for counter in COUNTER_KINDS {
                        let judged = run_one(seed, counter, variant);
                        sum.lock().unwrap().add(seed, counter, &judged);
                    }
                }
            });
        }
    });

    sum.into_inner().unwrap()
}

/// The type of random run to execute for a seed.
#[derive(Clone, Copy, Debug)]
pub enum RunVariant {
    /// A run with baseline faults and an optional severe fault.
    Faults(Option<SevereFault>),
    /// A run with prefix migrations between two node groups.
    Migrations,
    /// A run with failovers, several key prefixes and changes of the stored settings.
    Deployments,
    /// A run with two clusters and a proxy whose list of servers is wrong.
    StrayProxy,
    /// A run with restarts and failovers under either data loss policy.
    Maintenance,
    /// A run with a total data loss, a wrong address or a wrong flag, from which every proxy must heal.
    Healing,
    /// A run on servers that evict keys, under either data loss policy.
    Evictions,
    /// A run in which servers evict long holds of every kind, and restart.
    EvictedHolds,
    /// A run in which an operator ends the quarantines after restarts.
    EndedQuarantines,
}

/// The run variant with only baseline faults.
const BASELINE: RunVariant = RunVariant::Faults(None);

impl RunVariant {
    fn run(self, seed: u64, counter: FencingCounterKind, verbose: bool) -> RunResult {
        match self {
            Self::Faults(breakage) => run::random(seed, counter, breakage, verbose),
            Self::Migrations => run::random_with_migrations(seed, counter, verbose),
            Self::StrayProxy => crate::stray_proxy::random(seed, counter, verbose),
            Self::Maintenance => crate::maintenance::random(seed, counter, verbose),
            Self::Healing => crate::healing::random(seed, counter, verbose),
            Self::Evictions => evictions::random(seed, counter, verbose),
            Self::EvictedHolds => evictions::holds::random(seed, counter, verbose),
            Self::EndedQuarantines => ended_quarantines::random(seed, counter, verbose),
            Self::Deployments => crate::deployments::random(seed, counter, verbose),
        }
    }
}

/// Runs one seed, and reports a panic as a violation.
pub fn run_one(seed: u64, counter: FencingCounterKind, variant: RunVariant) -> RunResult {
    std::panic::catch_unwind(|| variant.run(seed, counter, false)).unwrap_or_else(|_| RunResult {
        history: History::default(),
        events: BTreeSet::new(),
        violations: vec![Violation { invariant: "panic", what: "see above".to_owned() }],
    })
}

fn replay(seed: u64, variant: RunVariant) {
    let counter = match std::env::var("SIM_COUNTER") {
        Ok(kind) => FencingCounterKind::parse(&kind)
            .unwrap_or_else(|| panic!("SIM_COUNTER={kind}: it is designated or quorum")),
        Err(_) => FencingCounterKind::Designated,
    };

    let judged = variant.run(seed, counter, true);
    judged.history.lines().iter().for_each(|line| println!("{line}"));
    println!("SIM_SEED={seed} hash {} {:?}", judged.history.hash(), judged.history.tally());

    assert!(judged.violations.is_empty(), "SIM_SEED={seed}: {:#?}", judged.violations);
}

impl RunStatistics {
    /// Returns a human-readable summary of the statistics.
    fn summary(&self) -> String {
        let RunTotals { grants, writes, refused_writes, .. } = self.tally;
        let losses: Vec<String> =
            self.losses.iter().map(|(why, count)| format!("{count} {why}")).collect();
        let words: Vec<String> =
            self.words.iter().map(|(said, count)| format!("{count} {said:?}")).collect();

        format!(
            "{} runs, {} with ten grants or more; {grants} leases, {} overlaps; {writes} writes, {refused_writes} stale ones \
             refused, {} taken; {} faults; attempts without a grant: {}; words of sessions: {}",
            self.runs,
            self.busy,
            self.overlaps,
            self.stale_taken,
            self.faults,
            losses.join(", "),
            words.join(", ")
        )
    }

    /// Writes one CSV line per run to `target/sim`. The same code always produces the same file.
    fn write_csv(&self, name: &str) -> std::path::PathBuf {
        let directory = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("sim");
        std::fs::create_dir_all(&directory).unwrap();

        let head = "seed,counter,hash,grants,losses,refused_stale_writes,faults".to_owned();
        let lines: Vec<String> =
            std::iter::once(head).chain(self.seeds.values().cloned()).collect();
        let file = directory.join(format!("{name}.csv"));
        std::fs::write(&file, lines.join("\n") + "\n").unwrap();
        file
    }

    /// Panics if any run had a violation, or if the runs did too little to be meaningful.
    fn assert_passed(&self, breakage: Option<SevereFault>) {
        if let Some((seed, kind, violation)) = self.failed.iter().min() {
            let replay =
                breakage.map_or_else(String::new, |breakage| format!(" SIM_BREAKS={breakage:?}"));
            panic!(
                "SIM_SEED={seed} SIM_COUNTER={kind}{replay}: {violation} ({} of {} runs failed)",
                self.failed.len(),
                self.runs
            );
        }

        // A few runs need not cover every outcome.
        if self.runs < MIN_RUNS_FOR_COVERAGE {
            return;
        }

        assert!(
            self.busy * 100 >= self.runs * 95,
            "only {} of {} runs granted ten leases",
            self.busy,
            self.runs
        );
        assert!(self.tally.refused_writes > 0, "no seed refused a stale write");
        assert!(self.tally.losses > 0, "nobody ever lost");

        let occurred = |said| self.words.get(&said).is_some_and(|count| *count > 0);
        let lost = [
            ObservedEventKind::Lost { not_held: false },
            ObservedEventKind::Lost { not_held: true },
        ]
        .map(occurred);
        let all = [
            ObservedEventKind::Granted,
            ObservedEventKind::Adopted,
            ObservedEventKind::Renewed,
            ObservedEventKind::AtRisk,
            ObservedEventKind::Released,
        ]
        .map(occurred);
        assert!(
            lost.contains(&true) && !all.contains(&false),
            "some session event types never occurred: {:?}",
            self.words
        );
    }
}

fn wanted_seeds() -> u64 {
    env_number("SIM_SEEDS").unwrap_or(sample_of(DEFAULT_SEEDS))
}

#[test]
fn every_guarantee_holds_under_baseline_faults() {
    match env_number("SIM_SEED") {
        Some(seed) if std::env::var_os("SIM_BREAKS").is_none() => replay(seed, BASELINE),
        Some(_) => {}
        None => {
            let sum = run_some(wanted_seeds(), BASELINE);
            println!("from seed {}: {}", first_seed(), sum.summary());
            println!("every seed: {}", sum.write_csv("hold").display());
            sum.assert_passed(None);
            assert_eq!(sum.overlaps, 0);
        }
    }
}

/// All guarantees hold while prefixes migrate between two node groups and back.
#[test]
fn every_guarantee_holds_during_prefix_migrations() {
    if let Some(seed) = env_number("SIM_SEED") {
        if std::env::var("SIM_BREAKS").is_ok_and(|breaks| breaks == "moves") {
            replay(seed, RunVariant::Migrations);
        }
        return;
    }

    let sum = run_some(wanted_seeds().div_ceil(MIGRATION_DIVISOR), RunVariant::Migrations);
    println!("{}; names moved {} times", sum.summary(), sum.moved);

    if let Some((seed, kind, violation)) = sum.failed.iter().min() {
        panic!(
            "SIM_SEED={seed} SIM_COUNTER={kind} SIM_BREAKS=moves: {violation} ({} of {} runs failed)",
            sum.failed.len(),
            sum.runs
        );
    }

    assert_eq!(sum.overlaps, 0);
    assert!(
        sum.runs < MIN_RUNS_FOR_COVERAGE || sum.moved * 4 > sum.runs,
        "names moved {} times in {} runs",
        sum.moved,
        sum.runs
    );
}

/// Runs seeds of `variant` and requires that all pass, or replays one if `SIM_BREAKS` is `name`.
fn check_variant(variant: RunVariant, name: &str) -> RunStatistics {
    if let Some(seed) = env_number("SIM_SEED") {
        if std::env::var("SIM_BREAKS").is_ok_and(|breaks| breaks == name) {
            replay(seed, variant);
        }
        return RunStatistics::default();
    }

    let sum = run_some(wanted_seeds().div_ceil(MIGRATION_DIVISOR), variant);
    println!("{}", sum.summary());
    for (seed, kind, violation) in &sum.failed {
        println!("FAILED SIM_SEED={seed} SIM_COUNTER={kind} SIM_BREAKS={name}: {violation}");
    }

    assert!(sum.failed.is_empty(), "{} of {} runs failed", sum.failed.len(), sum.runs);
    assert!(
        sum.runs < 20 || sum.busy * 2 > sum.runs,
        "only {} of {} runs granted ten leases",
        sum.busy,
        sum.runs
    );
    sum
}

#[test]
fn a_stray_proxy_harms_only_itself() {
    check_variant(RunVariant::StrayProxy, "stray");
}

#[test]
fn every_correct_proxy_heals() {
    check_variant(RunVariant::Healing, "healing");
}

#[test]
fn maintenance_keeps_the_guarantees_of_each_policy() {
    check_variant(RunVariant::Maintenance, "maintenance");
}

#[test]
fn evictions_keep_the_guarantees_of_each_policy() {
    let sum = check_variant(RunVariant::Evictions, "evictions");
    if sum.runs >= evictions::SETUPS * COUNTER_KINDS.len() as u64 {
        assert_eq!(sum.events, evictions::expected_events());
    }
}

#[test]
fn evictions_neither_end_nor_revive_a_long_hold() {
    check_variant(RunVariant::EvictedHolds, "holds");
}

#[test]
fn an_ended_quarantine_exposes_only_lost_locks() {
    let sum = check_variant(RunVariant::EndedQuarantines, "quarantines");
    if sum.runs >= ended_quarantines::RUNS_FOR_COVERAGE {
        assert_eq!(sum.events, ended_quarantines::expected_events());
    }
}

/// Exclusion, token order and finality survive failovers, restarts and interrupted changes.
#[test]
fn every_guarantee_holds_while_the_deployment_changes() {
    check_variant(RunVariant::Deployments, "deployment");
}

/// Mutual exclusion survives data loss and clock steps. Deleting lock keys breaks it, but fencing
/// tokens still protect the register.
///
/// After a majority restarts, the newest token may have been stored only on the restarted nodes.
/// Their counters must therefore restart from the current time, not from the highest value left.
#[test]
fn quarantine_and_tokens_protect_against_severe_faults() {
    if let Some(seed) = env_number("SIM_SEED") {
        let breaks = std::env::var("SIM_BREAKS").unwrap_or_default();
        let variants = [
            "moves",
            "deployment",
            "stray",
            "maintenance",
            "healing",
            "evictions",
            "holds",
            "quarantines",
        ];
        if variants.contains(&breaks.as_str()) {
            return;
        }

        let wanted =
            SevereFault::ALL.into_iter().find(|(breakage, _)| format!("{breakage:?}") == breaks);
        let wanted = wanted.map(|(breakage, _)| breakage);
        assert!(
            wanted.is_some() || breaks.is_empty(),
            "SIM_BREAKS={breaks}: it is one of {:?}",
            SevereFault::ALL
        );
        return wanted.map_or((), |breakage| replay(seed, RunVariant::Faults(Some(breakage))));
    }

    let seeds = wanted_seeds().div_ceil(SEVERE_FAULT_DIVISOR);
    println!(
        "| once to three times in a run | runs | with two holders at once | leases | overlaps | stale writes refused | taken |"
    );
    println!("| --- | --- | --- | --- | --- | --- | --- |");

    let mut broken = 0;
    for (breakage, what) in SevereFault::ALL {
        let sum = run_some(seeds, RunVariant::Faults(Some(breakage)));
        let grants = sum.tally.grants;
        let refused = sum.tally.refused_writes;
        let taken = sum.stale_taken;
        println!(
            "| {what} | {} | {} | {grants} | {} | {refused} | {taken} |",
            sum.runs, sum.overlapping, sum.overlaps
        );

        sum.write_csv(&format!("{breakage:?}"));
        sum.assert_passed(Some(breakage));
        broken += if breakage.assumptions() == Assumptions::Broken { sum.overlaps } else { 0 };
    }

    // A small sample can miss the overlap that shows that the oracle works.
    let overlaps_in = |seed| {
        run_all(seed, seed, RunVariant::Faults(Some(SevereFault::MajorityLosesKeys))).overlaps > 0
    };
    assert!(broken > 0 || (2..DEFAULT_SEEDS).any(overlaps_in), "nothing was broken");
}

#[test]
fn a_seed_always_produces_the_same_history() {
    let hashes = || -> Vec<String> {
        (1..=1 + sample_of(4))
            .map(|seed| {
                run::random(seed, COUNTER_KINDS[seed as usize % 2], None, false).history.hash()
            })
            .collect()
    };

    let here = hashes();
    assert_eq!(here, hashes());
    // A new thread has its own Lua interpreter.
    assert_eq!(here, std::thread::spawn(hashes).join().unwrap());

    let different: BTreeSet<&String> = here.iter().collect();
    assert_eq!(different.len(), here.len());
}
