//! The Rust client: locks that renew themselves, move from proxy to proxy, and are never held longer than they are good for.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use std::time::Duration;
//! use redlock_client::{AcquireError, Client};
//!
//! let client = Client::connect(["http://proxy-1:50051", "http://proxy-2:50051"]).await?;
//! match client.lock("orders/42").wait(Duration::from_secs(5)).acquire().await {
//!     Ok(lease) => {
//!         tokio::select! {
//!             () = work(lease.token()) => {}
//!             lost = lease.lost() => eprintln!("stopped: {lost}"),
//!         }
//!         lease.release().await?;
//!     }
//!     Err(AcquireError::Contended(by)) => println!("held by {:?}", by.owner),
//!     Err(error) => return Err(error.into()),
//! }
//! # Ok(())
//! # }
//! # async fn work(_token: Option<redlock_client::Token>) {}
//! ```
//!
//! # What it does
//!
//! One task keeps a session with one of the proxies. When that breaks, is told to leave, or does not renew a lease in half of
//! its time, the task opens one at another proxy and adopts every lease there; their guards notice nothing but a new lock id.
//! A proxy that shuts down answers what it was asked before it is left, so that no release is of unknown end.
//!
//! A lease ends by this machine's monotonic clock, counted from before a message was sent that the proxy had received when it
//! answered. Whatever happens to proxies, nodes and network, [`Lease::lost`] comes true before another caller can have the lock,
//! if this program gets to run. What may happen to a program that does not (a pause, a suspended machine) only the fencing
//! token can make good: give [`Lease::token`] to the protected resource.
//!
//! # Reading order
//!
//! `request` (what is asked for), `lease` (what is had), `keeper` (all decisions, without network or clock), `sends` (from
//! where validity counts), `session` (one connection), `driver` (the task).

// What is printed is up to the program.
#![deny(clippy::print_stdout, clippy::print_stderr)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;

pub mod address;
pub mod clock;
mod command;
mod driver;
pub mod fenced;
mod keeper;
mod lead;
mod lease;
mod outcome;
mod request;
mod sends;
mod session;
mod state;
pub mod text;
mod token;

use address::{Credentials, Proxy};
use command::{Asker, Command};
use driver::{Driver, Proxies};
use keeper::{Keeper, Settings};
use lease::Hold;
use session::Session;

pub use address::ConnectError;
pub use fenced::{FencedRegister, StaleToken};
pub use lease::Lease;
pub use outcome::{AcquireError, Contended, LockId, LossReason, Lost, ReleaseError, Released, WithLockError};
pub use request::LockRequest;
pub use token::Token;

const DEFAULT_TTL: Duration = Duration::from_secs(10);

/// The shortest TTL, and the shortest hold, that proxies serve.
const SHORTEST_TTL: Duration = Duration::from_millis(10);

/// Between tries of all proxies while none answers.
const AGAIN: Duration = Duration::from_millis(200);

/// A century.
const LONGEST_PATIENCE: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// How a client is set up.
#[derive(Clone, Debug)]
pub struct ClientBuilder {
    proxies: Vec<String>,
    owner: String,
    patience: Duration,
    open_timeout: Duration,
    max_calls: usize,
    max_leases: usize,
    wait_for_proxy: Duration,
    credentials: Credentials,
}

impl ClientBuilder {
    /// PEM file with the CA that the certificates of `https://` proxies are signed by. Default: the system's CAs.
    pub fn ca_file(mut self, file: impl Into<PathBuf>) -> Self {
        self.credentials.ca_file = Some(file.into());
        self
    }

    /// PEM files with this client's certificate and its key, for proxies that ask whom they serve.
    pub fn identity_files(mut self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        (self.credentials.cert_file, self.credentials.key_file) = (Some(cert.into()), Some(key.into()));
        self
    }

