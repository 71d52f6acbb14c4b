//! Whoever waits at a proxy gets the lock before those who came to the same line later (section 5); those who share it in any order. Of those who want
//! any slot of a semaphore, several may have an attempt under way, and some take longer than others: one of them may be overtaken now and then.

use super::Violation;
use super::history::{History, Wait};

/// So often for each of its slots. One that is never handed any is overtaken far more often.
const OVERTAKEN: usize = 5;

pub(super) fn check(history: &History) -> Vec<Violation> {
    let has_overtaken = |later: &Wait, earlier: &Wait| {
        later.got.is_some_and(|got| earlier.joined < later.joined && earlier.left.is_none_or(|left| left > got))
            && later.line == earlier.line
            && later.slot < earlier.slots
            && !(earlier.shared && later.shared)
    };
    let was_overtaken = |earlier: &Wait| {
        let mut others = history.waits.iter().filter(|later| has_overtaken(later, earlier));
        let later = others.nth(if earlier.slots > 1 { OVERTAKEN * earlier.slots as usize } else { 0 })?;
        Some(Violation {
            invariant: "fifo",
            what: format!(
                "{}: {}, in line since {:?}, got it at {:?}, and {}, in line since {:?}, still waited",
                later.line, later.client, later.joined, later.got, earlier.client, earlier.joined
            ),
        })
    };
    history.waits.iter().filter_map(was_overtaken).collect()
}
