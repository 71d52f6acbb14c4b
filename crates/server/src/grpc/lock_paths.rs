//! Recognizes the request paths of the lock service and the batch services.

const LOCK_SERVICE_PREFIX: &str = "/redlock.v1.LockService/";
pub(super) const RENEW_BATCH_PATH: &str = "/redlock.v1.BatchService/RenewBatch";
pub(super) const CALL_BATCH_PATH: &str = "/redlock.v1.CallBatchService/CallBatch";

/// Returns whether `path` belongs to the lock service or a batch service.
pub(super) fn is_lock_path(path: &str) -> bool {
    lock_method(path).is_some() || matches!(path, RENEW_BATCH_PATH | CALL_BATCH_PATH)
}

/// Returns the method name if `path` belongs to the lock service.
pub(super) fn lock_method(path: &str) -> Option<&str> {
    path.strip_prefix(LOCK_SERVICE_PREFIX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_method_matches_only_lock_service_paths() {
        assert_eq!(lock_method("/redlock.v1.LockService/Acquire"), Some("Acquire"));
        for other in [
            "/redlock.v1.LockServiceX/Acquire",
            "/redlock.v1.OperatorService/ListNodes",
            "redlock.v1.LockService/Acquire",
            "/",
            "",
        ] {
            assert_eq!(lock_method(other), None, "{other}");
        }
    }
}
