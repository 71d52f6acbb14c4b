//! What is held, in short. It is read in the background for as long as somebody looks, once for all who do.

use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use crate::access::claim::Claim;
use crate::admission::Pool;
use crate::engine::digest::{Digest, Row, View, share_of};
use crate::engine::lease::Owner;
use crate::groups::Groups;
use crate::metrics::{Outcome, Rpc};
use crate::proto::{self, proto_duration};

use super::failure::Failure;
use super::{Api, Arrival, convert};

/// The most views at a time: each is told every lock.
const VIEWS: usize = 16;

/// A view that was asked for so lately keeps its place.
const IN_USE: Duration = Duration::from_secs(10);

/// Nobody looks at it any more.
const FORGOTTEN: Duration = Duration::from_secs(60);

/// Few locks are read anew so often.
const EVERY: Duration = Duration::from_secs(2);

/// Few locks are read so soon that whoever asks first can wait for all of them.
const FIRST_ANSWER: Duration = Duration::from_millis(300);

/// The most owners that are told.
const OWNERS: usize = 20;

/// See the module.
#[derive(Default)]
pub(super) struct Overviews {
    state: Mutex<State>,
    /// All has been read once more.
    read: Notify,
    /// Somebody looks at something else, and waits for it.
    is_wanted: Notify,
}

#[derive(Default)]
struct State {
    views: Vec<Viewed>,
    is_reading: bool,
}

/// A view, and what is known of it.
struct Viewed {
    view: View,
    looked: Instant,
    /// Since when it has been read, and what was found.
    whole: Option<(Instant, Digest)>,
    under_way: (Instant, Digest),
}

impl Viewed {
    fn new(view: View, now: Instant) -> Self {
        let under_way = (now, Digest::new(view.clone()));
        Self { view, looked: now, whole: None, under_way }
    }
}

/// What is known of a view, since when, and whether that is all.
struct Known {
    digest: Digest,
    since: Instant,
    is_whole: bool,
}

impl Overviews {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Somebody looks. Whether its locks have to be read from now on, as nobody has looked before; `None`: too many look at other things.
    fn look(&self, view: &View, now: Instant) -> Option<bool> {
        let state = &mut *self.state();
        if let Some(known) = state.views.iter_mut().find(|known| known.view == *view) {
            known.looked = now;
        } else {
            if state.views.len() == VIEWS {
                let (oldest, looked) = state.views.iter().map(|known| known.looked).enumerate().min_by_key(|(_, at)| *at)?;
                if now - looked < IN_USE {
                    return None;
                }
                state.views.swap_remove(oldest);
            }
            state.views.push(Viewed::new(view.clone(), now));
            if state.is_reading {
                self.is_wanted.notify_one();
            }
        }
        Some(!std::mem::replace(&mut state.is_reading, true))
    }

    fn known(&self, view: &View) -> Option<Known> {
        let state = self.state();
        let known = state.views.iter().find(|known| known.view == *view)?;
        let (since, digest) = known.whole.as_ref().unwrap_or(&known.under_way);
        Some(Known { digest: digest.clone(), since: *since, is_whole: known.whole.is_some() })
    }

    /// All is read anew. `false`: nobody looks any more.
    fn begin(&self, now: Instant) -> bool {
        let state = &mut *self.state();
        state.views.retain(|known| now - known.looked < FORGOTTEN);
        state.is_reading = !state.views.is_empty();
        state.views.iter_mut().for_each(|known| known.under_way = (now, Digest::new(known.view.clone())));
        state.is_reading
    }

    fn put(&self, rows: &[Row], asked_ms: u64) {
        for known in &mut self.state().views {
            rows.iter().for_each(|row| known.under_way.1.put(row, asked_ms));
        }
    }

    /// All has been told since `began`. Who came later has not been told all of it.
    fn end(&self, began: Instant) {
        for known in self.state().views.iter_mut().filter(|known| known.under_way.0 == began) {
            let (since, digest) = &mut known.under_way;
            known.whole = Some((*since, std::mem::replace(digest, Digest::new(known.view.clone()))));
        }
        self.read.notify_waiters();
    }

    /// Reads for as long as somebody looks.
    async fn keep(self: Arc<Self>, coordinator: Arc<Groups>) {
        for turn in 0.. {
            let began = coordinator.now();
            if !self.begin(began) {
                return;
            }
            let read = coordinator.look_through(turn, began, |rows, asked_ms| self.put(&rows, asked_ms));
            if read.await.is_ok() {
                self.end(began);
            }
            tokio::select! {
                () = self.is_wanted.notified() => {}
                () = coordinator.env().sleep_until(began + EVERY) => {}
            }
        }
    }
}

impl Api {
    /// Whether locks are granted, and what is held.
    pub async fn overview(
        &self,
        message: proto::OverviewRequest,
        arrival: Arrival,
    ) -> Result<proto::OverviewResponse, Failure> {
        let work = async {
            let view = self.view(message, &arrival.claim)?;
            let now = self.coordinator.now();
            let is_first = self.overviews.look(&view, now).ok_or_else(too_many)?;
            if is_first {
                self.read_in_background();
            }
            let known = self.known(&view).await;
            Ok((self.tell(&view, known).await, Outcome::Ok))
        };
        self.serve(Rpc::Overview, Pool::Requests, &arrival, pin!(work)).await
    }

    fn view(&self, message: proto::OverviewRequest, claim: &Claim) -> Result<View, Failure> {
        let prefix = convert::prefix(&message.prefix)?;
        claim.may_see_below(prefix.as_str())?;
        let owner = convert::share(&message.owner)?;
        Ok(View { prefix, owner, seen_by: claim.sight() })
    }

