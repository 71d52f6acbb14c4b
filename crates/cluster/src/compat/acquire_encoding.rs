//! Converts between [`AcquireRequest`] and the released [`AcquireSpec`], and between
//! [`AcquireError`] and the released [`AcquireFailure`].

use crate::coordinator::acquire::request::{
    AcquireError, AcquireFailure, AcquireRequest, AcquireSpec,
};

impl From<AcquireSpec> for AcquireRequest {
    fn from(spec: AcquireSpec) -> Self {
        Self {
            mode: spec.mode,
            slots: spec.slots,
            wait: spec.wait,
            owner: spec.owner,
            token_required: spec.token_required,
            min_validity_ms: spec.min_validity_ms,
            deadline: spec.deadline,
            trace: spec.trace,
            request_id: spec.request,
            keys: spec.bundle,
            migration_role: spec.half,
            ..Self::new(spec.name, spec.ttl, spec.about, spec.received)
        }
    }
}

/// Drops the fields that the released type lacks, such as `options`.
impl From<AcquireRequest> for AcquireSpec {
    fn from(request: AcquireRequest) -> Self {
        Self {
            name: request.name,
            ttl: request.ttl,
            about: request.caller,
            received: request.received,
            mode: request.mode,
            slots: request.slots,
            wait: request.wait,
            owner: request.owner,
            token_required: request.token_required,
            min_validity_ms: request.min_validity_ms,
            deadline: request.deadline,
            trace: request.trace,
            request: request.request_id,
            bundle: request.keys,
            half: request.migration_role,
        }
    }
}

impl From<AcquireFailure> for AcquireError {
    fn from(failure: AcquireFailure) -> Self {
        match failure {
            AcquireFailure::Contended {
                owner,
                retry_after,
                settled,
                sharers: shared_holders,
                line: position,
                name,
            } => Self::Contended {
                owner,
                retry_after,
                settled,
                shared_holders,
                position,
                name,
                by_copy: false,
            },
            AcquireFailure::LineFull(full) => Self::QueueFull(full),
            AcquireFailure::Circle(cycle) => Self::Deadlock(cycle),
            AcquireFailure::Overloaded { expected } => Self::Overloaded { expected },
            AcquireFailure::NoQuorum(error) => Self::NoQuorum(error),
            AcquireFailure::NoToken(counter) => Self::NoToken(counter),
            AcquireFailure::TooLate { elapsed, ttl } => Self::TooLate { elapsed, ttl },
            AcquireFailure::Deadline => Self::Deadline,
            AcquireFailure::Draining => Self::Draining,
        }
    }
}

impl From<AcquireError> for AcquireFailure {
    fn from(error: AcquireError) -> Self {
        match error {
            AcquireError::Contended {
                owner,
                retry_after,
                settled,
                shared_holders,
                position,
                name,
                by_copy: _,
            } => Self::Contended {
                owner,
                retry_after,
                settled,
                sharers: shared_holders,
                line: position,
                name,
            },
            AcquireError::QueueFull(full) => Self::LineFull(full),
            AcquireError::Deadlock(cycle) => Self::Circle(cycle),
            AcquireError::Overloaded { expected } => Self::Overloaded { expected },
            AcquireError::NoQuorum(error) => Self::NoQuorum(error),
            AcquireError::NoToken(counter) => Self::NoToken(counter),
            AcquireError::TooLate { elapsed, ttl } => Self::TooLate { elapsed, ttl },
            AcquireError::Deadline => Self::Deadline,
            AcquireError::Draining => Self::Draining,
        }
    }
}
