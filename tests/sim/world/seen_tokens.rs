//! Tracks the values of the quorum counter that each proxy has seen, to find the restarts of that
//! counter after which tokens may decrease.

use std::collections::BTreeMap;

use redlockd_engine::voting::reply::Reply;
use redlockd_redis::node::{NodeTimestamp, Operation};

use crate::oracle::history::{RunTime, UninformedRestart};

/// The age up to which a base counts as a reading of its server's clock, in microseconds.
const MAX_CLOCK_AGE_US: u64 = 2_000_000;

#[derive(Default)]
pub struct SeenTokens {
    /// The highest token or base that each proxy's process has seen.
    by_proxy: BTreeMap<usize, u64>,
    highest_token: u64,
}

impl SeenTokens {
    pub fn on_proxy_start(&mut self, proxy: usize) {
        self.by_proxy.remove(&proxy);
    }

    pub fn on_reply(&mut self, proxy: usize, reply: &Reply) {
        let seen = self.by_proxy.entry(proxy).or_default();
        match *reply {
            Reply::Counted { number } | Reply::HandedOver { number: Some(number), .. } => {
                *seen = number.max(*seen);
                self.highest_token = number.max(self.highest_token);
            }
            Reply::Counters { base, ref numbers, .. } => {
                *seen = numbers.iter().map(|(_, number)| *number).fold(base.max(*seen), u64::max);
            }
            _ => {}
        }
    }

    /// Returns the restart in `op`, if it is too low although the proxy has used all that it knows.
    pub fn find_restart(
        &self,
        proxy: usize,
        op: &Operation,
        clock: NodeTimestamp,
        at: RunTime,
    ) -> Option<UninformedRestart> {
        let Operation::RaiseCounters { base, ref recovery_id, .. } = *op else { return None };
        let seen = self.by_proxy.get(&proxy).copied().unwrap_or_default();
        let least = seen.max(clock.micros - MAX_CLOCK_AGE_US);

        let highest_token = self.highest_token;
        let is_uninformed = (least..highest_token).contains(&base);
        let is_recovery = !recovery_id.is_empty();
        let is_clock_behind = clock.micros < highest_token;

        let is_excused = is_recovery && is_clock_behind && is_uninformed;
        is_excused.then_some(UninformedRestart { at, base, highest_token })
    }
}
