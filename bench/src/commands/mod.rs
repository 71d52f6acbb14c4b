//! The subcommands, each with its arguments. [`completion`] ends a run and writes its results.

mod arguments;
pub mod completion;
pub mod contended;
pub mod holder;
pub mod load;
pub mod relay;
pub mod report;
pub mod suite;
mod verdict;
