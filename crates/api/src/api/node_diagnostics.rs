//! Formats the diagnostics of the Redis nodes for an error message.

use redlock_types::shared_reasons;
use redlockd_cluster::coordinator::NodeDiagnostic;

/// Appends one line per distinct reason to `text`, with its nodes and at most `longest` characters
/// of the reason.
pub(super) fn append_lines(text: &mut String, diagnostics: &[NodeDiagnostic], longest: usize) {
    for shared in
        shared_reasons::group(diagnostics.iter().map(|it| (&it.node, it.message.as_str())))
    {
        text.push_str(&format!("\n  {}: {}", shared.nodes, shorten(&shared.reason, longest)));
    }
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
