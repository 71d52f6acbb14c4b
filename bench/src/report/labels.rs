//! Labels for measurements, which the text and HTML reports share.

use super::table::MISSING;
use crate::results::{
    BenchResults, ClosedLoopResult, ErrorCount, FaultPhaseResult, FaultResult, OpenLoopResult,
    RateStepResult, ServerSetup,
};
use crate::servers::DEFAULT_NODE_COUNT;

/// Formats a number with fewer decimal places the larger it is.
pub fn number(value: f64) -> String {
    match value.abs() {
        _ if !value.is_finite() => MISSING.to_owned(),
        large if large >= 1000.0 => format!("{value:.0}"),
        large if large >= 10.0 => format!("{value:.1}"),
        small if small < 0.1 => format!("{value:.3}"),
        _ => format!("{value:.2}"),
    }
}

/// Formats a client count, such as `1 client` or `64 clients`.
pub fn clients(number: u32) -> String {
    counted(number.into(), "client")
}

/// Formats a number with the singular or the regular plural of `noun`.
pub fn counted(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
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
    let mut places = Vec::new();
    for result in &results.rows {
        places.push((row(result), &result.errors));
    }
    for open in &results.open_loop {
        places.extend(open.steps.iter().map(|result| (step(open, result), &result.errors)));
    }
    for fault in &results.faults {
        places.extend(phases(fault).map(|(when, result)| (phase(fault, when), &result.errors)));
    }

    places
        .into_iter()
        .flat_map(|(place, errors)| errors.iter().map(move |error| (place.clone(), error)))
        .collect()
}

/// Returns the target and the client count of every measurement.
pub fn targets(results: &BenchResults) -> impl Iterator<Item = (&str, u32)> {
    let rows = results.rows.iter().map(|row| (row.target.as_str(), row.clients));
    let rates = results.open_loop.iter().map(|open| (open.target.as_str(), open.clients));
    rows.chain(rates).chain(results.faults.iter().map(|it| (it.target.as_str(), it.clients)))
}

/// Returns the label of a closed-loop measurement.
pub fn row(row: &ClosedLoopResult) -> String {
    format!("{}{}, {}", row.target, setup(&row.setup), clients(row.clients))
}

/// Returns the label of one rate of an open-loop test.
pub fn step(open: &OpenLoopResult, step: &RateStepResult) -> String {
    format!("{} at {:.0} cycles/s", open.target, step.offered_per_s)
}

/// States the achieved rate of a step, and the rate of the acquires that were contended instead.
pub fn achieved(step: &RateStepResult) -> String {
    let cycles = format!("achieved {:.0} cycles/s", step.achieved_per_s);
    if step.contended == 0 {
        return cycles;
    }

    let contended_per_s = number(step.contended as f64 / step.window_s);
    format!("{cycles}, and another {contended_per_s} acquires/s were contended")
}

/// Returns the reason why a step's rate was not sustained, or else that it was.
pub fn verdict(step: &RateStepResult) -> &str {
    match &step.saturated {
        Some(reason) => reason,
        None if step.contended > 0 => "sustained, counting contended acquires",
        None => "sustained",
    }
}

/// Returns the label of one of the [`phases`] of a fault test.
pub fn phase(fault: &FaultResult, when: &str) -> String {
    format!("{}, {}, {when}: {}", fault.target, clients(fault.clients), fault.what)
}

/// Returns the phases of a fault test with their names.
pub fn phases(fault: &FaultResult) -> impl Iterator<Item = (&'static str, &FaultPhaseResult)> {
    let after = fault.after.as_ref().map(|after| ("after", after));
    [("before", &fault.before), ("during", &fault.during)].into_iter().chain(after)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_about_three_digits() {
        let numbers =
            [12345.6, 123.45, 12.345, 1.2345, 0.12345, 0.012345, f64::INFINITY].map(number);
        assert_eq!(numbers, ["12346", "123.5", "12.3", "1.23", "0.12", "0.012", "-"]);
    }
}
