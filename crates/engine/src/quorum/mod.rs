//! Decides how many votes a decision needs, and which votes add up.
//!
//! [`Quorum`] has the arithmetic. [`vote_tally`] counts the votes, and uses [`node_incarnation`] to
//! separate those cast before and after a node lost its data.

mod arithmetic;
pub mod node_incarnation;
pub mod vote_tally;

pub use arithmetic::{MAX_NODES, NodeIndex, Quorum};
