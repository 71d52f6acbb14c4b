//! Errors that only the gRPC front end returns.

use redlockd_api::api::error::{ApiError, ErrorCode};

use super::unary_fast_path::MAX_MESSAGE_SIZE;

/// Returns the error for a request that exceeds the maximum message size.
pub fn too_long() -> ApiError {
    ApiError::new(
        ErrorCode::InvalidArgument,
        format!(
            "the request exceeds the maximum size of {MAX_MESSAGE_SIZE} bytes; nothing was done"
        ),
    )
}
