//! An in-memory lock service for testing code that uses a [`Client`].
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), redlock_client::AcquireError> {
//! use redlock_client::testing::FakeService;
//!
//! let service = FakeService::default();
//! let (ours, theirs) = (service.client(), service.client());
//! let lease = ours.lock("report").acquire().await?;
//! assert!(theirs.lock("report").try_acquire().await?.is_none());
//! service.lose("report");
//! assert!(!lease.is_valid());
//! # Ok(())
//! # }
//! ```

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use redlock_proto::{Holder, proto_duration};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::command::{AcquireOptions, AcquireResult, Command, PendingCaller};
use crate::lease_state::LeaseState;
use crate::outcome::{AcquireError, Contended, LockId, LossReason, Lost, Released};
use crate::{Client, Token, clock};

/// The interval at which a waiting acquire tries again.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The validity of a lease that never needs a renewal.
const UNLIMITED: Duration = Duration::from_secs(10 * 365 * 86_400);

/// A lock service without proxies or Redis. Its clients exclude each other, and their leases last
/// until they are released, reach their maximum hold, or are [lost](Self::lose).
///
/// It supports every lock type. It has no wait queue order, access control or deadlock detection.
#[derive(Clone, Debug, Default)]
pub struct FakeService(Arc<Mutex<ServiceState>>);

#[derive(Debug, Default)]
struct ServiceState {
    leases: Vec<FakeLease>,
    last_token: u64,
    last_client: u64,
    is_unavailable: bool,
}

#[derive(Debug)]
struct FakeLease {
    /// The client's number and its ID for the lease. `None` after a release or a detach.
    holder: Option<(u64, u64)>,
    options: AcquireOptions,
    state: Arc<LeaseState>,
    hold_until: Option<Instant>,
    is_released: bool,
}

/// One client's connection to a [`FakeService`].
#[derive(Clone, Debug)]
pub(crate) struct FakeConnection(FakeService, u64);

fn names(options: &AcquireOptions) -> impl Iterator<Item = &String> {
    std::iter::once(&options.lock.name).chain(&options.lock.more_names)
}

/// Returns whether `one` locks any name of `other`.
fn covers(one: &AcquireOptions, other: &AcquireOptions) -> bool {
    let is_below =
        |top: &str, name: &str| one.lock.is_subtree && name.strip_prefix(top).is_some_and(|rest| rest.starts_with('/'));
    names(one).any(|top| names(other).any(|name| top == name || is_below(top, name)))
}

fn new_state(options: &AcquireOptions, name: String, token: Option<Token>, slot: u32, lock_id: &str) -> Arc<LeaseState> {
    let hold_ends = options.lock.max_hold.and_then(|max_hold| clock::now().checked_add(max_hold));
    Arc::new(LeaseState::new(name, (token, slot), options.notice, hold_ends, LockId::new(lock_id), clock::now() + UNLIMITED))
}

fn lost(reason: LossReason, detail: &str) -> Lost {
    Lost { reason, detail: detail.to_owned() }
}

impl FakeService {
    /// Returns a new client of this service. Must be called within a Tokio runtime.
    pub fn client(&self) -> Client {
        let (sender, commands) = mpsc::unbounded_channel();
        let mut state = self.state();
        state.last_client += 1;
        let connection = FakeConnection(self.clone(), state.last_client);
        tokio::spawn(connection.clone().serve(commands));
        Client::builder(Vec::<String>::new()).build(sender, Vec::new(), Some(connection))
    }

    /// Ends every lease and hold on `name`, and signals the holders.
    pub fn lose(&self, name: &str) {
        for lease in self.state().leases.extract_if(.., |lease| names(&lease.options).any(|held| held == name)) {
            lease.state.mark_lost(lost(LossReason::NotHeld, "the test has ended the lease"));
        }
    }

    /// Makes acquires and queries fail with [`AcquireError::Unavailable`], or succeed again.
    pub fn set_unavailable(&self, is_unavailable: bool) {
        self.state().is_unavailable = is_unavailable;
    }

    /// Locks the state, and removes the leases and holds that have expired.
    fn state(&self) -> MutexGuard<'_, ServiceState> {
        let (mut state, now) = (self.0.lock().unwrap_or_else(PoisonError::into_inner), clock::now());
        state.leases.retain(|lease| lease.hold_until > Some(now) || (!lease.is_released && lease.state.valid_until() > now));
        state
    }

    fn available(&self) -> Result<MutexGuard<'_, ServiceState>, AcquireError> {
        let unavailable = || AcquireError::unavailable("the test has made the service unavailable".to_owned(), None);
        Some(self.state()).filter(|state| !state.is_unavailable).ok_or_else(unavailable)
    }
}

