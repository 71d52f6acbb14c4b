//! Lists the runs that may catch a mutant, the most promising first.

use super::hints::Hint;
use super::trial::Trial;
use crate::faults::SevereFault;
use crate::oracle::Assumptions;
use crate::random_runs::{COUNTER_KINDS, RunVariant, env_number, run_one};
use crate::scripted;

/// The number of seeds after which a mutant has survived, unless `SIM_SEEDS` is set.
const MAX_SEEDS: u64 = 200;

/// The mutants that one type of random run must catch, each with the invariant that it must break.
/// `None` accepts any invariant.
const RANDOM_RUN_MUTANTS: &[(&str, RunVariant, Option<&str>)] = &[
    ("old-primary-is-not-excluded", RunVariant::Deployments, Some("exclusion")),
    ("old-primaries-keep-voting", RunVariant::Deployments, Some("exclusion")),
    ("no-failover-margin", RunVariant::Deployments, Some("exclusion")),
    ("record-is-read-only-afterwards", RunVariant::Deployments, Some("exclusion")),
    ("recovery-covers-one-prefix", RunVariant::Deployments, Some("exclusion")),
    ("cluster-id-is-ignored", RunVariant::StrayProxy, None),
    ("node-name-is-ignored", RunVariant::StrayProxy, None),
    ("cluster-id-follows-the-nodes", RunVariant::StrayProxy, None),
    ("one-server-decides-the-cluster", RunVariant::StrayProxy, None),
    ("any-node-takes-a-new-id", RunVariant::StrayProxy, None),
    ("vacated-server-is-claimed", RunVariant::StrayProxy, None),
    ("reload-forgets-the-cluster", RunVariant::StrayProxy, None),
    ("reload-needs-no-known-server", RunVariant::StrayProxy, None),
    ("server-in-use-is-displaced", RunVariant::StrayProxy, None),
    ("unannounced-incarnation-is-merged", RunVariant::StrayProxy, None),
    ("silence-unblocks-a-server", RunVariant::StrayProxy, None),
    ("sentinel-epoch-is-ignored", RunVariant::Maintenance, None),
    ("slot-primary-is-not-excluded", RunVariant::Maintenance, None),
    ("quarantine-renews-stale-keys", RunVariant::Maintenance, None),
    ("one-file-sets-resume", RunVariant::Maintenance, None),
    ("resume-replaces-the-resync", RunVariant::Maintenance, None),
    ("proof-ignores-the-old-role", RunVariant::Maintenance, None),
    ("proof-ignores-the-history", RunVariant::Maintenance, None),
    ("proof-ignores-the-backlog", RunVariant::Maintenance, None),
    ("proof-ignores-the-clocks", RunVariant::Maintenance, None),
    ("proof-applies-under-resume", RunVariant::Maintenance, Some("tokens")),
    ("proof-ignores-evictions", RunVariant::Maintenance, None),
    ("proof-needs-no-recent-vote", RunVariant::Maintenance, None),
    ("token-blocks-outrun-the-clock", RunVariant::Healing, None),
    ("wait-is-not-announced", RunVariant::Healing, None),
    ("resume-is-not-rolled-out", RunVariant::Healing, None),
    ("leftover-flag-ends-a-quarantine", RunVariant::Healing, None),
    ("first-start-ends-the-wait", RunVariant::Healing, None),
    ("new-id-is-refused", RunVariant::Healing, None),
    ("older-id-is-followed", RunVariant::Healing, None),
    ("new-id-is-followed-anywhere", RunVariant::Healing, None),
    ("new-id-is-followed-at-once", RunVariant::Healing, None),
    ("misnamed-server-stays-refused", RunVariant::Healing, None),
    ("any-proxy-renames", RunVariant::Healing, None),
    ("evictions-are-not-checked", RunVariant::Evictions, Some("exclusion")),
    ("no-batch-eviction-check", RunVariant::Evictions, Some("exclusion")),
    ("call-that-finds-evictions-votes", RunVariant::Evictions, Some("exclusion")),
    ("eviction-keeps-the-record", RunVariant::Evictions, Some("exclusion")),
    ("eviction-check-needs-info-in-scripts", RunVariant::Evictions, Some("recovery")),
    ("wait-tolerates-evictions", RunVariant::Evictions, Some("exclusion")),
    ("resume-tolerates-no-eviction", RunVariant::Evictions, Some("recovery")),
    ("only-node-is-not-opaque", RunVariant::Evictions, Some("tokens")),
    ("opaque-tokens-ignore-the-clock", RunVariant::Evictions, Some("tokens")),
    ("hold-marks-are-ignored", RunVariant::EvictedHolds, Some("recovery")),
    ("restart-hides-evicted-holds", RunVariant::EvictedHolds, Some("recovery")),
    ("command-resumes-every-node", RunVariant::EndedQuarantines, Some("exclusion")),
    ("command-prefers-no-node", RunVariant::EndedQuarantines, Some("exclusion")),
    ("command-passes-over-an-unreachable-node", RunVariant::EndedQuarantines, Some("exclusion")),
    ("command-ignores-the-old-server", RunVariant::EndedQuarantines, Some("exclusion")),
    ("command-covers-later-losses", RunVariant::EndedQuarantines, Some("exclusion")),
    ("command-outruns-token-blocks", RunVariant::EndedQuarantines, Some("tokens")),
];

