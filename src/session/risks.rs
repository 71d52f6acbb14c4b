//! The newest leases of all sessions that are at risk: for people who look on.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use super::LeaseNumber;
use super::desk::{AtRisk, Desk};

/// The most that are known. Where a quorum is away, all are at risk.
const MOST: usize = 100;

/// Those of which clients were told; some are renewed by now.
#[derive(Default)]
pub(super) struct Risks(Mutex<VecDeque<(Weak<Desk>, LeaseNumber, String)>>);

impl Risks {
    /// Its client is told.
    pub fn add(&self, desk: &Arc<Desk>, lease: LeaseNumber, why: &str) {
        let mut told = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if told.len() == MOST {
            told.pop_front();
        }
        told.push_back((Arc::downgrade(desk), lease, why.to_owned()));
    }

    /// Those that still are, the newest first.
    pub fn now(&self) -> Vec<AtRisk> {
        let told: Vec<_> = self.0.lock().unwrap_or_else(PoisonError::into_inner).iter().rev().cloned().collect();
        let mut seen = Vec::new();
        let mut is_new = |desk: &Weak<Desk>, lease: LeaseNumber| {
            let key = (desk.as_ptr(), lease);
            let is_new = !seen.contains(&key);
            seen.push(key);
            is_new
        };
        let newest = told.into_iter().filter(|(desk, lease, _)| is_new(desk, *lease));
        newest.filter_map(|(desk, lease, why)| desk.upgrade()?.risk(lease, why)).collect()
    }
}
