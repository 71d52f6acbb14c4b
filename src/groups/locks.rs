//! What is asked about one lock: of the group that has it. While it is on its way from one group to another, of both.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::coordinator::acquire::grant::Grant;
use crate::coordinator::acquire::spec::{AcquireFailure, AcquireSpec, Demand, Half};
use crate::coordinator::history::{Fate, Witness};
use crate::coordinator::holder::{Held, Holding};
use crate::coordinator::lease::{Adoption, Lease, Released};
use crate::coordinator::lock_id::LockId;
use crate::coordinator::revoke::{Manner, Revoked};
use crate::coordinator::trees::Around;
use crate::coordinator::{Coordinator, NoQuorum};
use crate::engine::lease::{LeaseId, LockName, LockValue, Ttl};
use crate::engine::membership::VoteStatus;
use crate::engine::routes::{DEFAULT, Place};

use super::{Groups, both, by_the_table};

/// A lock whose place changes under a request is looked for again for so long.
const LOOKS_FOR: Duration = Duration::from_secs(1);

/// Who has the locks of a name.
#[derive(Clone, Copy)]
enum Where<'a> {
    /// One group.
    In(&'a Arc<Coordinator>),
    /// They are on their way from one group to another. `is_closed`: nobody gets one for a moment.
    Moving { from: &'a Arc<Coordinator>, to: &'a Arc<Coordinator>, is_closed: bool },
}

/// An answer that may come from the wrong place.
trait Finds {
    /// Whether it says that something is there.
    fn is_found(&self) -> bool;

    /// Whether to ask takes away what is there: then a second look may find what the first one did.
    fn takes_away(&self) -> bool {
        false
    }
}

impl Finds for Lease {
    fn is_found(&self) -> bool {
        self.held
    }
}

impl Finds for Released {
    fn is_found(&self) -> bool {
        *self == Self::Released
    }

    fn takes_away(&self) -> bool {
        !mutant!("second-look-denies")
    }
}

impl Finds for Revoked {
    fn is_found(&self) -> bool {
        !matches!(self, Self::Free)
    }

    fn takes_away(&self) -> bool {
        true
    }
}

impl Finds for Holding {
    fn is_found(&self) -> bool {
        self.held.is_some()
    }
}

/// Does it once more where its lock has gone meanwhile: no caller is told of that.
macro_rules! wherever {
    ($groups:expr, $name:expr, $place:ident => $work:expr) => {{
        let (mut until, mut doubt) = (None, None);
        let outcome = loop {
            let changes = $groups.routing.changes();
            let outcome = match $groups.place($name) {
                Ok($place) => $work,
                Err(unknown) => Err(unknown),
            };
            // What was not found may be where the replies say that it is.
            let is_found = outcome.as_ref().is_ok_and(Finds::is_found);
            let may_change = $groups.routing.changes() != changes || outcome.as_ref().is_err_and(lags);
            if is_found || !may_change {
                break outcome;
            }
            let until = *until.get_or_insert($groups.now() + LOOKS_FOR);
            if $groups.now() >= until {
                break outcome;
            }
            doubt = doubt.or(outcome.err());
            Box::pin($groups.moment(changes, until)).await;
        };
        match (outcome, doubt) {
            (Ok(answer), Some(doubt)) if !answer.is_found() && answer.takes_away() => Err(doubt),
            (outcome, _) => outcome,
        }
    }};
}

impl Where<'_> {
    /// Who has them now.
    fn now(&self) -> &Arc<Coordinator> {
        match self {
            Self::In(group) | Self::Moving { from: group, .. } => group,
        }
    }
}