/// The number of seeds after which one of those mutants has survived, unless `SIM_SEEDS` is set.
const MAX_RANDOM_RUN_SEEDS: u64 = 2_500;

/// The mutants that only a scripted scenario catches, each with the name of that scenario.
const SCRIPTED_MUTANTS: &[(&str, &str)] = &[("shortened-hold-returns", "missed change of a hold")];

/// Returns all runs that `mutant` must pass to survive.
pub fn for_mutant(mutant: &str, hint: Option<&Hint>) -> Vec<Trial> {
    let required = RANDOM_RUN_MUTANTS.iter().find(|(name, ..)| *name == mutant);
    let mut trials = if let Some(&(_, variant, invariant)) = required {
        (1..=env_number("SIM_SEEDS").unwrap_or(MAX_RANDOM_RUN_SEEDS))
            .flat_map(|seed| random_trials(seed, variant))
            .map(|trial| trial.requiring(invariant))
            .collect()
    } else if let Some((_, name)) = SCRIPTED_MUTANTS.iter().find(|(name, _)| *name == mutant) {
        let trial = |seed| {
            let scenario = scripted::named(name);
            Trial::new(seed, name, move || Vec::from_iter(scenario.violation(seed, false)))
        };
        (1..=scripted::SEEDS).map(trial).collect()
    } else {
        crate::sweep::mutants::trials(mutant).unwrap_or_else(|| {
            all_random_trials(env_number("SIM_SEEDS").unwrap_or(MAX_SEEDS)).collect()
        })
    };

    if let Some(hint) = hint {
        // A seed also selects the cluster and its faults, which a change of the protocol keeps.
        trials.sort_by_key(|trial| match trial.seed == hint.seed {
            true if trial.name == hint.name => 0,
            true => 1,
            false => 2,
        });
    }

    trials
}

/// Returns each seed with baseline faults, with data loss or a clock step, and with migrations.
fn all_random_trials(seeds: u64) -> impl Iterator<Item = Trial> {
    let faults = SevereFault::ALL.into_iter().map(|(fault, _)| fault);
    let guarded = faults.filter(|fault| fault.assumptions() == Assumptions::Guarded);
    (1..=seeds).zip(guarded.cycle()).flat_map(|(seed, fault)| {
        [RunVariant::Faults(None), RunVariant::Faults(Some(fault)), RunVariant::Migrations]
            .into_iter()
            .flat_map(move |variant| random_trials(seed, variant))
    })
}

fn random_trials(seed: u64, variant: RunVariant) -> [Trial; 2] {
    COUNTER_KINDS.map(|counter| {
        let name = format!("{variant:?} {}", counter.as_str());
        Trial::new(seed, name, move || run_one(seed, counter, variant).violations)
    })
}
