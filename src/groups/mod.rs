//! All groups of nodes behind one proxy (protocol section 12). Each has coordinators of its own, and here is found out which one to ask: what is
//! about one lock is in `locks`, what is about many in `many`.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::WaitForCancellationFutureOwned;

use crate::coordinator::company::Company;
use crate::coordinator::{Coordinator, NoQuorum, NodeWord};
use crate::engine::lease::LockName;
use crate::engine::routes::{DEFAULT, Place, Routes};
use crate::engine::validity::DriftFactor;
use crate::metrics::Metrics;
use crate::node::env::Env;
use crate::node::routing::Routing;

mod both;
mod group;
mod leases;
mod locks;
mod many;
pub mod moves;
mod watching;

pub use group::{Group, Shard};
pub use watching::Watching;

/// See the module.
pub struct Groups {
    /// The default one first.
    all: Vec<Group>,
    routing: Arc<Routing>,
    /// What this proxy's file says.
    configured: Routes,
    /// How often the table had changed when it was last looked at, and since when that is so.
    seen: Mutex<(u64, Instant)>,
}

impl Groups {
    /// At least one, the default one first.
    pub fn new(all: Vec<Group>, configured: Routes) -> Arc<Self> {
        assert!(!all.is_empty(), "there is a default group");
        let routing = Arc::new(Routing::default());
        for Group { name, shards } in &all {
            for Shard { coordinator, membership } in shards {
                membership.iter().for_each(|membership| membership.works_by(&routing));
                coordinator.has_names_of(name, &routing);
            }
        }
        let seen = Mutex::new((0, all[0].first().now()));
        Arc::new(Self { all, routing, configured, seen })
    }

    /// One that has all names.
    pub fn one(coordinator: Arc<Coordinator>) -> Arc<Self> {
        Self::new(
            vec![Group { name: DEFAULT.into(), shards: vec![Shard { coordinator, membership: None }] }],
            Routes::default(),
        )
    }

    /// Each, the default one first.
    pub fn iter(&self) -> impl Iterator<Item = &Group> {
        self.all.iter()
    }

    /// Stands for the proxy where all groups and shards are alike.
    fn home(&self) -> &Arc<Coordinator> {
        self.all[0].first()
    }

    fn coordinators(&self) -> impl Iterator<Item = &Arc<Coordinator>> {
        self.all.iter().flat_map(Group::coordinators)
    }

    /// Which group has the locks of this name.
    fn group_with(&self, name: &LockName) -> Result<&Group, NoQuorum> {
        if self.routing.changes() == 0 {
            return Ok(&self.all[0]);
        }
        self.called(self.routing.now().place(name.as_str()).map_or(DEFAULT, |place| place.group()))
    }

    /// Whether a group has a name: what is left where it was before says nothing.
    fn has(&self, group: &str, name: &LockName) -> bool {
        self.group_with(name).is_ok_and(|found| *found.name == *group)
    }

    /// Who keeps the locks of this name.
    fn of(&self, name: &LockName) -> Result<&Arc<Coordinator>, NoQuorum> {
        Ok(self.group_with(name)?.keeper(name))
    }

    fn called(&self, name: &str) -> Result<&Group, NoQuorum> {
        self.all.iter().find(|group| *group.name == *name).ok_or_else(|| unknown(name))
    }

    /// Why nothing is granted below a prefix of our file, if the nodes do not know it: they may have forgotten that others grant there.
    fn disagreement(&self, (prefix, place): (&Arc<str>, &Place)) -> Option<String> {
        (!self.routing.now().knows(prefix)).then(|| {
            format!(
                "this proxy's file gives names that begin with {prefix:?} to the group {place}, and the nodes have not said so; none of them is granted \
                 until `redlockd groups move {prefix:?} {place}`"
            )
        })
    }

    /// Who is here.
    pub fn company(&self) -> &Arc<Company> {
        self.home().company()
    }

    /// The monotonic clock, for the time at which a request came.
    pub fn now(&self) -> Instant {
        self.home().now()
    }

    /// Time and chance.
    pub fn env(&self) -> &Arc<dyn Env> {
        self.home().env()
    }

    /// How differently clocks may run.
    pub fn drift(&self) -> DriftFactor {
        self.home().drift()
    }

    /// Ends at `deadline`; never if there is none.
    pub async fn deadline(&self, deadline: Option<Instant>) {
        self.home().deadline(deadline).await;
    }

    /// The events of this proxy.
    pub fn metrics(&self) -> &Arc<Metrics> {
        self.home().metrics()
    }

