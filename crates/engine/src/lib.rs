//! The decision logic of redlockd's locking protocol, as pure functions and state machines.
//!
//! The engine performs no I/O. It has no async code, does not log, generates no random numbers and
//! reads no clock. Callers pass in times, random numbers and node replies, and receive the next
//! step as a value. Every decision can therefore be tested deterministically. The pages in
//! `docs/design/protocol/` specify the rules, and `docs/protocol.md` indexes them.
//!
//! # Modules
//!
//! | Topic | Modules |
//! | --- | --- |
//! | Names, leases and time | [`lease`], [`validity`], [`renewal_schedule`], [`fencing`] |
//! | Operations on a lease | [`lease_identity`], [`lease_machine`], [`migration`] |
//! | Voting | [`quorum`], [`reply`], [`round`], [`node_incarnation`], `late_reply` |
//! | Membership | [`membership`], [`membership_record`], [`reconfiguration`], [`preflight`], `primary_selection` |
//! | Recovery | [`resync_writes`], [`tombstone`], [`clock_step`], [`cluster_clocks`], `foreign_value` |
//! | Waiting | [`wait_queue`], `turn`, [`wait_report`], [`deadlock`], [`backoff`] |
//! | Lock types | [`semaphore`], [`semaphore_slot_cache`], [`multi_key`], [`long_hold`] |
//! | Admission and routing | [`permissions`], [`attempt_backlog`], [`rate_limit`], [`routing_table`] |
//! | Inspection | [`lock_listing`], [`listing_progress`], [`lock_summary`], [`lock_summary_builder`], [`lock_history`], [`lease_metadata`] |
//!
//! # Invariants
//!
//! Each invariant is tested next to the code that upholds it. A `debug_assert!` states only what
//! holds for every reply and with every [mutant](mutants) enabled.
//!
//! 1. A quorum is `N / 2 + 1` of the *listed* nodes, never of the reachable ones ([`quorum`]).
//! 2. `validity = ttl - elapsed - drift`, in whole milliseconds. Elapsed time and drift round up,
//!    so validity is never overstated ([`validity`]).
//! 3. An attempt is decided as soon as the outstanding replies cannot change its outcome, and the
//!    decision is final ([`round`]).
//! 4. A node refuses a lock only by reporting that it stores another value. Any other failure
//!    counts as *unknown* and needs a clean-up, because the write might have taken effect
//!    ([`round`]).
//! 5. An abandoned attempt is released on every node that might store its value, including nodes
//!    that did not reply ([`round::AcquireRound::give_up`]).
//! 6. A fencing token is above 0 and below 2^53, and is fetched after the quorum is reached
//!    ([`fencing`]).
//! 7. A node votes only while its membership record matches its server process and its latest
//!    incarnation ([`membership`], [`membership_record`]), and its clock has not stepped forward
//!    ([`cluster_clocks`]). Votes add up only if the voters agree on each other's incarnation IDs
//!    ([`node_incarnation`]).
//! 8. Before a token is returned, a quorum stores either that number or the end of a token block
//!    that contains it ([`fencing`]).
//! 9. A listing omits a name only if no quorum can hold it, regardless of what the nodes that did
//!    not reply store ([`lock_listing`]).
//! 10. A session's lease is never renewed beyond one TTL after the client's last message, and its
//!     loss is reported before its validity ends ([`renewal_schedule`]).
//!
//! This crate is internal to redlockd. Only the items that the `redlockd` crate re-exports are stable.

#![deny(clippy::print_stdout, clippy::print_stderr)]
#![warn(unreachable_pub)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

#[macro_use]
pub mod mutants;

pub mod attempt_backlog;
pub mod backoff;
pub mod clock_step;
pub mod cluster_clocks;
mod compat;
pub mod deadlock;
pub mod fencing;
#[doc(hidden)]
pub mod foreign_value;
mod key_recovery_plan;
#[doc(hidden)]
pub mod late_reply;
pub mod lease;
pub mod lease_identity;
pub mod lease_machine;
pub mod lease_metadata;
pub mod listing_progress;
pub mod lock_history;
pub mod lock_listing;
pub mod lock_summary;
pub mod lock_summary_builder;
pub mod long_hold;
pub mod membership;
pub mod membership_record;
pub mod migration;
pub mod multi_key;
#[doc(hidden)]
pub mod node_identity;
pub mod node_incarnation;
mod operator_overrides;
pub mod permissions;
pub mod preflight;
#[doc(hidden)]
pub mod primary_selection;
pub mod quorum;
pub mod rate_limit;
pub mod reconfiguration;
pub mod renewal_schedule;
pub mod reply;
pub mod resync_guard;
pub mod resync_writes;
pub mod round;
pub mod routing_table;
pub mod semaphore;
pub mod semaphore_slot_cache;
mod semaphore_slot_names;
pub mod tombstone;
#[doc(hidden)]
pub mod turn;
pub mod validity;
pub mod vote_tally;
pub mod wait_queue;
pub mod wait_report;
