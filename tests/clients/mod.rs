//! Conformance tests for the Python, Node, Go, Java and Rust clients.
//!
//! Each scenario drives a client's `conformance` program (see `clients/README.md`) against real
//! proxies and nodes. The expected behaviour is defined once, in `scenarios`, with no
//! client-specific cases.
mod balancer;
mod conformance;
mod driver;
mod fixture;
mod languages;
mod lock_types;
mod ownership;
mod routing;
mod scenarios;

/// Generates one test per scenario for a client. `cargo test --test servers clients::go::` runs
/// those of the Go client.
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

/// Generates the tests for each listed client. A scenario added here runs for all clients.
macro_rules! clients {
    ($($client:ident)*) => {
        $(table! { $client:
            held_for_five_ttls
            lease_survives_a_killed_proxy
            lease_survives_a_suspended_proxy
            lease_survives_a_drained_proxy
            quorum_loss_is_reported_before_expiry
            deleted_lease_is_reported_lost
            delayed_release_is_not_reported_as_not_held
            contended_without_a_wait_and_with_one
            cancelled_waiter_leaves_the_queue
            lease_is_renewed_while_the_program_blocks
            a_thousand_leases
            at_most_every_enforces_a_minimum_hold
            one_leader_at_a_time
            readers_share_and_a_writer_waits_for_all
            multi_key_acquire_is_all_or_nothing
            a_subtree_excludes_what_is_below
            leases_of_every_lock_type_survive_a_proxy_failure
            reason_is_visible_to_other_clients
            invalid_option_combinations_are_rejected
            a_daily_job_keeps_a_long_hold
            try_lock_tells_busy_from_unavailable
            at_most_for_signals_the_holder_and_frees_the_lock
            close_signals_the_holder_before_the_lock_is_free
            a_downgraded_lease_admits_readers_and_is_renewed
            a_lease_can_be_detached_and_attached
            a_proxy_without_a_quorum_is_passed_over
            a_long_wait_keeps_its_place
            works_behind_nginx
            works_behind_haproxy
        })*
    };
}

clients! { python node go java rust }