    /// What people call this proxy.
    pub fn name(&self) -> &str {
        self.home().name()
    }

    /// Calls it so, for good.
    pub fn call_it(&self, name: &str) {
        self.coordinators().for_each(|coordinator| coordinator.call_it(name.to_owned()));
    }

    /// How often this proxy's machine was found to have slept.
    pub fn sleeps(&self) -> u32 {
        self.coordinators().map(|coordinator| coordinator.sleeps()).sum()
    }

    /// Whether locks are granted: by one group at least, because those who need another one are not helped by asking another proxy. Else why not.
    pub fn ready(&self) -> Result<(), Vec<String>> {
        let troubles = self.troubles();
        if troubles.len() < self.all.len() {
            Ok(())
        } else {
            Err(troubles.into_iter().flat_map(|(_, reasons)| reasons).collect())
        }
    }

    /// The one that can lose the fewest nodes.
    pub fn weakest(&self) -> &Group {
        self.all.iter().min_by_key(|group| group.voting() as i64 - group.quorum().size() as i64).unwrap_or(&self.all[0])
    }

    /// Why a group grants nothing, or not all of its names; empty: it does.
    pub fn troubles_of(&self, group: &Group) -> Vec<String> {
        let mut reasons = group.coordinators().find_map(|coordinator| coordinator.ready().err()).unwrap_or_default();
        let ours = self.configured.iter().filter(|(_, place)| place.has(&group.name));
        reasons.extend(ours.filter_map(|entry| self.disagreement(entry)));
        reasons
    }

    /// The same of all groups that have any.
    pub fn troubles(&self) -> Vec<(&Arc<str>, Vec<String>)> {
        self.all.iter().map(|group| (&group.name, self.troubles_of(group))).filter(|(_, reasons)| !reasons.is_empty()).collect()
    }

    /// Refreshes what is read at the time of a scrape.
    pub fn observe(&self) {
        let margin = |group: &Group| group.coordinators().map(|coordinator| coordinator.observe()).min().unwrap_or_default();
        self.metrics().margins(self.all.iter().map(|group| (&*group.name, margin(group))));
    }

    /// To be called now and then: forgets what has expired, and what is not waited for any more.
    pub fn forget_expired(&self) {
        self.coordinators().for_each(Coordinator::forget_expired);
    }

    /// It shuts down soon: others are told, and nothing else changes.
    pub fn leave(&self) {
        self.coordinators().for_each(|coordinator| coordinator.leave());
    }

    /// From now on no attempt begins; who waits for a lock is told so.
    pub fn drain(&self) {
        self.coordinators().for_each(|coordinator| coordinator.drain());
    }

    /// Ends when this proxy begins to shut down.
    pub async fn draining(&self) {
        self.home().draining().await;
    }

    /// Whether it does.
    pub fn is_draining(&self) -> bool {
        self.home().is_draining()
    }

    /// The same as [`Self::draining`], to be kept.
    pub fn drain_begins(&self) -> WaitForCancellationFutureOwned {
        self.home().drain_begins()
    }

    /// Ends when the last attempt has ended, and every node that can be reached has done what it was told.
    pub async fn drained(&self) {
        for coordinator in self.coordinators() {
            coordinator.drained().await;
        }
    }

    /// For a caller who wants little beside others who want much: what its work posts meanwhile is sent at once, and not with what the others ask next.
    pub async fn hurry(&self) {
        tokio::task::yield_now().await;
        tokio::task::yield_now().await;
        self.coordinators().for_each(|coordinator| coordinator.hurry());
    }

    /// A while in which a move goes on from one step to the next.
    async fn moment(&self, changes: u64, until: Instant) {
        let env = self.env();
        tokio::select! {
            biased;
            () = self.routing.changes_since(changes) => {}
            () = env.sleep_until(until.min(env.now() + Duration::from_millis(100))) => {}
        }
    }
}

/// The nodes say that another group serves a name, of which nothing is said here.
fn unknown(group: &str) -> NoQuorum {
    let said = "the nodes say that it serves this name, and this proxy does not know it: add it to the proxy's groups";
    NoQuorum { needed: 0, nodes: vec![NodeWord { node: format!("group {group}").into(), said: said.to_owned() }] }
}

/// What is in the way is the table, and no node.
fn by_the_table(said: String) -> NoQuorum {
    NoQuorum { needed: 0, nodes: vec![NodeWord { node: "groups".into(), said }] }
}
