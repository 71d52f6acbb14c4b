//! A watch over all groups that have some of its names. It follows names that move.

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::FuturesUnordered;

use crate::coordinator::NoQuorum;
use crate::coordinator::watch::{Event, Watch};
use crate::engine::lease::Scope;
use crate::engine::routes::DEFAULT;

use super::{Group, Groups};

/// Until it is dropped.
pub struct Watching {
    groups: Arc<Groups>,
    scope: Scope,
    /// How often the table had changed when it was last looked at, and where our names were by it.
    changes: u64,
    places: Vec<Arc<str>>,
    parts: Vec<Part>,
}

/// In one group.
struct Part {
    group: Arc<str>,
    watch: Watch,
    is_complete: bool,
}

impl Groups {
    /// Begins to watch.
    pub fn watch(self: &Arc<Self>, scope: Scope) -> Result<Watching, NoQuorum> {
        let mut watching = Watching { groups: self.clone(), scope, changes: 0, places: Vec::new(), parts: Vec::new() };
        watching.follow()?;
        Ok(watching)
    }
}

impl Watching {
    /// The next event; an error if its names have gone to a group that this proxy does not know. Safe to cancel.
    pub async fn next(&mut self) -> Result<Event, NoQuorum> {
        loop {
            let Some((at, event)) = self.hear().await else {
                if self.follow()? {
                    return Ok(Event::Gap("names move to another group of nodes".to_owned()));
                }
                continue;
            };
            let is_told = match &event {
                Event::Complete => {
                    self.parts[at].is_complete = true;
                    self.parts.iter().all(|part| part.is_complete)
                }
                Event::Gap(_) => {
                    self.parts[at].is_complete = false;
                    true
                }
                // While it moves, two groups tell of it.
                Event::Granted(name, ..) | Event::HandedOver(name, ..) | Event::Released(name, _) | Event::Expired(name, _) => {
                    self.groups.has(&self.parts[at].group, name)
                }
            };
            if is_told {
                return Ok(event);
            }
        }
    }

    /// What one of the parts tells; `None`: the table has changed.
    async fn hear(&mut self) -> Option<(usize, Event)> {
        let mut nexts = FuturesUnordered::new();
        for (at, part) in self.parts.iter_mut().enumerate() {
            nexts.push(async move { (at, part.watch.next().await) });
        }
        tokio::select! {
            biased;
            () = self.groups.routing.changes_since(self.changes) => None,
            Some((at, Some(event))) = nexts.next() => Some((at, event)),
        }
    }

    /// Watches where its names are now. Whether that is elsewhere than before.
    fn follow(&mut self) -> Result<bool, NoQuorum> {
        self.changes = self.groups.routing.changes();
        let routes = self.groups.routes();
        let places = match &self.scope {
            Scope::Name(name) => {
                vec![routes.place(name.as_str()).map_or_else(|| DEFAULT.into(), |place| place.group().clone())]
            }
            Scope::Prefix(prefix) => routes.groups_below(prefix.as_str()),
        };
        if places == self.places {
            return Ok(false);
        }
        let part = |group: &Group| Part {
            group: group.name.clone(),
            watch: group.first().watch(self.scope.clone()),
            is_complete: false,
        };
        self.parts = self.groups.each_of(places.clone())?.into_iter().map(part).collect();
        self.places = places;
        Ok(true)
    }
}
