//! The record of a test run that the oracle checks: grants, writes, calls and faults.
//!
//! Both the simulation and the tests on real servers produce a history. All times are measured on
//! one reference clock.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use sha2::{Digest, Sha256};

/// The time since the start of a run, on the reference clock.
pub type RunTime = Duration;

/// The index of a lease in `History::leases`.
pub type LeaseId = usize;

/// The interval during which a client could rely on a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldInterval {
    /// The time at which the client received the grant.
    pub from: RunTime,
    /// The time at which the validity ended on the client's clock, or the client began a release.
    pub until: RunTime,
}

/// One granted lease.
#[derive(Clone, Debug)]
pub struct Lease {
    /// The lock name.
    pub name: String,
    /// Whether the lease is shared rather than exclusive.
    pub shared: bool,
    /// The human-readable name of the client.
    pub client: String,
    /// The fencing token, if the lease has one.
    pub token: Option<u64>,
    /// The earliest possible time of the grant: when a quorum had set the key or, if the nodes
    /// cannot be observed, when the request was sent.
    pub not_before: RunTime,
    /// The latest possible time of the grant: when the proxy responded or, if the proxy cannot be
    /// observed, when the client received the response.
    pub granted_by: RunTime,
    /// The interval in which the client could rely on the lease. `None` if it never got the grant.
    pub held: Option<HeldInterval>,
}

/// A write or read that arrived at the protected resource.
#[derive(Clone, Debug)]
pub struct Write {
    /// The time of arrival at the resource.
    pub at: RunTime,
    /// The name of the protected resource.
    pub name: String,
    /// The lease under which the client accessed the resource.
    pub lease: LeaseId,
    /// The fencing token that the client presented.
    pub token: u64,
    /// Whether this access is a read by a shared holder.
    pub reads: bool,
    /// Whether the resource accepted the token.
    pub accepted: bool,
}

/// A request to a proxy, with the deadline for its response.
#[derive(Clone, Debug)]
pub struct Call {
    /// A human-readable description of the request and its client.
    pub what: String,
    /// The time at which the client sent the request.
    pub sent: RunTime,
    /// The time at which the client got a response or deliberately gave up. `None` if the call
    /// hung.
    pub answered: Option<RunTime>,
    /// The deadline for the response.
    pub due: RunTime,
}

/// One request's stay in a wait queue.
#[derive(Clone, Debug)]
pub struct Wait {
    /// The name of the requested lock.
    pub name: String,
    /// The identity of the wait queue: lock name, proxy and proxy process.
    pub queue: String,
    /// The human-readable name of the client.
    pub client: String,
    /// Whether the waiter requested a shared lock.
    pub shared: bool,
    /// The number of semaphore slots, any of which the waiter accepts. 1 for a plain lock.
    pub slots: u32,
    /// The semaphore slot that the waiter was granted.
    pub slot: u32,
    /// The time at which the waiter joined the queue.
    pub joined: RunTime,
    /// The time at which the waiter was granted the lock, if it was.
    pub got: Option<RunTime>,
    /// The time at which the waiter left the queue, with or without the lock.
    pub left: Option<RunTime>,
}

/// A client's wait for one exclusive key, which may span several requests.
#[derive(Clone, Debug)]
pub struct WriterWait {
    /// The lock name, or the name of a subtree key.
    pub name: String,
    /// The human-readable name of the client.
    pub client: String,
    /// The time at which the client sent its first request.
    pub from: RunTime,
    /// The time at which the client stopped waiting, with or without the lock.
    pub until: RunTime,
}

/// The validity reported to a client, paired with the actual expiry of the lease's keys.
#[derive(Clone, Debug)]
pub struct ValidityPromise {
    /// The lease that was granted or renewed.
    pub lease: LeaseId,
    /// The end of the validity that was reported to the client.
    pub until: RunTime,
    /// The time until which a quorum of nodes stores the lease.
    pub kept_until: RunTime,
}

