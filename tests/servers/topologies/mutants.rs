//! Checks that a test fails for each deliberate bug in the rules of
//! `docs/design/protocol/topologies.md`.

use std::process::Command;

use redlockd_engine::mutants::ON_REAL_SERVERS;

/// Each mutant, with the test that must catch it.
const CATCHERS: [(&str, &str); 14] = [
    ("batch-spans-groups", "a_batch_of_several_groups_is_rejected"),
    ("slot-scans-keep-the-prefix", "a_lock_survives_a_killed_primary"),
    ("migrating-slot-is-used", "a_migrating_slot_fails_every_call"),
    ("migration-is-not-data-loss", "an_abandoned_migration_does_not_free_a_lock"),
    ("redirects-are-ignored", "a_moved_slot_fails_every_call"),
    ("each-slot-votes", "a_primary_with_two_slots_votes_once"),
    ("lowest-slot-always-votes", "a_starting_proxy_prefers_the_slot"),
    ("failover-changes-the-voting-slot", "a_shared_primary_keeps_its_voting_slot"),
    ("slot-events-are-broadcast", "watch_reports_no_grant_for_a_refused_attempt"),
    ("subscription-outlives-connection", "watch_on_a_slot_recovers_from_a_killed_connection"),
    ("one-sentinel-decides", "the_primary_of_a_minority_is_never_written_to"),
    ("sentinel-answers-never-expire", "locking_stops_while_no_majority_answers"),
    ("sentinels-are-counted-by-address", "a_sentinel_with_two_addresses_counts_once"),
    ("no-failover-margin", "a_lease_renewed_on_the_old_primary"),
];

#[test]
#[ignore = "run by `make prove-cluster`"]
fn every_mutant_is_caught() {
    for (name, _) in ON_REAL_SERVERS {
        assert!(CATCHERS.iter().any(|(mutant, _)| mutant == name), "{name} has no test");
    }

    let survives = |(mutant, test): (&str, &str)| {
        let output =
            Command::new(std::env::current_exe().unwrap()).arg(test).env("MUTANT", mutant).output();
        let output = String::from_utf8(output.unwrap().stdout).unwrap();
        let is_caught = output.contains("0 passed; 1 failed");

        let reason = output.lines().skip_while(|line| !line.contains("panicked")).nth(1);
        println!(
            "{} {mutant}: {}",
            if is_caught { "caught" } else { "SURVIVED" },
            reason.unwrap_or_default()
        );
        !is_caught
    };

    // Several of them fail only after a timeout, so they run at once.
    let survivors = std::thread::scope(|scope| {
        let runs = CATCHERS.map(|catcher| scope.spawn(move || survives(catcher)));
        runs.into_iter().filter_map(|run| run.join().unwrap().then_some(())).count()
    });
    assert_eq!(survivors, 0);
}
