//! Chooses the nodes over which quorums are counted, and adds or removes one node at a time.
//!
//! `stored_list` chooses the list in effect, and `next_list` the next change.

pub(super) mod counter_handoff;
pub(super) mod known_lists;
pub(super) mod next_list;
mod standby;
pub(super) mod stored_list;