/// A lock value that an operation deleted or replaced on a node.
#[derive(Clone, Debug)]
pub struct KeyRemoval {
    /// The time of the removal.
    pub at: RunTime,
    /// The node that executed the operation.
    pub node: String,
    /// The Redis key of the lock.
    pub key: String,
    /// The lock value that was removed.
    pub old_value: String,
    /// The lock value that authorized the removal. It must equal the removed value.
    pub by: String,
}

/// A release, renewal or adoption that used the lock ID of a lease that had already ended.
#[derive(Clone, Debug)]
pub struct StaleLockIdUse {
    /// The time of the response.
    pub at: RunTime,
    /// The lease to which the lock ID belonged.
    pub lease: LeaseId,
    /// A human-readable name of the attempted operation.
    pub what: String,
    /// Whether the proxy reported success.
    pub worked: bool,
}

/// A release with a minimum hold, during which no other client may be granted the lock.
#[derive(Clone, Debug)]
pub struct MinimumHold {
    /// The lease that was released.
    pub lease: LeaseId,
    /// The start of the minimum hold.
    pub from: RunTime,
    /// The end of the minimum hold.
    pub until: RunTime,
}

/// A granted semaphore slot, with the parameters of its request.
#[derive(Clone, Debug)]
pub struct SlotGrant {
    /// The lease, whose lock name identifies the slot.
    pub lease: LeaseId,
    /// The requested semaphore name.
    pub semaphore: String,
    /// The requested number of slots.
    pub slots: u32,
}

/// A response that reported a lease as not held before its validity had ended.
#[derive(Clone, Debug)]
pub struct LeaseDenial {
    /// The time of the response.
    pub at: RunTime,
    /// The lease that was reported as not held.
    pub lease: LeaseId,
    /// A human-readable name of the holder's request.
    pub what: String,
}

/// An event for one lease that a session client observed on one stream.
#[derive(Clone, Debug)]
pub struct ObservedEvent {
    /// The time at which the client observed the event.
    pub at: RunTime,
    /// The stream's number, which is unique within the run.
    pub stream: usize,
    /// The name of the stream's proxy, as it appears in `Fault::to`.
    pub proxy: String,
    /// The lease to which the event refers.
    pub lease: LeaseId,
    /// The type of event.
    pub kind: ObservedEventKind,
    /// The send time of the client message from which the validity is measured.
    pub counts_from: RunTime,
    /// The end of the lease's validity after this event.
    pub until: RunTime,
    /// The end of the maximum hold time, if the client set one.
    pub hold_ends: Option<RunTime>,
}

/// The types of lease event that a session client can observe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObservedEventKind {
    /// The lease was granted.
    Granted,
    /// The lease moved to another session or stream.
    Adopted,
    /// The lease was renewed.
    Renewed,
    /// The lease has not been renewed and may expire.
    AtRisk,
    /// The lease is lost. `not_held` means that its keys were deleted or revoked, in which case no
    /// `AtRisk` event needs to precede the loss.
    Lost { not_held: bool },
    /// The lease was released.
    Released,
    /// The validity ended without any event from the proxy.
    Nothing,
    /// The client stopped reading the stream for a while.
    Unheard,
}

/// A key that belongs to no lease but still exists after all activity has stopped.
#[derive(Clone, Debug)]
pub struct LeftoverKey {
    /// The node that stores the key.
    pub node: String,
    /// The Redis key that was left behind.
    pub key: String,
    /// The fault that made cleanup impossible. `None` means that the key is a violation.
    pub excused: Option<String>,
}

/// An acquire that must succeed by a deadline, typically after all faults have ended.
#[derive(Clone, Debug)]
pub struct RecoveryCheck {
    /// The name of the requested lock.
    pub name: String,
    /// The time of the request.
    pub asked: RunTime,
    /// The time of the grant. `None` if the lock was never granted.
    pub granted: Option<RunTime>,
    /// The deadline for the grant.
    pub due: RunTime,
}

/// A fault that the test injected.
#[derive(Clone, Debug)]
pub struct Fault {
    /// A human-readable description of the fault.
    pub what: String,
    /// The name of the affected server, proxy or connection. Also selects the timeline row.
    pub to: String,
    /// The start of the fault.
    pub from: RunTime,
    /// The end of the fault.
    pub until: RunTime,
}

