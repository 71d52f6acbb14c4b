//! Runs the randomized simulation for many seeds, and runs the mutation tests.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use redlockd_engine::membership::FencingCounterKind;

use crate::faults::SevereFault;
use crate::oracle::history::{History, ObservedEventKind, RunTotals};
use crate::oracle::{Assumptions, Violation, overlaps, stale_writes_accepted};
use crate::run::{self, RunResult};
use crate::sample_size::sample_of;

/// The number of seeds to run if `SIM_SEEDS` is unset. `make prove-sim` runs many more.
const DEFAULT_SEEDS: u64 = 100;

/// The number of baseline runs for each run with a given severe fault.
const SEVERE_FAULT_DIVISOR: u64 = 10;

/// The number of baseline runs for each run with prefix migrations, and with a changing deployment.
const MIGRATION_DIVISOR: u64 = 4;

/// The number of runs from which every kind of outcome is expected to occur.
const MIN_RUNS_FOR_COVERAGE: u64 = 100;

/// The counter types. Every seed runs once with each.
const COUNTER_KINDS: [FencingCounterKind; 2] =
    [FencingCounterKind::Designated, FencingCounterKind::Quorum];

/// Parses the environment variable `name` as a number. Returns `None` if it is unset.
pub fn env_number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}

/// The aggregated results of many simulated runs.
#[derive(Default)]
struct RunStatistics {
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
    failed: Vec<(u64, &'static str, String)>,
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
fn run_all(from: u64, to: u64, variant: RunVariant) -> RunStatistics {
    let (next, sum) = (AtomicU64::new(from), Mutex::new(RunStatistics::default()));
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
enum RunVariant {
    /// A run with baseline faults and an optional severe fault.
    Faults(Option<SevereFault>),
    /// A run with prefix migrations between two node groups.
    Migrations,
    /// A run with failovers, several key prefixes and changes of the stored settings.
    Deployments,
}

/// The run variant with only baseline faults.
const BASELINE: RunVariant = RunVariant::Faults(None);

impl RunVariant {
    fn run(self, seed: u64, counter: FencingCounterKind, verbose: bool) -> RunResult {
        match self {
            Self::Faults(breakage) => run::random(seed, counter, breakage, verbose),
            Self::Migrations => run::random_with_migrations(seed, counter, verbose),
            Self::Deployments => crate::deployments::random(seed, counter, verbose),
        }
    }
}

/// Runs one seed, and reports a panic as a violation.
fn run_one(seed: u64, counter: FencingCounterKind, variant: RunVariant) -> RunResult {
    std::panic::catch_unwind(|| variant.run(seed, counter, false)).unwrap_or_else(|_| RunResult {
        history: History::default(),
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

/// Exclusion, token order and finality survive failovers, restarts and interrupted changes.
#[test]
fn every_guarantee_holds_while_the_deployment_changes() {
    if let Some(seed) = env_number("SIM_SEED") {
        if std::env::var("SIM_BREAKS").is_ok_and(|breaks| breaks == "deployment") {
            replay(seed, RunVariant::Deployments);
        }
        return;
    }
    let sum = run_some(wanted_seeds().div_ceil(MIGRATION_DIVISOR), RunVariant::Deployments);
    println!("{}", sum.summary());
    for (seed, kind, violation) in &sum.failed {
        println!("FAILED SIM_SEED={seed} SIM_COUNTER={kind} SIM_BREAKS=deployment: {violation}");
    }
    assert!(sum.failed.is_empty(), "{} of {} runs failed", sum.failed.len(), sum.runs);
    assert!(
        sum.runs < 20 || sum.busy * 2 > sum.runs,
        "only {} of {} runs granted ten leases",
        sum.busy,
        sum.runs
    );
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
        if ["moves", "deployment"].contains(&breaks.as_str()) {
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
        let (grants, refused, taken) =
            (sum.tally.grants, sum.tally.refused_writes, sum.stale_taken);
        println!(
            "| {what} | {} | {} | {grants} | {} | {refused} | {taken} |",
            sum.runs, sum.overlapping, sum.overlaps
        );
        sum.write_csv(&format!("{breakage:?}"));
        sum.assert_passed(Some(breakage));
        broken += if breakage.assumptions() == Assumptions::Broken { sum.overlaps } else { 0 };
    }
    assert!(broken > 0, "nothing was broken");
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
    let different: std::collections::BTreeSet<&String> = here.iter().collect();
    assert_eq!(different.len(), here.len());
}

/// Mutation tests: the simulation must fail for every mutant and pass without one.
#[cfg(feature = "mutants")]
mod mutants {
    use std::iter::once;

    use redlockd_engine::mutants::{ALL, choose};

    use super::*;

    /// The number of seeds after which an undetected mutant counts as having survived.
    const MAX_SEEDS: u64 = 200;
    /// The number of seeds to run without a mutant.
    const UNMUTATED: u64 = 40;
    /// The number of seeds per batch. It is small because an early seed detects most mutants.
    const SEEDS_PER_BATCH: u64 = 2;

    /// The mutants that no scripted scenario detects, each with the seed of a random run that once did.
    ///
    /// That seed is tried first to save time. If it no longer detects the mutant, the search
    /// continues with all seeds.
    const KNOWN_SEEDS: &[(&str, u64)] = &[
        ("drift-ignored", 1),
        ("drift-of-the-wait-ignored", 29),
        ("elapsed-read-too-early", 1),
        ("too-late-is-granted", 7),
        ("unsent-set-is-sent", 5),
        ("grant-without-receiver-is-left", 9),
        ("release-overtakes-its-set", 10),
        ("missing-raise", 1),
        ("every-waiter-attempts", 2),
        ("handover-to-the-last-waiter", 2),
        ("broken-stream-releases", 1),
        ("broken-stream-is-renewed", 7),
        ("silent-client-is-renewed", 1),
        ("failed-renewal-counts", 3),
        ("max-hold-ignored", 1),
        ("grant-outlasts-max-hold", 1),
        ("close-does-not-release", 1),
        ("handover-beyond-the-slots", 4),
        ("handover-loses-its-release", 2),
        ("loss-is-reported-too-late", 3),
        ("slot-is-called-like-its-semaphore", 1),
        ("multi-key-token-is-not-stored", 1),
    ];

    /// The mutants that a scripted scenario detects with only some seeds, each with that scenario.
    const SEED_DEPENDENT: [(&str, &str); 9] = [
        ("batches-overlap-on-one-key", "release behind a resent SET"),
        ("token-retries-overlap", "lost token block"),
        ("native-count-ignores-the-base", "base above a used bucket"),
        ("either-half-commits", "competing removals"),
        ("recovering-node-commits", "competing removals"),
        ("hold-without-drift", "length of a hold"),
        ("resync-copies-conflicting-values", "conflicting values"),
        ("release-is-not-sent-again", "release on a cut connection"),
        ("counter-begins-at-zero", "total data loss"),
    ];

    /// The mutants that have an effect only during a prefix migration.
    const MIGRATION_MUTANTS: [&str; 4] = [
        "any-table-is-accepted",
        "moved-counter-is-not-raised",
        "move-ends-early",
        "moving-lease-stays-behind",
    ];

    /// The mutants that random runs with a changing deployment must detect as two holders, each with a
    /// seed that once did. The search continues with the following seeds.
    const DEPLOYMENT_MUTANTS: [(&str, u64); 4] = [
        ("old-primary-is-not-excluded", 41),
        ("no-failover-margin", 7),
        ("record-is-read-only-afterwards", 345),
        ("recovery-covers-one-prefix", 4),
    ];

    /// The number of seeds after which one of those mutants counts as having survived.
    const MAX_DEPLOYMENT_SEEDS: u64 = 2_000;

    /// Searches on a new thread, because a thread compiles the Lua scripts only once and would keep
    /// those of an earlier mutant.
    fn first_failure(mutant: &str, most: u64) -> Option<(u64, &'static str, String)> {
        let result = std::thread::scope(|scope| scope.spawn(|| search(mutant, most)).join());
        result.unwrap_or_else(|_| Some((0, "scripted", "panic in a scenario".to_owned())))
    }

    /// Returns the first failing seed and its violation. Every second batch of runs includes data
    /// loss or clock steps.
    fn search(mutant: &str, most: u64) -> Option<(u64, &'static str, String)> {
        if crate::sweep::mutants::covers(mutant) {
            return crate::sweep::mutants::first_failure(mutant);
        }
        if let Some((_, first)) = DEPLOYMENT_MUTANTS.iter().find(|(name, _)| *name == mutant) {
            let starts = (*first..first + MAX_DEPLOYMENT_SEEDS).step_by(SEEDS_PER_BATCH as usize);
            let failed = starts.flat_map(|start| {
                run_all(start, start + SEEDS_PER_BATCH - 1, RunVariant::Deployments).failed
            });
            return failed.into_iter().find(|(.., violation)| violation.starts_with("exclusion"));
        }
        if let Some((_, scenario)) = SEED_DEPENDENT.iter().find(|(name, _)| *name == mutant) {
            return crate::scripted::first_failure_of(scenario, most);
        }
        let known_seed =
            KNOWN_SEEDS.iter().find(|(name, _)| *name == mutant).map(|(_, seed)| *seed);
        if let Some(bad) = crate::scripted::first_failure(if known_seed.is_some() { 0 } else { 3 })
        {
            return Some(bad);
        }
        if MIGRATION_MUTANTS.contains(&mutant) {
            let starts = (0..most).step_by(SEEDS_PER_BATCH as usize);
            let failed = |start| {
                run_all(start + 1, start + SEEDS_PER_BATCH, RunVariant::Migrations)
                    .failed
                    .into_iter()
                    .min()
            };
            return starts.filter_map(failed).next();
        }
        let guarded = SevereFault::ALL
            .into_iter()
            .filter(|(breakage, _)| breakage.assumptions() == Assumptions::Guarded);
        let guarded = guarded.map(|(breakage, _)| breakage);
        let mut rare = known_seed.into_iter().flat_map(|seed| {
            once(None).chain(guarded.clone().map(Some)).map(move |how| (seed, how))
        });
        if let Some(bad) = rare.find_map(|(seed, breakage)| {
            run_all(seed, seed, RunVariant::Faults(breakage)).failed.into_iter().min()
        }) {
            return Some(bad);
        }
        let mut guarded = guarded.cycle();
        let starts = (0..most).step_by(SEEDS_PER_BATCH as usize);
        let blocks = starts.flat_map(|start| [(start, None), (start, guarded.next())]);
        let failed = |(start, breakage)| {
            run_all(start + 1, start + SEEDS_PER_BATCH, RunVariant::Faults(breakage))
                .failed
                .into_iter()
                .min()
        };
        blocks.filter_map(failed).next()
    }

    #[test]
    #[ignore = "make mutants runs it"]
    fn every_mutant_is_caught() {
        // Panics if a mutant no longer matches its Lua script. Inside a simulated proxy, that panic
        // would look like an outage and count as a catch.
        for (name, _) in ALL {
            choose(Some(name));
            redlockd_cluster::node::lua_scripts::Scripts::with_hasher(|_| String::new());
        }
        let hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(|_| {}));
        let only = std::env::var("MUTANT").ok();
        let is_chosen = |name: &&str| only.as_ref().is_none_or(|only| only == name);
        let chosen: Vec<&str> = ALL.iter().map(|(name, _)| *name).filter(is_chosen).collect();
        assert!(!chosen.is_empty(), "MUTANT={}: there is no such mutant", only.unwrap_or_default());
        let (mut survivors, wanted) = (0, env_number("SIM_SEEDS").unwrap_or(MAX_SEEDS));
        for name in &chosen {
            choose(Some(name));
            match first_failure(name, wanted) {
                // A panic is a defect of the test, such as a mutant that no longer matches its
                // script.
                Some((seed, _, violation)) if violation.starts_with("panic") => {
                    survivors += 1;
                    println!("SURVIVED {name} seed {seed}    {violation}");
                }
                Some((seed, kind, violation)) => {
                    println!("caught {name} seed {seed} {kind}    {violation}")
                }
                None => {
                    survivors += 1;
                    println!("SURVIVED {name} seed {wanted}");
                }
            }
        }
        choose(None);
        let unmutated = if only.is_none() { first_failure("", UNMUTATED) } else { None };
        std::panic::set_hook(hook);
        assert_eq!(unmutated, None, "the program without a mutant fails");
        println!("{}/{} caught", chosen.len() - survivors, chosen.len());
        assert_eq!(survivors, 0);
    }
}
