//! The fixed sets of values for metric labels.

macro_rules! label_enum {
    ($(#[$meta:meta])* $name:ident { $($(#[$vmeta:meta])* $variant:ident => $label:literal),+ $(,)? }) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name { $(#[doc = $label] $(#[$vmeta])* $variant),+ }

        impl $name {
            pub(super) const ALL: &'static [(Self, &'static str)] = &[$((Self::$variant, $label)),+];

            /// Returns the label value.
            pub fn as_str(self) -> &'static str {
                Self::ALL[self as usize].1
            }
        }
    };
}

label_enum!(
    /// The values of the `rpc` metric label, one per gRPC method.
    Rpc {
        Acquire => "Acquire",
        Release => "Release",
        Renew => "Renew",
        Adopt => "Adopt",
        Session => "Session",
        Check => "Check",
        Get => "Get",
        List => "List",
        Watch => "Watch",
        ListNodes => "ListNodes",
        WhoAmI => "WhoAmI",
        Revoke => "Revoke",
        ListWaits => "ListWaits",
        History => "History",
        Overview => "Overview",
        MoveNames => "MoveNames",
    }
);

label_enum!(
    /// The values of the `outcome` metric label, which describe how a request ended.
    RequestOutcome {
        Granted => "granted",
        Contended => "contended",
        Released => "released",
        NotHeld => "not_held",
        Renewed => "renewed",
        Lost => "lost",
        Held => "held",
        Free => "free",
        Ok => "ok",
        InvalidArgument => "invalid_argument",
        Unavailable => "unavailable",
        ResourceExhausted => "resource_exhausted",
        DeadlineExceeded => "deadline_exceeded",
        Cancelled => "cancelled",
        PermissionDenied => "permission_denied",
        Unauthenticated => "unauthenticated",
        Deadlock => "deadlock",
    }
);

label_enum!(
    /// The result of one attempt to acquire a lock.
    AttemptOutcome {
        Granted => "granted",
        Contended => "contended",
        NoQuorum => "no_quorum",
        TooLate => "too_late",
        Abandoned => "abandoned",
    }
);

label_enum!(
    /// The reason why the first client waiting for a lock was woken to try again.
    WakeCause {
        Released => "released", RemoteRelease => "told", Listening => "listening", Timer => "timer"
    }
);

label_enum!(
    /// The result of a lease renewal.
    RenewalOutcome { Renewed => "renewed", Lost => "lost", NoQuorum => "no_quorum" }
);

label_enum!(
    /// The reason why a lease was lost.
    LossReason {
        NotHeldByQuorum => "not_held_by_quorum",
        Adopted => "adopted",
        TooLate => "too_late",
        NoQuorum => "no_quorum",
        NoKeepAlive => "no_keep_alive",
        MaxHold => "max_hold",
        NotAllowed => "not_allowed",
        Revoked => "revoked",
    }
);

/// Returns whether `rpc` can end with `outcome`. Other combinations get no series.
pub(super) fn can_end_with(rpc: Rpc, outcome: RequestOutcome) -> bool {
    outcomes(rpc).contains(&outcome) || FAILURES.contains(&outcome)
}

/// Returns the `outcome` label values that are specific to `rpc`.
///
/// Every RPC can also end with one of `FAILURES`.
fn outcomes(rpc: Rpc) -> &'static [RequestOutcome] {
    use RequestOutcome::{
        Contended, Deadlock, Free, Granted, Held, Lost, NotHeld, Ok, Released, Renewed,
    };
    match rpc {
        Rpc::Acquire => &[Granted, Contended, Deadlock],
        Rpc::Release => &[Released, NotHeld],
        Rpc::Renew => &[Renewed, Lost, Released],
        Rpc::Adopt => &[Granted, Lost],
        Rpc::Check => &[Held, NotHeld],
        Rpc::Get => &[Held, Free],
        Rpc::Revoke => &[Ok, Free],
        Rpc::List | Rpc::ListNodes | Rpc::ListWaits | Rpc::WhoAmI | Rpc::History => &[Ok],
        Rpc::Watch | Rpc::Session | Rpc::Overview | Rpc::MoveNames => &[Ok],
    }
}

const FAILURES: [RequestOutcome; 7] = [
    RequestOutcome::InvalidArgument,
    RequestOutcome::Unavailable,
    RequestOutcome::ResourceExhausted,
    RequestOutcome::DeadlineExceeded,
    RequestOutcome::Cancelled,
    RequestOutcome::PermissionDenied,
    RequestOutcome::Unauthenticated,
];

label_enum!(
    /// The result of the TLS handshake on a client connection.
    TlsHandshakeOutcome { Ok => "ok", Failed => "failed", Timeout => "timeout", Plaintext => "plaintext" }
);