    /// File with the token that says who this client is, for proxies that ask whom they serve. Read for each new connection.
    pub fn token_file(mut self, file: impl Into<PathBuf>) -> Self {
        self.credentials.token_file = Some(file.into());
        self
    }

    /// What the proxies' certificates are for, if not for the hosts of their addresses.
    pub fn server_name(mut self, name: impl Into<String>) -> Self {
        self.credentials.server_name = Some(name.into());
        self
    }

    /// The same at once, as [`address::Credentials`] has them.
    pub fn credentials(mut self, credentials: Credentials) -> Self {
        self.credentials = credentials;
        self
    }

    /// Public label of the holder of every lock, unless the request names one: at most 128 bytes without control characters
    /// and `;`. Default: none.
    pub fn owner(mut self, owner: impl Into<String>) -> Self {
        self.owner = owner.into();
        self
    }

    /// For how long a request is tried beyond its own `wait` when proxies do not answer; also a release. Default: 10 s.
    pub fn patience(mut self, patience: Duration) -> Self {
        // Longer is for ever, and an instant has to be left beyond it.
        self.patience = patience.min(LONGEST_PATIENCE);
        self
    }

    /// How long one proxy may take to open a session before the next is tried, and one that shuts down to answer what it was
    /// asked before it is left; less while a lease is about to end. Default: 2 s.
    pub fn open_timeout(mut self, timeout: Duration) -> Self {
        self.open_timeout = timeout;
        self
    }

    /// For how long proxies are tried again if none answers at first. Default: not at all.
    pub fn wait_for_proxy(mut self, wait: Duration) -> Self {
        self.wait_for_proxy = wait;
        self
    }

    /// How many requests may be under way or in line at a time, 1 or more; others wait. Default: 1,024.
    pub fn max_calls(mut self, max: usize) -> Self {
        self.max_calls = max;
        self
    }

    /// How many locks may be held, wanted or being released at a time, 1 or more; others wait. Default: 100,000.
    pub fn max_leases(mut self, max: usize) -> Self {
        self.max_leases = max;
        self
    }

    /// Opens a session with the first proxy that answers.
    ///
    /// Has to be called within a tokio runtime, on which the client's task lives.
    pub async fn connect(self) -> Result<Client, ConnectError> {
        let credentials = Arc::new(self.credentials.clone());
        let proxies: Vec<Proxy> = self.proxies.iter().map(|url| Proxy::parse(url, &credentials)).collect::<Result<_, _>>()?;
        let settings = Settings { patience: self.patience, has_others: proxies.len() > 1 };
        let mut keeper = Keeper::new(settings, random());
        let ends = clock::now().checked_add(self.wait_for_proxy);
        loop {
            let mut failures = Vec::new();
            for (current, proxy) in proxies.iter().enumerate() {
                match Session::open(proxy.clone(), keeper.next_seq(), self.open_timeout).await {
                    Err(reason) => failures.push(format!("{proxy}: {reason}")),
                    Ok((session, sends)) => {
                        keeper.on_session(clock::now(), sends);
                        let open_timeout = self.open_timeout;
                        let proxies = Proxies { all: proxies, tried: current, current: Some(current), tries: 0, open_timeout };
                        return Ok(self.start(keeper, proxies, session));
                    }
                }
            }
            if proxies.is_empty() || ends.is_some_and(|ends| clock::now() + AGAIN >= ends) {
                return Err(ConnectError::Unreachable(failures.join("; ")));
            }
            clock::sleep_until(clock::now() + AGAIN).await;
        }
    }

