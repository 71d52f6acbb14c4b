//! Issues fencing tokens, either from one dedicated Redis server (the counter server) or from
//! counters on the lock nodes (`docs/design/protocol/tokens.md`, "Fencing tokens").

use std::sync::Arc;

pub mod block_allocator;
pub mod designated_counter;
pub mod quorum_counter;

use designated_counter::CounterServerClient;

/// The source of fencing tokens.
pub enum FencingCounter {
    /// One dedicated Redis server, the counter server, issues all fencing tokens.
    Designated(Arc<CounterServerClient>),
    /// Each lock node increments a counter with its vote, and the highest value is the token.
    Quorum,
}

impl FencingCounter {
    /// Returns the name of the counter in an error message.
    pub(super) fn display_name(&self) -> Arc<str> {
        match self {
            Self::Designated(counter) => counter.link().address().clone(),
            Self::Quorum => "quorum counter".into(),
        }
    }
}