impl FakeConnection {
    pub(crate) fn holder(&self, name: &str) -> Result<Option<Holder>, AcquireError> {
        let state = self.0.available()?;
        Ok(state.leases.iter().find(|lease| names(&lease.options).any(|held| held == name)).map(|lease| Holder {
            owner: lease.options.owner.clone(),
            reason: lease.options.lock.reason.clone(),
            hold_left: lease.hold_until.and_then(|until| until.checked_duration_since(clock::now())).map(proto_duration),
            ..Holder::default()
        }))
    }

    pub(crate) fn attach(
        &self,
        lock_id: &str,
        id: u64,
        options: &AcquireOptions,
    ) -> Result<Option<Arc<LeaseState>>, AcquireError> {
        let mut state = self.0.available()?;
        let found = state.leases.iter_mut().find(|lease| !lease.is_released && lease.state.lock_id().as_str() == lock_id);
        Ok(found.map(|lease| {
            let old = &lease.state;
            old.mark_lost(lost(LossReason::NotHeld, "another client has attached the lease"));
            lease.state = new_state(options, old.name().to_owned(), old.token(), old.slot(), lock_id);
            lease.holder = Some((self.1, id));
            lease.state.clone()
        }))
    }

    fn try_acquire(&self, id: u64, options: &AcquireOptions) -> AcquireResult {
        let mut state = self.0.available()?;
        let conflicts = |lease: &&FakeLease| {
            !(lease.options.lock.is_shared && options.lock.is_shared)
                && (covers(&lease.options, options) || covers(options, &lease.options))
        };
        let rivals: Vec<&FakeLease> = state.leases.iter().filter(conflicts).collect();
        let Some(slot) = (0..options.lock.slots.max(1)).find(|slot| rivals.iter().all(|lease| lease.state.slot() != *slot))
        else {
            let owner = rivals.first().map(|lease| lease.options.owner.clone()).filter(|owner| !owner.is_empty());
            return Err(AcquireError::Contended(Contended { owner, retry_after: options.lock.ttl, ..Contended::default() }));
        };
        state.last_token += 1;
        let lock_id = format!("fake-{}", state.last_token);
        let lease = new_state(options, options.lock.name.clone(), Token::new(state.last_token), slot, &lock_id);
        let hold_until = options.lock.min_hold.and_then(|period| clock::now().checked_add(period));
        let (holder, options) = (Some((self.1, id)), options.clone());
        state.leases.push(FakeLease { holder, options, state: lease.clone(), hold_until, is_released: false });
        Ok(lease)
    }

    fn with_lease<T>(&self, id: u64, change: impl FnOnce(&mut FakeLease) -> T) -> Option<T> {
        self.0.state().leases.iter_mut().find(|lease| lease.holder == Some((self.1, id))).map(change)
    }