    fn start(self, keeper: Keeper, proxies: Proxies, session: Session) -> Client {
        let (sender, commands) = mpsc::unbounded_channel();
        let all = proxies.all.clone();
        let driver = Driver {
            keeper,
            commands,
            has_callers: true,
            proxies,
            session: Some(session),
            opening: None,
            successor: None,
            calls: JoinSet::new(),
            ends: None,
        };
        tokio::spawn(driver.run());
        let bound = |max: usize| Arc::new(Semaphore::new(max.clamp(1, Semaphore::MAX_PERMITS)));
        Client(Arc::new(Shared {
            commands: sender,
            calls: bound(self.max_calls),
            places: bound(self.max_leases),
            holds: Holds::default(),
            next_id: AtomicU64::new(1),
            owner: self.owner,
            patience: self.patience,
            open_timeout: self.open_timeout,
            proxies: all,
        }))
    }
}

type Commands = mpsc::UnboundedSender<Command>;

/// What this client holds, by name.
#[derive(Clone, Debug, Default)]
struct Holds(Arc<Mutex<HoldsByName>>);

type HoldsByName = HashMap<String, (u64, Weak<Hold>)>;

impl Holds {
    fn map(&self) -> MutexGuard<'_, HoldsByName> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn find(&self, name: &str, now: Instant) -> Option<Arc<Hold>> {
        // The lock is let go before a hold may be: dropping one takes it.
        let hold = self.map().get(name)?.1.upgrade()?;
        (!hold.state.is_lost(now)).then_some(hold)
    }

    fn insert(&self, name: &str, hold: &Arc<Hold>) {
        self.map().insert(name.to_owned(), (hold.id, Arc::downgrade(hold)));
    }

    fn forget(&self, name: &str, id: u64) {
        let mut map = self.map();
        if map.get(name).is_some_and(|(present, _)| *present == id) {
            map.remove(name);
        }
    }
}

#[derive(Debug)]
struct Shared {
    /// Unbounded, because guards must not wait when they are dropped; what they send is bounded by what there is of them.
    commands: Commands,
    calls: Arc<Semaphore>,
    places: Arc<Semaphore>,
    holds: Holds,
    next_id: AtomicU64,
    owner: String,
    patience: Duration,
    open_timeout: Duration,
    proxies: Vec<Proxy>,
}

/// A client of one or more proxies. Clones share its session. When the last clone and the last [`Lease`] are gone, its task
/// releases what is left to release and ends; [`Client::shutdown`] waits for that.
#[derive(Clone, Debug)]
pub struct Client(Arc<Shared>);

impl Client {
    /// A client with the defaults of [`ClientBuilder`]. The URLs are those of proxies in front of the same nodes, tried in
    /// this order.
    pub async fn connect<U: Into<String>>(proxies: impl IntoIterator<Item = U>) -> Result<Self, ConnectError> {
        Self::builder(proxies).connect().await
    }

    /// A client to be set up first.
    pub fn builder<U: Into<String>>(proxies: impl IntoIterator<Item = U>) -> ClientBuilder {
        ClientBuilder {
            proxies: proxies.into_iter().map(Into::into).collect(),
            owner: String::new(),
            patience: Duration::from_secs(10),
            open_timeout: Duration::from_secs(2),
            max_calls: 1_024,
            max_leases: 100_000,
            wait_for_proxy: Duration::ZERO,
            credentials: Credentials::default(),
        }
    }

    /// A lock to take: 1 to 512 bytes of UTF-8 without control characters, not beginning with `redlockd:`.
    pub fn lock(&self, name: impl Into<String>) -> LockRequest {
        LockRequest::new(self.clone(), name.into())
    }

    /// Takes a lock, does the work, and releases the lock. When the lease is lost meanwhile, the work is cancelled (its future
    /// is dropped) before another caller can have the lock, and the answer is [`WithLockError::Lost`].
    pub async fn with_lock<T>(&self, request: LockRequest, work: impl AsyncFnOnce(&Lease) -> T) -> Result<T, WithLockError> {
        let lease = request.acquire().await.map_err(WithLockError::Acquire)?;
        let done = tokio::select! {
            biased;
            lost = lease.lost() => Err(WithLockError::Lost(lost)),
            done = work(&lease) => Ok(done),
        };
        // If it can not be proven, the TTL ends the lease.
        let _ = lease.release().await;
        done
    }

