//! What a proxy's answers come down to for people, on the page and in a terminal: pure, from messages to words.
//!
//! [`span`]: how long. [`overview`]: how much is held. [`verdict`]: whether locks are granted, and what to do first if not.

pub mod overview;
pub mod span;
pub mod verdict;