    async fn serve(self, mut commands: mpsc::UnboundedReceiver<Command>) {
        let mut waiting: Vec<(u64, Box<AcquireOptions>, PendingCaller)> = Vec::new();
        loop {
            let command = tokio::select! {
                command = commands.recv() => command.map(Some),
                () = clock::sleep_until(clock::now() + POLL_INTERVAL), if !waiting.is_empty() => Some(None),
            };
            match command {
                None => return,
                Some(None | Some(Command::Attach { .. })) => {}
                Some(Some(Command::Acquire { id, options, caller, .. })) => waiting.push((id, options, caller)),
                Some(Some(Command::Release { id, skip_min_hold, reply })) => {
                    waiting.retain(|(waiter, ..)| *waiter != id);
                    let released = self.with_lease(id, |lease| {
                        (lease.holder, lease.is_released) = (None, true);
                        lease.hold_until.take_if(|_| skip_min_hold);
                    });
                    reply
                        .into_iter()
                        .for_each(|reply| drop(reply.send(Ok(released.map_or(Released::NotHeld, |()| Released::Freed)))));
                }
                Some(Some(Command::Downgrade { id, reply })) => {
                    let _ = reply.send(self.with_lease(id, |lease| lease.options.lock.is_shared = true).ok_or(()));
                }
                Some(Some(Command::Detach { id, reply })) => {
                    let _ = reply.send(self.with_lease(id, |lease| lease.holder = None).ok_or(()));
                }
                Some(Some(Command::Close { done })) => {
                    let is_ours = |lease: &mut FakeLease| lease.holder.is_some_and(|(client, _)| client == self.1);
                    for lease in self.0.state().leases.extract_if(.., is_ours) {
                        lease.state.mark_lost(lost(LossReason::Closed, "the client was shut down"));
                    }
                    commands.close();
                    return done.send(()).unwrap_or_default();
                }
            }
            for (id, options, caller) in std::mem::take(&mut waiting) {
                match self.try_acquire(id, &options) {
                    Err(_) if options.wait_deadline.is_none_or(|ends| clock::now() < ends) => {
                        waiting.push((id, options, caller))
                    }
                    // If the caller has gone, its drop guard releases the lease.
                    result => drop(caller.reply.send(result)),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    #[tokio::test]
    async fn lock_types_exclude_each_other_as_on_a_proxy() {
        let client = FakeService::default().client();
        let is_free = async |request: crate::LockRequest| request.try_acquire().await.unwrap().is_some();
        let _reader = client.lock("a").shared().acquire().await.unwrap();
        assert!(is_free(client.lock("a").shared()).await && !is_free(client.lock("b").and("a")).await);
        let _tree = client.lock("//x").subtree().acquire().await.unwrap();
        assert!(is_free(client.lock("//xy")).await && !is_free(client.lock("//x/y")).await);
        let slots = [client.lock("s").slots(2).acquire().await.unwrap(), client.lock("s").slots(2).acquire().await.unwrap()];
        assert_eq!(slots.each_ref().map(crate::Lease::slot), [0, 1]);
        assert!(!is_free(client.lock("s").slots(2)).await && slots[0].token() < slots[1].token());
    }

    #[tokio::test]
    async fn a_waiter_gets_a_lost_lock_and_a_hold_outlasts_its_release() {
        let service = FakeService::default();
        let (first, second) = (service.client(), service.client());
        let lease = first.lock("a").owner("first").acquire().await.unwrap();
        assert_eq!(second.leader("a").await.unwrap().as_deref(), Some("first"));
        let waiter = tokio::spawn(second.lock("a").wait(HOUR).at_most_every(HOUR).reason("daily").acquire());
        service.lose("a");
        assert_eq!(lease.lost().await.reason, LossReason::NotHeld);
        assert_eq!(waiter.await.unwrap().unwrap().release().await, Ok(Released::Freed));
        assert_eq!(first.hold("a").await.unwrap().unwrap().reason, "daily");
        assert!(first.lock("a").try_acquire().await.unwrap().is_none());
        service.set_unavailable(true);
        assert!(matches!(first.lock("b").try_acquire().await, Err(AcquireError::Unavailable { .. })));
    }

    #[tokio::test]
    async fn a_detached_lease_keeps_its_token_in_another_client() {
        let service = FakeService::default();
        let (first, second) = (service.client(), service.client());
        let lease = first.lock("a").acquire().await.unwrap();
        let (token, lock_id) = (lease.token(), lease.detach().await.unwrap());
        assert!(second.lock("a").try_acquire().await.unwrap().is_none());
        let lease = second.attach(lock_id.as_str(), second.lock("")).await.unwrap().unwrap();
        assert_eq!((lease.token(), lease.release().await), (token, Ok(Released::Freed)));
        assert!(second.attach(lock_id.as_str(), second.lock("")).await.unwrap().is_none());
    }
}
