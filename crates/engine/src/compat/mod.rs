//! Methods of earlier releases that have been renamed or replaced. The proxy does not call them.

mod first_release;
mod forwarders;
mod migration;
mod renamed_methods;
mod vote_counting;
