//! Helpers for building errors about invalid request fields.

use std::time::Duration;

use humantime::format_duration;

#[doc(hidden)]
pub use crate::compat::aliases::api_field_error::*;
use crate::session::InvalidField;

/// The maximum number of calls in a `RenewBatch` or `CallBatch` request.
const MAX_BATCH_LENGTH: usize = 256;

/// Creates the error for an invalid request field. `problem` is a complete sentence, which clients
/// see as `field: problem`.
pub fn invalid_field(field: &'static str, problem: impl Into<String>) -> InvalidField {
    InvalidField { field, problem: problem.into() }
}

/// Checks the number of calls in a batch request, which lists them in `field`.
pub(super) fn check_batch_length(field: &'static str, length: usize) -> Result<(), InvalidField> {
    if length <= MAX_BATCH_LENGTH {
        return Ok(());
    }
    let problem = format!(
        "the batch has {length} {field}, but the maximum is {MAX_BATCH_LENGTH}; split it into \
         several requests"
    );
    Err(invalid_field(field, problem))
}

/// Truncates a value to 60 characters for use in an error message.
pub fn abbreviate(text: &str) -> String {
    match text.char_indices().nth(60) {
        Some((end, _)) => format!("{}..", &text[..end]),
        None => text.to_owned(),
    }
}

/// Formats a duration, as a number of days if it is whole days. `humantime` would show 35 days as a
/// month and some hours.
pub(super) fn format_days(duration: Duration) -> String {
    let days = duration.as_secs() / 86_400;
    let rest_ms = duration.as_millis() % 86_400_000;
    if days > 0 && rest_ms == 0 {
        format!("{days}d")
    } else {
        format_duration(duration).to_string()
    }
}
