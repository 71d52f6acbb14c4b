//! What a form carries that changes something: the page's own word that it gave this form to this caller, a moment ago. Another site can make a browser
//! send a form, with all that the browser shows of its user, but can not read this page.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use sha2::{Digest, Sha256};
use tokio::time::Instant;

use crate::node::env::Env;

/// For so long a form can be sent.
const VALID: Duration = Duration::from_secs(300);

/// The most forms that are out.
const MOST: usize = 1_000;

/// The forms that are out, by the hashes of their secrets: a look by the secret itself would take its time by how much of it is right.
pub struct Slips {
    out: Mutex<HashMap<[u8; 32], Slip>>,
    env: Arc<dyn Env>,
}

struct Slip {
    whose: String,
    what: String,
    until: Instant,
}

impl Slips {
    /// None is out.
    pub fn new(env: Arc<dyn Env>) -> Self {
        Self { out: Mutex::default(), env }
    }

    /// For a form by which this caller does this once.
    pub fn issue(&self, whose: &str, what: &str) -> String {
        let (secret, now) = (format!("{:032x}", self.env.secret()), self.env.now());
        let mut out = self.out.lock().unwrap_or_else(PoisonError::into_inner);
        out.retain(|_, slip| slip.until > now);
        if out.len() >= MOST {
            let first = out.iter().min_by_key(|(_, slip)| slip.until).map(|(hash, _)| *hash);
            first.map(|hash| out.remove(&hash));
        }
        let slip = Slip { whose: whose.to_owned(), what: what.to_owned(), until: now + VALID };
        out.insert(Sha256::digest(&secret).into(), slip);
        secret
    }

    /// Whether the page gave it to this caller for this. It counts once.
    pub fn redeem(&self, secret: &str, whose: &str, what: &str) -> bool {
        let slip = self.out.lock().unwrap_or_else(PoisonError::into_inner).remove(&<[u8; 32]>::from(Sha256::digest(secret)));
        slip.is_some_and(|slip| slip.until > self.env.now() && slip.whose == whose && slip.what == what)
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use futures::future::BoxFuture;

    use super::*;
    use crate::node::env::SystemEnv;

    /// Its clock is set by hand.
    struct Clock(Mutex<Instant>);

    impl Env for Clock {
        fn now(&self) -> Instant {
            *self.0.lock().unwrap()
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
    fn a_form_counts_once_for_whom_and_what_it_was_made_and_for_a_while() {
        let clock = Arc::new(Clock(Mutex::new(SystemEnv.now())));
        let slips = Slips::new(clock.clone());
        let slip = slips.issue("oncall", "revoke a");
        assert!(slips.redeem(&slip, "oncall", "revoke a") && !slips.redeem(&slip, "oncall", "revoke a"));
        assert!(!slips.redeem(&slips.issue("oncall", "revoke a"), "ci", "revoke a"));
        assert!(!slips.redeem(&slips.issue("oncall", "revoke a"), "oncall", "revoke b"));
        assert!(!slips.redeem("", "oncall", "revoke a"));
        let late = slips.issue("oncall", "revoke a");
        *clock.0.lock().unwrap() += VALID;
        assert!(!slips.redeem(&late, "oncall", "revoke a"));
        let first = slips.issue("oncall", "revoke a");
        *clock.0.lock().unwrap() += Duration::from_secs(1);
        let others: Vec<String> = (0..MOST).map(|_| slips.issue("oncall", "revoke a")).collect();
        assert!(!slips.redeem(&first, "oncall", "revoke a") && slips.redeem(&others[0], "oncall", "revoke a"));
    }
}
