//! Conformance tests for the Python, Node, Go, Java and Rust clients and their test doubles.
//!
//! Each scenario drives a client's `conformance` program (see `README.md`), and has no
//! client-specific cases. Those in `scenarios` need real proxies and nodes. Those in `rules` run
//! twice: against real proxies, and against the client's test double. `table` generates its
//! scenarios from the combinations of faults.
#![allow(clippy::unwrap_used)]

mod addresses;
mod balancer;
mod conformance;
mod driver;
mod fixture;
mod force_release;
mod languages;
mod load;
mod one_address;
mod readme;
mod resent_acquire;
mod routing;
mod rules;
mod scenarios;
mod sigterm;
#[path = "../support/mod.rs"]
mod support;
mod table;
mod take_over;
mod until_success;

/// Generates one test for each scenario in `$module`. `$prepare` turns the client's program into
/// the scenario's argument.
macro_rules! tests {
    ($client:ident, $module:ident, $prepare:expr; $($scenario:ident)*) => {
        $(#[tokio::test]
        async fn $scenario() {
            use crate::languages::Driver::Conformance;
            if let Some(program) = crate::languages::$client(Conformance).await {
                crate::$module::$scenario($prepare(program).await).await;
            }
        })*
    };
}

/// Generates the tests of the scenarios that need no network.
macro_rules! rules {
    ($client:ident, $start:ident, $start_with_counter_server:ident) => {
        tests! { $client, rules, crate::rules::RuleFixture::$start_with_counter_server;
            only_a_request_that_opts_in_gets_a_lock_without_a_token
            a_lock_without_a_token_is_renewed_and_handed_over
        }
        tests! { $client, rules, crate::rules::RuleFixture::$start;
            contended_without_a_wait_and_with_one
            cancelled_waiter_leaves_the_queue
            waiters_are_served_in_order
            try_lock_tells_busy_from_unavailable
            readers_share_and_a_writer_waits_for_all
            multi_key_acquire_is_all_or_nothing
            a_subtree_excludes_what_is_below
            a_semaphore_admits_one_holder_per_slot
            invalid_option_combinations_are_rejected
            requests_beyond_the_default_limits_are_rejected
            deleted_lease_is_reported_lost
            a_daily_job_keeps_a_long_hold
            a_short_period_ends
            at_most_for_signals_the_holder_and_frees_the_lock
            close_signals_the_holder_before_the_lock_is_free
            the_work_decides_about_its_period_after_close
            a_downgraded_lease_admits_readers_and_is_renewed
            a_lease_can_be_detached_and_attached
            the_outermost_block_releases_the_lock
            a_stronger_request_does_not_join_the_outer_lease
            an_inner_block_cannot_downgrade_or_detach
            an_inner_block_does_not_change_the_outer_options
            one_leader_at_a_time
            a_leader_competes_again_however_its_work_reports_the_loss
            the_loss_of_another_lock_ends_lead
        }
    };
}

/// Generates the tests for each listed client. `cargo test --test clients go::` runs those of the
/// Go client.
macro_rules! clients {
    ($($client:ident)*) => {
        $(mod $client {
            tests! { $client, scenarios, std::future::ready;
                held_for_five_ttls
                lease_survives_a_drained_proxy
                quorum_loss_is_reported_before_expiry
                delayed_release_is_not_reported_as_not_held
                a_release_that_finds_the_lock_gone_reports_the_loss
                lease_is_renewed_while_the_program_blocks
                a_backlog_of_acquires_does_not_delay_a_renewal
                a_thousand_leases
                at_most_every_enforces_a_minimum_hold
                a_long_hold_outlasts_its_holder
                leases_of_every_lock_type_survive_a_proxy_failure
                reason_is_visible_to_other_clients
                a_proxy_without_a_quorum_is_passed_over
                a_long_wait_keeps_its_place
                a_writer_blocks_later_readers_between_its_requests
                an_acquire_that_a_gateway_resends_gets_the_lock
                a_late_force_release_does_not_free_the_next_holder
                force_release_frees_a_name_that_guards_block
                a_ca_file_makes_a_bare_address_https
                a_token_is_sent_in_plaintext_only_to_loopback_or_with_a_scheme
                an_earlier_dns_answer_leads_only_to_the_same_cluster
                works_behind_nginx
                works_behind_haproxy
            }

            mod rules {
                rules!($client, with_proxies, with_counter_server);
            }

            mod double {
                rules!($client, with_double, with_double);

                #[tokio::test]
                async fn random_calls_have_the_same_results_as_with_a_proxy() {
                    let start = || crate::languages::$client(crate::languages::Driver::Conformance);
                    if let (Some(real), Some(double)) = (start().await, start().await) {
                        crate::rules::compare_random_calls(real, double).await;
                    }
                }
            }
        })*
    };
}

clients! { python node go java rust }

/// Generates the tests of `force_release` for each listed client and its test double.
macro_rules! force_release_rules {
    ($($client:ident)*) => {
        $(mod $client {
            tests! { $client, rules, crate::rules::RuleFixture::with_proxies;
                force_release_frees_every_holder_and_period
            }

            mod double {
                tests! { $client, rules, crate::rules::RuleFixture::with_double;
                    force_release_frees_every_holder_and_period
                }
            }
        })*
    };
}

// The Rust client has no such call.
mod by_name {
    force_release_rules! { python node go java }
}
