//! Decodes what a proxy's errors carry only as text.

use redlockd::proto::TokenRequirement;
use tonic::Status;

/// Removes the proxy's advice to do without a fencing token, which a load test always needs. That
/// advice is the last sentence of its line.
pub fn without_token_advice(status: Status) -> Status {
    let advice = TokenRequirement::BestEffort.as_str_name();
    let Some((before, after)) = status.message().split_once(advice) else { return status };
    let problem = before.rsplit_once(". ").map_or(before, |(problem, _)| problem);
    let diagnostics = after.find('\n').map_or("", |start| &after[start..]);
    Status::new(status.code(), format!("{problem}{diagnostics}"))
}
