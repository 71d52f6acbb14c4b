//! All clients, in whatever language, keep the same rules: one table of scenarios runs each client's `conformance` program
//! (`clients/README.md`) on real proxies and nodes. What is right stands in `scenarios`, once, and nothing of it is per client.
mod conformance;
mod kinds;
mod languages;
mod program;
mod scenarios;
mod stage;

/// A test for each client and scenario: `cargo test --test servers clients::go::` runs those of one client.
macro_rules! table {
    ($client:ident: $($scenario:ident)*) => {
        mod $client {
            $(#[tokio::test]
            async fn $scenario() {
                if let Some(program) = super::languages::$client().await {
                    super::scenarios::$scenario(program).await;
                }
            })*
        }
    };
}

/// The table. A scenario that is added here holds for everybody.
macro_rules! clients {
    ($($client:ident)*) => {
        $(table! { $client:
            held_for_five_ttls
            a_proxy_that_is_killed
            a_proxy_that_is_stopped
            a_proxy_that_is_drained
            the_majority_of_the_nodes_is_gone
            a_lease_that_was_taken_away
            a_release_that_a_proxy_hears_late
            contended_without_a_wait_and_with_one
            cancelled_in_the_line
            a_program_that_is_busy
            a_thousand_leases
            work_that_is_done_at_most_every_so_often
            one_leader_at_a_time
            readers_share_and_a_writer_waits_for_all
            several_names_are_all_or_none
            a_subtree_excludes_what_is_below
            leases_of_all_kinds_outlive_a_proxy
            a_reason_that_all_can_read
            kinds_that_there_are_not
        })*
    };
}

clients! { python node go rust }
