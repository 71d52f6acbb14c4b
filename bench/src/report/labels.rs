//! Labels for measurements, which the text and HTML reports share.

use crate::results::{BenchResults, ClosedLoopResult, ErrorCount, ServerSetup};
use crate::servers::DEFAULT_NODE_COUNT;

/// Formats a client count, such as `1 client` or `64 clients`.
pub fn clients(number: u32) -> String {
    if number == 1 { "1 client".to_owned() } else { format!("{number} clients") }
}

/// Formats the non-default parts of a setup as a suffix, such as ` (3 proxies)`. Returns an empty
/// string for the default setup.
pub fn setup(setup: &ServerSetup) -> String {
    let mut words = Vec::new();
    if setup.redis_cluster {
        words.push("Redis Cluster".to_owned());
    } else if setup.nodes != 0 && setup.nodes != u32::from(DEFAULT_NODE_COUNT) {
        words.push(format!("{} node{}", setup.nodes, if setup.nodes == 1 { "" } else { "s" }));
    }
    if setup.proxies > 1 {
        words.push(format!("{} proxies", setup.proxies));
    }
    if setup.all_on {
        words.push("access control, audit log, tracing".to_owned());
    }
    if setup.threads > 0 {
        words.push(format!("threads = {}", setup.threads));
    }
    if setup.held > 0 {
        words.push(format!("{} held locks", setup.held));
    }
    if setup.waiters > 0 {
        words.push(format!("{} waiting per other proxy", setup.waiters));
    }
    if words.is_empty() { String::new() } else { format!(" ({})", words.join(", ")) }
}

/// Returns all error counts in the results, each with a label for the measurement in which it
/// occurred.
pub fn failures(results: &BenchResults) -> Vec<(String, &ErrorCount)> {
    let of_row = |row: &ClosedLoopResult| {
        format!("{}{}, {}", row.target, setup(&row.setup), clients(row.clients))
    };
    let rows = results.rows.iter().map(|row| (of_row(row), &row.errors));
    let steps =
        results.open_loop.iter().flat_map(|open| open.steps.iter().map(move |step| (open, step)));
    let steps = steps.map(|(open, step)| {
        (format!("{} at {:.0} cycles/s", open.target, step.offered_per_s), &step.errors)
    });
    let phases = results.faults.iter().flat_map(|fault| {
        let phases = [
            ("before", Some(&fault.before)),
            ("during", Some(&fault.during)),
            ("after", fault.after.as_ref()),
        ];
        let place = move |when| {
            format!("{}, {}, {when}: {}", fault.target, clients(fault.clients), fault.what)
        };
        phases.into_iter().filter_map(move |(when, phase)| Some((place(when), &phase?.errors)))
    });
    let places = rows.chain(steps).chain(phases);
    places
        .flat_map(|(place, errors)| errors.iter().map(move |error| (place.clone(), error)))
        .collect()
}
