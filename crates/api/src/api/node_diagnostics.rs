//! Formats the diagnostics of the Redis nodes for an error message.

use redlockd_cluster::coordinator::NodeDiagnostic;

/// The length in bytes up to which a reason is repeated for each node that has it.
const MAX_REPEATED_REASON: usize = 100;

/// Appends one line per node to `text`, with at most `longest` characters of its diagnostic.
///
/// Nodes that share a long reason follow the first of them, whose line alone states it.
pub(super) fn append_lines(text: &mut String, diagnostics: &[NodeDiagnostic], longest: usize) {
    let mut remaining: Vec<&NodeDiagnostic> = diagnostics.iter().collect();
    while !remaining.is_empty() {
        let first = remaining.remove(0);
        text.push_str(&format!("\n  {}: {}", first.node, shorten(first.message(), longest)));

        let (_, reason) = split_reason(first);
        if reason.len() <= MAX_REPEATED_REASON {
            continue;
        }
        for other in remaining.extract_if(.., |other| split_reason(other).1 == reason) {
            let state = shorten(split_reason(other).0, longest);
            text.push_str(&format!("\n  {}: {state}same reason", other.node));
        }
    }
}

/// Splits a diagnostic into the node's own state, such as `quarantined for another 9.5 s: `, and the
/// reason. The state can be empty.
fn split_reason(diagnostic: &NodeDiagnostic) -> (&str, &str) {
    let message = diagnostic.message();
    message.split_at(message.find(": ").map_or(0, |at| at + ": ".len()))
}

/// Shortens an error text to `longest` characters by removing its middle.
///
/// The text starts with the problem and ends with the remedy, so both ends are kept.
pub(super) fn shorten(text: &str, longest: usize) -> String {
    let count = text.chars().count();
    if count <= longest {
        return text.to_owned();
    }

    let half = longest / 2;
    let begin: String = text.chars().take(half).collect();
    let end: String = text.chars().skip(count - half).collect();
    format!("{begin} .. {end}")
}
