//! Keeps a recovery from restarting the quorum counter below a value that this proxy has seen.
//!
//! See `docs/design/protocol/tokens.md`, "Restoring counters after data loss".

use std::time::Duration;

use crate::fencing::Token;
use crate::membership::MembershipView;

/// The limit of the allowance for unseen tokens, at one token per microsecond.
const MAX_ALLOWANCE: Duration = Duration::from_secs(1);

/// The highest token or base of the quorum counter that this proxy has seen.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::membership) struct SeenToken {
    /// The value, or zero if the proxy has seen none.
    pub number: u64,
    seen_at: Duration,
}

impl MembershipView {
    /// Records a token or a base of the quorum counter.
    #[inline]
    pub fn on_token(&mut self, number: u64, now: Duration) {
        // One corrupt bucket must not spread to all others.
        if number > self.highest_token.number && Token::new(number).is_some() {
            self.highest_token = SeenToken { number, seen_at: now };
        }
    }

    /// Returns the lowest base from which this proxy may restart the quorum counter.
    ///
    /// The result allows for the tokens that other proxies have issued since, but grows no faster
    /// than a clock.
    pub fn token_floor(&self, now: Duration) -> u64 {
        let SeenToken { number, seen_at } = self.highest_token;
        let allowance = now.saturating_sub(seen_at).min(MAX_ALLOWANCE);

        // Whole milliseconds give the same base to nodes that recover together. With different
        // bases, the first use of each bucket would take a second round trip.
        number + 1_000 * u64::try_from(allowance.as_millis()).unwrap_or_default()
    }
}