    /// Ends the client in order: waits until everything that was given back is released, and closes the session.
    ///
    /// Whatever is still being asked for is answered with [`AcquireError::Closed`]. A lease that is still held is lost
    /// ([`LossReason::Closed`]); it is not released but ends with its TTL, since it may still be in use.
    pub async fn shutdown(self) {
        let (done, is_done) = oneshot::channel();
        if self.0.commands.send(Command::Close { done }).is_ok() {
            // Fails if the task has ended already.
            let _ = is_done.await;
        }
    }

    async fn acquire(self, request: LockRequest) -> Result<Lease, AcquireError> {
        let (shared, now) = (self.0, clock::now());
        if request.is_reentrant
            && let Some(hold) = shared.holds.find(&request.asked_for(), now)
        {
            return Ok(Lease::new(hold));
        }
        if request.ttl < SHORTEST_TTL || request.max_hold.is_some_and(|max_hold| max_hold < SHORTEST_TTL) {
            return Err(AcquireError::Invalid(format!("ttl and max_hold have to be {SHORTEST_TTL:?} or more")));
        }
        if request.keep.is_some() && (request.is_shared || request.is_subtree || !request.more_names.is_empty()) {
            // Proxies would refuse only the release, and the lock would stay taken.
            let why = "`at_most_every` is for one name that one caller has alone: not with `shared`, `and` or `subtree`";
            return Err(AcquireError::Invalid(why.to_owned()));
        }
        let wish = request.to_wish(now, &shared.owner);
        let patience = wish.wait_ends.and_then(|ends| ends.checked_add(shared.patience));
        let place = permit(&shared.places, patience, "max_leases").await?;
        let call = permit(&shared.calls, patience, "max_calls").await?;
        let (answer, answered) = oneshot::channel();
        let mut pending =
            Pending { id: shared.next_id.fetch_add(1, Ordering::Relaxed), commands: shared.commands.clone(), is_done: false };
        let asker = Asker { answer, _call: call };
        let command = Command::Acquire { id: pending.id, wish: Box::new(wish), request_id: random(), asker, place };
        shared.commands.send(command).map_err(|_| AcquireError::Closed)?;
        let answer = answered.await.unwrap_or(Err(AcquireError::Closed));
        pending.is_done = true;
        let (commands, holds, asked_for) = (shared.commands.clone(), shared.holds.clone(), request.asked_for());
        let hold = Arc::new(Hold { id: pending.id, state: answer?, commands, holds, asked_for });
        shared.holds.insert(&hold.asked_for, &hold);
        Ok(Lease::new(hold))
    }
}

/// A place for one more, by `until` at the latest.
async fn permit(places: &Arc<Semaphore>, until: Option<Instant>, bound: &str) -> Result<OwnedSemaphorePermit, AcquireError> {
    let permit = places.clone().acquire_owned();
    let permit = match until {
        None => permit.await,
        Some(until) => tokio::select! {
            biased;
            permit = permit => permit,
            () = clock::sleep_until(until) => {
                return Err(AcquireError::Busy { message: format!("{bound} of this client is reached"), retry_after: None });
            }
        },
    };
    // Never closed.
    permit.map_err(|_| AcquireError::Closed)
}

/// An acquire whose caller waits; gives it up when dropped.
struct Pending {
    id: u64,
    commands: Commands,
    is_done: bool,
}

impl Drop for Pending {
    fn drop(&mut self) {
        if !self.is_done {
            let _ = self.commands.send(Command::GiveBack { id: self.id, at_once: true, answer: None });
        }
    }
}

/// The simulation plays the keeper, which is handed what is drawn here.
#[expect(clippy::disallowed_methods, reason = "a program that holds locks has no `Env`")]
fn random<T>() -> T
where
    rand::distr::StandardUniform: rand::distr::Distribution<T>,
{
    rand::random()
}
