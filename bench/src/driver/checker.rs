//! Checks the grants of one lock for mutual exclusion and increasing fencing tokens.

use std::fmt;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::targets::client::ObservedLease;

/// A checker that detects overlapping leases and non-increasing fencing tokens on one lock.
///
/// Clients record a grant after receiving it and a release before sending it. Any overlap that the
/// checker finds therefore really occurred.
#[derive(Debug, Default)]
pub struct SafetyChecker(Mutex<CheckerState>);

#[derive(Debug, Default)]
struct CheckerState {
    holder: Option<CurrentHolder>,
    last_token: Option<u64>,
    grants: u64,
    /// The number of tokens that were compared with an earlier token.
    compared: u64,
}

#[derive(Debug)]
struct CurrentHolder {
    client: usize,
    expires_at: Instant,
}

/// A violation of mutual exclusion or of fencing token order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SafetyViolation {
    /// A grant to `client` while the lease of `holder` was still valid for the duration `left`.
    Overlap { client: usize, holder: usize, left: Duration },
    /// A fencing token that is not greater than the highest earlier token.
    TokenNotIncreasing { token: u64, last: u64 },
}

impl fmt::Display for SafetyViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Overlap { client, holder, left } => {
                write!(
                    f,
                    "TWO HOLDERS: client {client} was granted the lock while the lease of client \
                     {holder} was valid for another {left:?}"
                )
            }
            Self::TokenNotIncreasing { token, last } => {
                write!(f, "fencing token {token} is NOT GREATER than the previous token {last}")
            }
        }
    }
}

impl SafetyChecker {
    /// Records a grant that `client` received at `now`. Fails if it overlaps a valid lease or its
    /// token does not increase.
    pub fn record_grant(
        &self,
        client: usize,
        now: Instant,
        lease: ObservedLease,
    ) -> Result<(), SafetyViolation> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.grants += 1;
        if lease.expires_at < now {
            // The response was delayed past the lease's end, so later grants can have overtaken it.
            return Ok(());
        }

        let before = state.holder.replace(CurrentHolder { client, expires_at: lease.expires_at });
        let increases = state.check_token(lease.token);
        if let Some(before) = before.filter(|before| before.expires_at > now) {
            return Err(SafetyViolation::Overlap {
                client,
                holder: before.client,
                left: before.expires_at - now,
            });
        }
        increases
    }

    /// Extends the recorded lease after a renewal, if `client` is the current holder.
    pub fn record_renewal(&self, client: usize, expires_at: Instant) {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(holder) = state.holder.as_mut().filter(|holder| holder.client == client) {
            holder.expires_at = holder.expires_at.max(expires_at);
        }
    }

    /// Records that `client` is about to release the lock. Has no effect if it is not the current
    /// holder.
    pub fn record_release(&self, client: usize) {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.holder.take_if(|holder| holder.client == client);
    }

    /// Returns the number of recorded grants.
    pub fn grants(&self) -> u64 {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).grants
    }

    /// Returns the number of tokens that were compared with an earlier token.
    pub fn tokens_compared(&self) -> u64 {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).compared
    }
}

impl CheckerState {
    fn check_token(&mut self, token: Option<u64>) -> Result<(), SafetyViolation> {
        let Some(token) = token else { return Ok(()) };
        let Some(last) = self.last_token else {
            self.last_token = Some(token);
            return Ok(());
        };

        self.compared += 1;
        if token <= last {
            return Err(SafetyViolation::TokenNotIncreasing { token, last });
        }
        self.last_token = Some(token);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn lease(ends: Instant, token: u64) -> ObservedLease {
        ObservedLease { expires_at: ends, token: Some(token) }
    }

    #[test]
    fn detects_overlapping_leases() {
        let (checker, now) = (SafetyChecker::default(), Instant::now());
        assert_eq!(checker.record_grant(1, now, lease(now + SECOND, 1)), Ok(()));
        let violation =
            checker.record_grant(2, now + SECOND / 2, lease(now + 2 * SECOND, 2)).unwrap_err();
        assert_eq!(violation, SafetyViolation::Overlap { client: 2, holder: 1, left: SECOND / 2 });
        assert!(violation.to_string().starts_with("TWO HOLDERS"));
        checker.record_release(1);
        assert!(
            checker.record_grant(3, now + SECOND, lease(now + SECOND, 3)).is_err(),
            "a release by client 1 must not clear the lease of client 2"
        );
    }

    #[test]
    fn released_or_expired_leases_do_not_overlap() {
        let (checker, now) = (SafetyChecker::default(), Instant::now());
        assert_eq!(checker.record_grant(1, now, lease(now + SECOND, 1)), Ok(()));
        checker.record_release(1);
        assert_eq!(checker.record_grant(2, now, lease(now + SECOND, 2)), Ok(()));
        assert_eq!(checker.record_grant(3, now + SECOND, lease(now + 2 * SECOND, 3)), Ok(()));
        assert_eq!((checker.grants(), checker.tokens_compared()), (3, 2));
    }

    #[test]
    fn renewal_extends_the_overlap_check() {
        let (checker, now) = (SafetyChecker::default(), Instant::now());
        assert_eq!(checker.record_grant(1, now, lease(now + SECOND, 1)), Ok(()));
        checker.record_renewal(1, now + 3 * SECOND);
        checker.record_renewal(2, now + 9 * SECOND);
        let violation =
            checker.record_grant(2, now + 2 * SECOND, lease(now + 4 * SECOND, 2)).unwrap_err();
        assert_eq!(violation, SafetyViolation::Overlap { client: 2, holder: 1, left: SECOND });
    }

    #[test]
    fn detects_tokens_that_do_not_increase() {
        let (checker, now) = (SafetyChecker::default(), Instant::now());
        for (token, increases) in [(5, true), (5, false), (4, false), (6, true)] {
            assert_eq!(
                checker.record_grant(1, now, lease(now, token)).is_ok(),
                increases,
                "{token}"
            );
        }
        assert_eq!(
            checker.record_grant(1, now, ObservedLease { expires_at: now, token: None }),
            Ok(())
        );
        assert_eq!(
            checker.record_grant(1, now, lease(now, 6)),
            Err(SafetyViolation::TokenNotIncreasing { token: 6, last: 6 }),
            "a grant without a token must not reset the last token"
        );
    }

    #[test]
    fn a_grant_that_arrives_after_its_expiry_is_no_violation() {
        let checker = SafetyChecker::default();
        let start = Instant::now();
        let now = start + 2 * SECOND;

        assert_eq!(checker.record_grant(2, now, lease(now + SECOND, 2)), Ok(()));
        assert_eq!(checker.record_grant(1, now, lease(start + SECOND, 1)), Ok(()));
        assert!(checker.record_grant(3, now, lease(now + SECOND, 3)).is_err());
    }

    #[test]
    fn first_token_is_always_accepted() {
        let (checker, now) = (SafetyChecker::default(), Instant::now());
        assert_eq!(checker.record_grant(1, now, lease(now, 0)), Ok(()));
        assert_eq!(checker.tokens_compared(), 0);
    }

    #[test]
    fn token_of_an_overlapping_grant_is_recorded() {
        let (checker, now) = (SafetyChecker::default(), Instant::now());
        assert_eq!(checker.record_grant(1, now, lease(now + SECOND, 7)), Ok(()));
        assert!(checker.record_grant(2, now, lease(now, 9)).is_err());
        assert_eq!(
            checker.record_grant(3, now, lease(now, 8)),
            Err(SafetyViolation::TokenNotIncreasing { token: 8, last: 9 })
        );
    }
}
