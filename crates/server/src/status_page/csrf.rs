//! Single-use CSRF tokens. Each is bound to one caller and one action and expires after five
//! minutes.
//!
//! Another site can make a browser submit a form with the user's credentials, but it cannot read
//! the page to obtain a token.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redlockd_cluster::hash::sha256;
use redlockd_cluster::node::time_and_random::Env;
use tokio::time::Instant;

/// How long a CSRF token stays valid.
const TOKEN_LIFETIME: Duration = Duration::from_secs(300);

/// Maximum number of unused CSRF tokens to keep. Beyond this, the oldest is discarded.
const MAX_TOKENS: usize = 1_000;

/// The CSRF tokens that have been issued but not used yet.
///
/// They are keyed by SHA-256 hash, so that lookup timing does not reveal how much of a guessed
/// token is correct.
pub(super) struct CsrfTokens {
    issued: Mutex<HashMap<[u8; 32], IssuedCsrfToken>>,
    env: Arc<dyn Env>,
}

struct IssuedCsrfToken {
    identity: String,
    action: String,
    expires_at: Instant,
}

impl CsrfTokens {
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
        };
        issued.insert(sha256(&secret), token);
        secret
    }

    /// Consumes a token. Returns whether it was issued for this identity and action and has not
    /// expired.
    pub(super) fn redeem(&self, secret: &str, identity: &str, action: &str) -> bool {
        let token = self.issued.lock().remove(&sha256(secret));
        token.is_some_and(|token| {
            token.expires_at > self.env.now()
                && token.identity == identity
                && token.action == action
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use futures::future::BoxFuture;
    use redlockd_cluster::node::time_and_random::SystemEnv;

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
        let token = tokens.issue("oncall", "revoke a");
        assert!(
            tokens.redeem(&token, "oncall", "revoke a")
                && !tokens.redeem(&token, "oncall", "revoke a")
        );
        assert!(!tokens.redeem(&tokens.issue("oncall", "revoke a"), "ci", "revoke a"));
        assert!(!tokens.redeem(&tokens.issue("oncall", "revoke a"), "oncall", "revoke b"));
        assert!(!tokens.redeem("", "oncall", "revoke a"));
        let late = tokens.issue("oncall", "revoke a");
        *clock.0.lock() += TOKEN_LIFETIME;
        assert!(!tokens.redeem(&late, "oncall", "revoke a"));
        let first = tokens.issue("oncall", "revoke a");
        *clock.0.lock() += Duration::from_secs(1);
        let others: Vec<String> =
            (0..MAX_TOKENS).map(|_| tokens.issue("oncall", "revoke a")).collect();
        assert!(
            !tokens.redeem(&first, "oncall", "revoke a")
                && tokens.redeem(&others[0], "oncall", "revoke a")
        );
    }
}
