//! Decides which attempts of an acquire have `take_over`, for the client and `redlockd acquire`.
//!
//! A proxy revokes the current holder for every such attempt, so a repeated one would also end the
//! jobs that were queued ahead.
//!
//! See `docs/design/protocol/clients.md`, "13. Taking over a lock".

use std::time::Duration;

use crate::TRIAL_WAIT;

/// The shortest wait of an attempt with `take_over`, which a proxy rejects without one.
const MIN_WAIT: Duration = Duration::from_millis(1);

/// Returns the reason why a request cannot take over a lock, if there is one.
pub fn check(is_exclusive_on_one_name: bool, wait: Duration) -> Result<(), &'static str> {
    if !is_exclusive_on_one_name {
        return Err("taking over a lock requires an exclusive lock on one name, without slots \
            or a subtree");
    }
    if wait.is_zero() {
        return Err("taking over a lock requires a non-zero wait, because the current holder \
            may keep the lock until its lease expires");
    }
    Ok(())
}

/// The progress of a takeover. Each string is the owner label of the holder that it has found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum TakeOver {
    /// An attempt without a wait has to find the holder.
    Finding,
    /// The next attempt revokes the holder.
    Due(String),
    /// The latest attempt has `take_over`.
    Sent(String),
    /// The revocation has an unknown result, so an attempt without a wait has to check the holder.
    Rechecking(String),
    /// Nothing is left to revoke.
    #[default]
    Done,
}

impl TakeOver {
    /// Starts an attempt that would wait for `wait`, and returns how long it does wait.
    pub fn start_attempt(&mut self, wait: Duration) -> Duration {
        *self = match std::mem::take(self) {
            Self::Due(owner) => Self::Sent(owner),
            Self::Sent(owner) => Self::Rechecking(owner),
            unchanged => unchanged,
        };

        match self {
            Self::Done => wait,
            // Only its response confirms the revocation.
            Self::Sent(_) => wait.clamp(MIN_WAIT, TRIAL_WAIT),
            _ => Duration::ZERO,
        }
    }

    /// Returns whether the latest attempt has `take_over`.
    pub fn revokes(&self) -> bool {
        matches!(self, Self::Sent(_))
    }

    /// Records that `owner` has refused the latest attempt. Returns whether a revocation must
    /// follow, which the first one does even after the caller's wait.
    pub fn on_contended(&mut self, owner: &str, is_wait_over: bool) -> bool {
        let is_due = match self {
            Self::Finding => true,
            Self::Rechecking(found) => found == owner && !is_wait_over,
            _ => false,
        };

        *self = if is_due { Self::Due(owner.to_owned()) } else { Self::Done };
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns which attempts revoke, if each is refused by the given owner or fails for `None`.
    fn revoking_attempts(holders: &[Option<&str>], is_wait_over: bool) -> Vec<usize> {
        let mut take_over = TakeOver::Finding;
        let mut revoking = Vec::new();
        for (attempt, holder) in (1..).zip(holders) {
            take_over.start_attempt(Duration::from_secs(10));
            if take_over.revokes() {
                revoking.push(attempt);
            }
            if let Some(owner) = holder {
                take_over.on_contended(owner, is_wait_over);
            }
        }
        revoking
    }

    #[test]
    fn only_the_holder_that_was_found_is_revoked() {
        let (stuck, next) = (Some("stuck"), Some("next"));
        assert_eq!(revoking_attempts(&[stuck, stuck, stuck, None, stuck, next], false), [2]);
        assert_eq!(revoking_attempts(&[None, None, stuck, next, next], false), [4]);
        assert_eq!(revoking_attempts(&[stuck, None, next, next, stuck, stuck], false), [2]);
    }

    #[test]
    fn a_failed_revocation_is_repeated_until_the_wait_ends() {
        let holders = [Some("stuck"), None, None, Some("stuck"), Some("stuck")];
        assert_eq!(revoking_attempts(&holders, false), [2, 5]);
        assert_eq!(revoking_attempts(&holders, true), [2]);
    }
}
