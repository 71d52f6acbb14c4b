//! Parses the pub/sub messages that `events.lua` publishes.

/// A pub/sub message that reports a lock event, such as a grant or a release.
///
/// `events.lua` publishes it for clients that watch locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockEvent<'a> {
    /// The type of the event.
    pub kind: LockEventKind,
    /// The public lease ID, a hash of the lease's secret value.
    pub lease: &'a str,
    /// The lease's TTL in milliseconds, or 0 for a release.
    pub ms: u64,
    /// The owner name that the client supplied when it acquired the lock.
    pub owner: &'a str,
    /// The lock's Redis key, including the key prefix.
    pub key: &'a str,
}

/// The type of a lock event that a node publishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LockEventKind {
    /// An exclusive lease was granted.
    Granted,
    /// The lock passed directly from one lease to another, without becoming free.
    ///
    /// For example, it was handed over to the next waiter.
    HandedOver,
    /// An exclusive lease was released.
    Released,
    /// A holder joined a shared lock.
    Joined,
    /// A holder left a shared lock.
    Left,
}

impl<'a> LockEvent<'a> {
    /// Parses a lock event from a pub/sub message. Returns `None` if the message is malformed.
    pub fn read(message: &'a str) -> Option<Self> {
        let mut lines = message.splitn(5, '\n');
        let kind = match lines.next()? {
            "granted" => LockEventKind::Granted,
            "handed_over" => LockEventKind::HandedOver,
            "released" => LockEventKind::Released,
            "joined" => LockEventKind::Joined,
            "left" => LockEventKind::Left,
            _ => return None,
        };
        Some(Self {
            kind,
            lease: lines.next()?,
            ms: lines.next()?.parse().ok()?,
            owner: lines.next()?,
            key: lines.next()?,
        })
    }
}

/// A wake-up message from `events.lua`, which announces that a lock might be free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WaiterWakeupMessage<'a> {
    /// The ID of the releasing proxy, followed by a dot and the public lease ID.
    pub sender: &'a str,
    /// The lock's Redis key, including the key prefix.
    pub key: &'a str,
}

impl<'a> WaiterWakeupMessage<'a> {
    /// Parses a lock release notification from a pub/sub message. Returns `None` if the message is
    /// malformed.
    pub fn read(message: &'a str) -> Option<Self> {
        let (sender, key) = message.split_once(' ')?;
        Some(Self { sender, key })
    }
}

/// A message from `events.lua`, which announces that a retry has acquired a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GrantedRetry {
    /// The hash of the lock name and the request ID.
    pub request: u128,
    /// The number of the attempt that acquired the lease.
    pub attempt: u32,
}

impl GrantedRetry {
    /// Parses a pub/sub message. Returns `None` if it is of another kind.
    pub fn read(message: &str) -> Option<Self> {
        let (request, attempt) = message.strip_prefix("retry:")?.split_once('.')?;
        let request = u128::from_str_radix(request, 16).ok()?;
        Some(Self { request, attempt: attempt.parse().ok()? })
    }
}