/// A restart of the quorum counter from a clock that is behind an earlier token, by a proxy that has
/// seen no higher value (`docs/design/protocol/tokens.md`, "Restoring counters after data loss").
#[derive(Clone, Copy, Debug)]
pub struct UninformedRestart {
    pub at: RunTime,
    pub base: u64,
    /// The highest token that any proxy had seen.
    pub highest_token: u64,
}

/// A grant by a proxy that started after a forward clock step, while no other proxy had recorded the
/// step (`docs/design/protocol/membership.md`, "Clock steps").
#[derive(Clone, Copy, Debug)]
pub struct UninformedGrant {
    pub lease: LeaseId,
    pub stepped_at: RunTime,
}

/// A forward step of a lock node's clock.
#[derive(Clone, Copy, Debug)]
pub struct ClockStep {
    pub at: RunTime,
    pub by: RunTime,
    /// The number of lock nodes in the cluster.
    pub nodes: usize,
    /// Whether the node stored the policy `resume` at that time.
    pub resumes: bool,
}

/// The complete record of one test run.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// All granted leases.
    pub leases: Vec<Lease>,
    /// All accesses to the protected resource, in arrival order.
    pub writes: Vec<Write>,
    /// All requests to proxies.
    pub calls: Vec<Call>,
    /// All stays in wait queues. Empty if the test cannot observe the proxies' internals.
    pub waits: Vec<Wait>,
    /// The waits for exclusive keys that clients have split into several requests.
    pub writer_waits: Vec<WriterWait>,
    /// Reported validities with the actual key expiries. Empty if the nodes cannot be observed.
    pub promises: Vec<ValidityPromise>,
    /// All removals of lock values. Empty if the nodes cannot be observed.
    pub removals: Vec<KeyRemoval>,
    /// All uses of the lock ID of a lease that had ended.
    pub stale_id_uses: Vec<StaleLockIdUse>,
    /// All releases with a minimum hold.
    pub minimum_holds: Vec<MinimumHold>,
    /// All grants of semaphore slots.
    pub slots: Vec<SlotGrant>,
    /// The keys of multi-key leases, other than each lease's first key.
    pub extra_keys: Vec<ExtraKey>,
    /// All grants of subtree locks.
    pub trees: Vec<SubtreeGrant>,
    /// All responses that reported a valid lease as not held.
    pub denials: Vec<LeaseDenial>,
    /// All lease events that session clients observed.
    pub session_events: Vec<ObservedEvent>,
    /// The keys that remained after all activity had stopped.
    pub leftovers: Vec<LeftoverKey>,
    /// The results of acquiring each name after the last fault.
    pub recoveries: Vec<RecoveryCheck>,
    /// The only events after which tokens may decrease.
    pub uninformed_restarts: Vec<UninformedRestart>,
    /// The grants that may overlap any lease from before a clock step.
    pub uninformed_grants: Vec<UninformedGrant>,
    /// The injected forward clock steps.
    pub clock_steps: Vec<ClockStep>,
    /// All injected faults.
    pub faults: Vec<Fault>,
    /// The number of completed prefix migrations.
    pub moved: u64,
    /// The number of acquires that ended without a grant, by outcome.
    pub losses: BTreeMap<&'static str, usize>,
    /// The text log of the run.
    pub log: Log,
}

/// An additional key of a multi-key lease.
#[derive(Clone, Debug)]
pub struct ExtraKey {
    /// The lease that holds the key.
    pub lease: LeaseId,
    /// The lock name of the additional key, or the name of a subtree key.
    pub name: String,
    /// Whether the key is held in shared mode.
    pub shared: bool,
}

/// A subtree lock, which also covers every name below its root.
#[derive(Clone, Debug)]
pub struct SubtreeGrant {
    /// The lease that holds the subtree.
    pub lease: LeaseId,
    /// The name of the subtree's root.
    pub top: String,
}

