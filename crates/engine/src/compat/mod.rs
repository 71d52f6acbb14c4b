//! Methods of earlier releases that have been renamed or replaced. The proxy does not call them.

mod deprecated_method_macro;
mod first_release;
mod migration;
mod renamed_methods;
mod vote_counting;