    fn read_in_background(&self) {
        let (overviews, coordinator) = (self.overviews.clone(), self.coordinator.clone());
        tokio::spawn(async move {
            let drain_begins = coordinator.drain_begins();
            tokio::select! {
                () = drain_begins => {}
                () = overviews.keep(coordinator) => {}
            }
        });
    }

    /// All of it, if it is there soon after it was first asked for.
    async fn known(&self, view: &View) -> Option<Known> {
        loop {
            let read = self.overviews.read.notified();
            tokio::pin!(read);
            read.as_mut().enable();
            let known = self.overviews.known(view)?;
            let until = known.since + FIRST_ANSWER;
            if known.is_whole || self.coordinator.now() >= until {
                return Some(known);
            }
            tokio::select! {
                () = read => {}
                () = self.coordinator.env().sleep_until(until) => {}
            }
        }
    }

    /// Where some groups of nodes grant locks and others do not.
    fn groups_not_ready(&self) -> Vec<String> {
        let is_ready = self.coordinator.ready().is_ok();
        let troubles = self.coordinator.troubles().into_iter().filter(|_| is_ready);
        troubles.map(|(group, reasons)| format!("{group}: {}", reasons.join("; "))).collect()
    }

    async fn tell(&self, view: &View, known: Option<Known>) -> proto::OverviewResponse {
        let weakest = self.coordinator.weakest();
        let quorum = weakest.quorum();
        // None is above MAX_NODES.
        let [voting, needed, nodes] = [weakest.voting(), quorum.size(), quorum.nodes()].map(|number| number as u32);
        let mut response = proto::OverviewResponse {
            not_ready: self.coordinator.ready().err().unwrap_or_default(),
            groups_not_ready: self.groups_not_ready(),
            voting,
            quorum: needed,
            nodes,
            restricted: view.seen_by.is_some(),
            unfinished: true,
            ..proto::OverviewResponse::default()
        };
        let at_risk = self.sessions.at_risk().into_iter().filter(|lease| {
            let label = lease.owner.as_ref().map_or("", Owner::as_str);
            view.has(lease.name.as_str(), share_of(label))
        });
        response.at_risk = at_risk.map(convert::at_risk).collect();
        let Some(Known { digest, since, is_whole }) = known else { return response };
        response.unfinished = !is_whole;
        response.age = Some(proto_duration(self.coordinator.now() - since));
        response.locks = digest.locks();
        let held = self.coordinator.as_held(digest.longest().chain(digest.first()), since);
        let mut held: Vec<proto::HeldLock> = held.into_iter().map(convert::held_lock).collect();
        self.describe_all(&mut held).await;
        response.first = held.split_off(digest.longest().count());
        response.longest_held = held;
        let share = |(owner, locks): (&str, u64)| proto::OwnerShare { owner: owner.to_owned(), locks };
        response.owners = digest.owners(OWNERS).into_iter().map(share).collect();
        response
    }
}

fn too_many() -> Failure {
    Failure::exhausted(format!("{VIEWS} other overviews are being read at this proxy"))
}

#[cfg(test)]
mod tests {
    use crate::engine::lease::{LockName, NamePrefix};
    use crate::engine::reply::Stored;

    use super::*;

    fn view(number: usize) -> View {
        View { prefix: NamePrefix::new(&number.to_string()).unwrap(), owner: None, seen_by: None }
    }

    #[test]
    fn those_who_look_keep_their_places_and_the_reader_ends_with_the_last_of_them() {
        let (overviews, now) = (Overviews::default(), crate::clock::now());
        assert!(!overviews.begin(now), "nobody looks");
        assert_eq!(overviews.look(&view(0), now), Some(true), "the first one has it read");
        assert!((1..VIEWS).all(|number| overviews.look(&view(number), now) == Some(false)));
        assert_eq!(overviews.look(&view(VIEWS), now + IN_USE / 2), None);
        assert_eq!(overviews.look(&view(0), now + IN_USE), Some(false));
        assert_eq!(overviews.look(&view(VIEWS), now + IN_USE), Some(false), "another one is not looked at any more");
        assert!(overviews.known(&view(0)).is_some());
        assert!(overviews.begin(now + IN_USE) && !overviews.begin(now + IN_USE + FORGOTTEN));
        assert!(overviews.known(&view(0)).is_none());
        assert_eq!(overviews.look(&view(0), now + IN_USE + FORGOTTEN), Some(true));
    }

    #[test]
    fn who_comes_while_all_is_being_read_is_told_all_of_it_the_next_time() {
        let (overviews, now) = (Overviews::default(), crate::clock::now());
        let second = Duration::from_secs(1);
        let rows = [("1a", 7), ("2b", 8)].map(|(name, value)| {
            let stored = Stored { value: Some([value].as_slice().into()), ..Stored::default() };
            Row { name: LockName::new(name).unwrap(), stored, since_ms: None }
        });
        overviews.look(&view(1), now);
        overviews.begin(now + second);
        overviews.put(&rows[..1], 0);
        overviews.look(&view(2), now + 2 * second);
        overviews.put(&rows[1..], 0);
        overviews.end(now + second);
        let known = |number| overviews.known(&view(number)).map(|known| (known.digest.locks(), known.is_whole));
        assert_eq!((known(1), known(2)), (Some((1, true)), Some((1, false))));
        overviews.begin(now + 3 * second);
        assert_eq!(known(1), Some((1, true)), "what was read before counts until then");
        overviews.put(&rows, 0);
        overviews.end(now + 3 * second);
        assert_eq!(known(2), Some((1, true)));
    }
}
