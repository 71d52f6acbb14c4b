//! Single-use CSRF tokens. Each is bound to one caller and one action and expires after five
//! minutes.
//!
//! Another site can make a browser submit a form with the user's credentials, but it cannot read
//! the page to obtain a token.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redlockd_redis::hash::sha256;
use redlockd_redis::node::time_and_random::Env;
use tokio::time::Instant;

/// How long a CSRF token stays valid.
const TOKEN_LIFETIME: Duration = Duration::from_secs(300);

/// Maximum number of CSRF tokens to keep. Beyond this, the oldest is discarded.
const MAX_TOKENS: usize = 1_000;

/// The CSRF tokens that have been issued. `T` is the result of a token's action.
///
/// They are keyed by SHA-256 hash, so that lookup timing does not reveal how much of a guessed
/// token is correct.
pub(super) struct CsrfTokens<T> {
    issued: Mutex<HashMap<[u8; 32], IssuedCsrfToken<T>>>,
    env: Arc<dyn Env>,
}

struct IssuedCsrfToken<T> {
    identity: String,
    action: String,
    expires_at: Instant,
    /// The result of the action, or `None` if the token is unused.
    result: Option<T>,
}

impl<T: Clone> CsrfTokens<T> {
    /// Creates an empty token store.
    pub(super) fn new(env: Arc<dyn Env>) -> Self {
        Self { issued: Mutex::default(), env }
    }

    /// Issues a token that lets `identity` perform `action` once.
    pub(super) fn issue(&self, identity: &str, action: &str) -> String {
        let secret = format!("{:032x}", self.env.secret());
        let now = self.env.now();

        let mut issued = self.issued.lock();
        issued.retain(|_, token| token.expires_at > now);
        if issued.len() >= MAX_TOKENS
            && let Some((&oldest, _)) = issued.iter().min_by_key(|(_, token)| token.expires_at)
        {
            issued.remove(&oldest);
        }

        let token = IssuedCsrfToken {
            identity: identity.to_owned(),
            action: action.to_owned(),
            expires_at: now + TOKEN_LIFETIME,
            result: None,
        };
        issued.insert(sha256(&secret), token);
        secret
    }

    /// Calls `perform` on a token's first use, and returns that result on every use, because a
    /// double click submits a form twice.
    ///
    /// Returns `None` if the token was not issued for this identity and action, or has expired.
    pub(super) fn redeem(
        &self,
        secret: &str,
        identity: &str,
        action: &str,
        perform: impl FnOnce() -> T,
    ) -> Option<T> {
        let mut issued = self.issued.lock();
        let token = issued.get_mut(&sha256(secret))?;
        let is_valid = token.expires_at > self.env.now()
            && token.identity == identity
            && token.action == action;
        is_valid.then(|| token.result.get_or_insert_with(perform).clone())
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use futures::future::BoxFuture;
    use redlockd_redis::node::time_and_random::SystemEnv;

    use super::*;

    /// A test environment whose clock is advanced manually.
    struct ManualClock(Mutex<Instant>);

    impl Env for ManualClock {
        fn now(&self) -> Instant {
            *self.0.lock()
        }
        fn sleep_until(&self, deadline: Instant) -> BoxFuture<'static, ()> {
            SystemEnv.sleep_until(deadline)
        }
        fn wall_clock(&self) -> SystemTime {
            SystemEnv.wall_clock()
        }
        fn random(&self) -> u64 {
            SystemEnv.random()
        }
        fn secret(&self) -> u128 {
            SystemEnv.secret()
        }
    }

    #[test]
    fn tokens_are_single_use_bound_and_expiring() {
        let clock = Arc::new(ManualClock(Mutex::new(SystemEnv.now())));
        let tokens = CsrfTokens::new(clock.clone());
        let issue = || tokens.issue("oncall", "revoke a");
        let redeem = |token: &str, result| tokens.redeem(token, "oncall", "revoke a", || result);

        let token = issue();
        assert_eq!([redeem(&token, 1), redeem(&token, 2)], [Some(1); 2]);
        assert_eq!(tokens.redeem(&issue(), "ci", "revoke a", || 1), None);
        assert_eq!(tokens.redeem(&issue(), "oncall", "revoke b", || 1), None);
        assert_eq!(redeem("", 1), None);

        let late = issue();
        *clock.0.lock() += TOKEN_LIFETIME;
        assert_eq!(redeem(&late, 1), None);

        let first = issue();
        *clock.0.lock() += Duration::from_secs(1);
        let others: Vec<String> = (0..MAX_TOKENS).map(|_| issue()).collect();
        assert_eq!([redeem(&first, 1), redeem(&others[0], 1)], [None, Some(1)]);
    }
}