impl Groups {
    fn place(&self, name: &LockName) -> Result<Where<'_>, NoQuorum> {
        if self.routing.changes() == 0 {
            return Ok(Where::In(self.all[0].keeper(name)));
        }
        let routes = self.routing.now();
        let keeper = |group: &str| self.called(group).map(|group| group.keeper(name));
        let moving = |from: &str, to: &str, is_closed| Ok(Where::Moving { from: keeper(from)?, to: keeper(to)?, is_closed });
        match routes.place(name.as_str()) {
            None => Ok(Where::In(self.all[0].keeper(name))),
            Some(Place::In(group)) => keeper(group).map(Where::In),
            Some(Place::Leaving { from, to }) => moving(from, to, true),
            Some(Place::Both { from, to }) => moving(from, to, false),
        }
    }

    /// Whether all names of a request are in one place; else two of them that are not.
    pub fn apart<'a>(&self, mut names: impl Iterator<Item = &'a LockName>) -> Option<(&'a LockName, &'a LockName)> {
        let routes = self.routing.now();
        let first = names.next()?;
        names.find(|name| routes.place(name.as_str()) != routes.place(first.as_str())).map(|other| (first, other))
    }

    /// Whether no name can be anywhere but in the default group.
    fn is_one(&self) -> bool {
        self.all.len() == 1 && self.routing.changes() == 0
    }

    /// Takes a lock; see [`Coordinator::acquire`].
    pub async fn acquire(&self, spec: AcquireSpec) -> Result<Grant, AcquireFailure> {
        if self.is_one() {
            return self.all[0].keeper(&spec.name).acquire(spec).await;
        }
        // Boxed, as all that few calls need: each call's future has room for all that it may await, and is copied.
        Box::pin(self.acquire_wherever(spec)).await
    }

    /// The same for who awaits it to its end; who drops the other end of `answer` gives it up.
    pub async fn try_until_answered(&self, spec: AcquireSpec, mut answer: oneshot::Sender<Result<Grant, AcquireFailure>>) {
        if self.is_one() {
            return self.all[0].keeper(&spec.name).clone().try_until_answered(spec, answer).await;
        }
        tokio::select! {
            biased;
            () = answer.closed() => {}
            // It cleans up when it is dropped. A grant that comes back because its caller is gone is dropped here, and so released.
            outcome = Box::pin(self.acquire_wherever(spec)) => drop(answer.send(outcome)),
        }
    }

    async fn acquire_wherever(&self, spec: AcquireSpec) -> Result<Grant, AcquireFailure> {
        if let Some(why) = spec.names().find_map(|name| self.disagreement(self.configured.entry(name.as_str())?)) {
            return Err(AcquireFailure::NoQuorum(by_the_table(why)));
        }
        let until = (self.now() + LOOKS_FOR).max(spec.received + spec.wait);
        loop {
            let (changes, place) = (self.routing.changes(), self.routing.now().place(spec.name.as_str()).cloned());
            if spec.bundle.is_some() && self.apart(spec.names()).is_some() {
                return Err(AcquireFailure::NoQuorum(by_the_table(
                    "some of these names move to another group of nodes".to_owned(),
                )));
            }
            let outcome = match self.place(&spec.name).map_err(AcquireFailure::NoQuorum)? {
                Where::In(coordinator) => coordinator.acquire(spec.clone()).await,
                Where::Moving { is_closed: true, .. } => Err(on_its_way()),
                Where::Moving { from, to, .. } => {
                    let first = from.acquire(AcquireSpec { half: Half::First, ..spec.clone() }).await;
                    match first {
                        Ok(first) => both::complete(first, from, to, &spec).await,
                        Err(failure) => Err(failure),
                    }
                }
            };
            let is_on_its_way = matches!(self.place(&spec.name), Ok(Where::Moving { .. })) || self.routing.changes() != changes;
            // Else its token may be of a group that gives them out no more. Dropped, it is given back.
            let has_stayed = self.routing.now().place(spec.name.as_str()) == place.as_ref();
            match outcome.and_then(|grant| if has_stayed { Ok(grant) } else { Err(on_its_way()) }) {
                Err(AcquireFailure::NoQuorum(why)) if (is_on_its_way || lags(&why)) && self.now() < until => {
                    self.moment(changes, until).await
                }
                outcome => return outcome,
            }
        }
    }

    /// Lets the TTL of a lease count from now.
    pub(super) async fn renew_in_place(&self, id: &LockId, ttl: Ttl, received: Instant) -> Result<Lease, NoQuorum> {
        wherever!(self, &id.name, place => match place {
            Where::In(coordinator) => coordinator.renew(id, ttl, received).await,
            Where::Moving { from, to, .. } => {
                match from.renew(id, ttl, Demand { received, is_half: true }).await {
                    Ok(lease) => Box::pin(both::follow(lease, from, to, id, id, ttl, received)).await,
                    Err(no_quorum) => Err(no_quorum),
                }
            }
        })
    }

    /// Lets others share a lock that its holder has alone.
    pub(super) async fn let_others_in_in_place(&self, id: &LockId, ttl: Ttl, received: Instant) -> Result<Lease, NoQuorum> {
        wherever!(self, &id.name, place => match place {
            Where::In(coordinator) => coordinator.let_others_in(id, ttl, received).await,
            Where::Moving { from, to, .. } => {
                match from.let_others_in(id, ttl, Demand { received, is_half: true }).await {
                    Ok(lease) => Box::pin(both::follow(lease, from, to, &id.shared(), id, ttl, received)).await,
                    Err(no_quorum) => Err(no_quorum),
                }
            }
        })
    }

    /// What a lease shall be known by from now on.
    pub fn adoption(&self, old: LockId, ttl: Ttl, attempt: u32) -> Adoption {
        self.home().adoption(old, ttl, attempt)
    }

    /// Lets a lease go on as another one.
    pub(super) async fn adopt_in_place(&self, adoption: &mut Adoption, received: Instant) -> Result<Lease, NoQuorum> {
        let name = adoption.old.name.clone();
        wherever!(self, &name, place => match place {
            Where::In(coordinator) => coordinator.adopt(adoption, received).await,
            Where::Moving { from, to, .. } => both::adopt(from, to, adoption, received).await,
        })
    }

    /// Gives a lease back, and keeps the lock from others for a while.
    pub(super) async fn release_and_keep_in_place(&self, id: &LockId, keep_for: Duration) -> Result<Released, NoQuorum> {
        wherever!(self, &id.name, place => match place {
            Where::In(coordinator) => coordinator.release_and_keep(id, keep_for).await,
            Where::Moving { from, to, .. } => {
                // First where nobody can have it without the other half.
                let second = Box::pin(to.release_and_keep(id, keep_for)).await;
                both::either(Box::pin(from.release_and_keep(id, keep_for)).await, second)
            }
        })
    }

    /// Gives a lease back with the session that ends: see [`Coordinator::release_what_stands`].
    pub(super) async fn release_what_stands_in_place(&self, id: &LockId) -> Result<Released, NoQuorum> {
        wherever!(self, &id.name, place => match place {
            Where::In(coordinator) => coordinator.release_what_stands(id).await,
            Where::Moving { from, to, .. } => {
                let second = to.release_what_stands(id).await;
                both::either(from.release_what_stands(id).await, second)
            }
        })
    }

    /// Whether a lease still holds.
    pub(super) async fn check_in_place(&self, id: &LockId, received: Instant) -> Result<Lease, NoQuorum> {
        wherever!(self, &id.name, place => match (place.now().check(id, received).await, place) {
            (Ok(lease), Where::Moving { from, to, .. }) => Box::pin(both::confirm(lease, from, to, id, received)).await,
            (outcome, _) => outcome,
        })
    }

    /// Who holds a name, node by node.
    pub async fn get(&self, name: &LockName) -> Result<Holding, NoQuorum> {
        wherever!(self, name, place => place.now().get(name).await)
    }

    /// Who holds the slots of a semaphore.
    pub async fn holders(&self, semaphore: &LockName, slots: u32) -> Result<Vec<(u32, Held)>, NoQuorum> {
        self.of(semaphore)?.holders(semaphore, slots).await
    }

    /// What is held below and above a path.
    pub async fn around(&self, name: &LockName) -> Result<Around, NoQuorum> {
        self.of(name)?.around(name).await
    }

    /// How many wait for a name at this proxy.
    pub fn waiters(&self, name: &LockName) -> usize {
        self.of(name).map_or(0, |coordinator| coordinator.waiters(name))
    }

    /// The leases on a name, the one that lasts longest first.
    pub async fn leases(&self, name: &LockName) -> Result<Vec<LeaseId>, NoQuorum> {
        self.of(name)?.leases(name).await
    }

    /// Takes a lock away from its holder.
    pub async fn revoke(&self, name: &LockName, only: Option<LeaseId>, manner: Manner) -> Result<Revoked, NoQuorum> {
        wherever!(self, name, place => match place {
            Where::In(coordinator) => coordinator.revoke(name, only, manner).await,
            Where::Moving { from, to, .. } => {
                // The second half may not stand yet.
                drop(to.revoke(name, only, manner).await);
                from.revoke(name, only, manner).await
            }
        })
    }

    /// Remembers what became of a lease, and has its holder's witness write it down.
    pub fn tell(&self, id: &LockId, fate: Fate<'_>, at: Instant, witness: &dyn Witness) {
        self.of(&id.name).unwrap_or(self.home()).tell(id, fate, at, witness);
    }

    /// A lease was taken away: by whom, and why.
    pub fn tell_revoked(&self, name: &LockName, lease: &LockValue, left: Duration, why: &str) {
        self.of(name).unwrap_or(self.home()).tell_revoked(name, lease, left, why);
    }

    /// What the group is called that has a name.
    pub fn group_of(&self, name: &LockName) -> String {
        self.routing.now().place(name.as_str()).map_or_else(|| DEFAULT.to_owned(), ToString::to_string)
    }
}

/// For the moment in which the counter of the new group is raised.
fn on_its_way() -> AcquireFailure {
    let said = "the locks whose names begin so are on their way to another group of nodes; they are granted again in a moment";
    AcquireFailure::NoQuorum(by_the_table(said.to_owned()))
}

/// Whether a node voted by another table than ours: it is being told of ours.
fn lags(no_quorum: &NoQuorum) -> bool {
    let elsewhere = VoteStatus::Elsewhere.to_string();
    no_quorum.nodes.iter().any(|node| node.said.contains(&elsewhere))
}