/// The text log of a run. Lines are always hashed, and are stored only in verbose mode.
#[derive(Clone, Debug, Default)]
pub struct Log {
    hash: Sha256,
    lines: Option<Vec<String>>,
}

impl History {
    /// Returns an empty history that stores its log lines.
    pub fn verbose() -> Self {
        Self { log: Log { lines: Some(Vec::new()), ..Log::default() }, ..Self::default() }
    }

    /// Appends a line to the log. Every action of a run is logged, so that two runs of one seed can
    /// be compared.
    pub fn note(&mut self, at: RunTime, what: fmt::Arguments<'_>) {
        let line = format!("{:>12.6} {what}", at.as_secs_f64());
        self.log.hash.update(line.as_bytes());
        self.log.hash.update(b"\n");
        if let Some(lines) = &mut self.log.lines {
            lines.push(line);
        }
    }

    /// Appends `details` to the last line of a verbose log. They do not affect the hash.
    pub fn explain(&mut self, details: impl FnOnce() -> String) {
        if let Some(line) = self.log.lines.as_mut().and_then(|lines| lines.last_mut()) {
            line.push(' ');
            line.push_str(&details());
        }
    }

    /// Returns a hash of all lines logged so far.
    pub fn hash(&self) -> String {
        let digest = self.log.hash.clone().finalize();
        digest.iter().take(8).map(|byte| format!("{byte:02x}")).collect()
    }

    /// Returns the log lines, or an empty slice unless the history is verbose.
    pub fn lines(&self) -> &[String] {
        self.log.lines.as_deref().unwrap_or_default()
    }

    /// Expands each lease into one entry per locked name.
    ///
    /// A subtree lock holds every name below its root exclusively, and every name above it in
    /// shared mode.
    pub fn locks(&self) -> Vec<Lease> {
        let lock = |lease: LeaseId, name: &str, shared| Lease {
            name: name.to_owned(),
            shared,
            ..self.leases[lease].clone()
        };
        let besides =
            self.extra_keys.iter().map(|beside| lock(beside.lease, &beside.name, beside.shared));
        let mut locks: Vec<Lease> = self.leases.iter().cloned().chain(besides).collect();

        let names: BTreeSet<String> = locks.iter().map(|lock| lock.name.clone()).collect();
        for tree in &self.trees {
            for name in &names {
                let is_above = is_below(&tree.top, name);
                if is_above || is_below(name, &tree.top) {
                    locks.push(lock(tree.lease, name, is_above));
                }
            }
        }

        locks
    }

    /// Records a downgrade as a new shared lease, and returns the ID of that lease.
    pub fn downgrade(&mut self, before: LeaseId, held: HeldInterval) -> LeaseId {
        let lease = self.leases.len();
        // A downgrade issues no new token.
        self.leases.push(Lease {
            shared: true,
            token: None,
            held: Some(held),
            ..self.leases[before].clone()
        });
        let besides: Vec<ExtraKey> =
            self.extra_keys.iter().filter(|beside| beside.lease == before).cloned().collect();
        self.extra_keys.extend(besides.into_iter().map(|beside| ExtraKey {
            lease,
            shared: true,
            ..beside
        }));
        lease
    }

    /// Counts the grants, failed acquires and writes of the run.
    pub fn tally(&self) -> RunTotals {
        RunTotals {
            grants: self.leases.iter().filter(|lease| lease.held.is_some()).count(),
            losses: self.losses.values().sum(),
            writes: self.writes.iter().filter(|write| write.accepted).count(),
            refused_writes: self.writes.iter().filter(|write| !write.accepted).count(),
        }
    }
}

/// The operation counts of a run, used to verify that it did enough work to be meaningful.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RunTotals {
    /// The number of grants that reached their clients.
    pub grants: usize,
    /// The number of acquires that ended without a grant.
    pub losses: usize,
    /// The number of writes that the resource accepted.
    pub writes: usize,
    /// The number of writes that the resource rejected as stale.
    pub refused_writes: usize,
}

fn is_below(name: &str, top: &str) -> bool {
    name.strip_prefix(top).is_some_and(|rest| rest.starts_with('/'))
}
