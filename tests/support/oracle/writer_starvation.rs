//! Checks that readers do not starve a writer (`docs/design/protocol/lock-types.md`, "Preventing
//! writer starvation").
//!
//! Runs with faults are skipped, because a writer that reaches no quorum cannot block readers.

use std::time::Duration;

use super::Violation;
use super::history::{History, Lease, WriterWait};

/// The time for which a reader must have blocked a writer, before no further reader may join.
const MAX_TIME_TO_BLOCK_READERS: Duration = Duration::from_secs(5);

pub(super) fn check(history: &History) -> Vec<Violation> {
    if !history.faults.is_empty() {
        return Vec::new();
    }
    history.writer_waits.iter().filter_map(|writer| overtaken(history, writer)).collect()
}

fn overtaken(history: &History, writer: &WriterWait) -> Option<Violation> {
    let readers = readers_of(history, &writer.name);
    let has_blocked_writer_until = |reader: &Lease, at| {
        reader.held.is_some_and(|held| {
            held.from.max(writer.from) + MAX_TIME_TO_BLOCK_READERS < at
                && at < held.until.min(writer.until)
        })
    };
    let late = readers.iter().find(|late| {
        readers.iter().any(|reader| has_blocked_writer_until(reader, late.not_before))
    })?;

    Some(Violation {
        invariant: "writer starvation",
        what: format!(
            "{}: {} joined the readers at {:?}, although {} had waited since {:?}",
            writer.name, late.client, late.not_before, writer.client, writer.from
        ),
    })
}

/// Returns the leases that hold the key `name` in shared mode.
fn readers_of<'a>(history: &'a History, name: &str) -> Vec<&'a Lease> {
    let first_keys = history.leases.iter().filter(|lease| lease.shared && lease.name == name);
    let extra_keys = history.extra_keys.iter().filter(|key| key.shared && key.name == name);
    first_keys.chain(extra_keys.map(|key| &history.leases[key.lease])).collect()
}
