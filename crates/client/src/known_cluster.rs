//! Remembers the cluster IDs of a client's proxies, so that an earlier DNS answer cannot lead it to
//! another installation.
//!
//! See `docs/design/protocol/clients.md`, "11. Hostnames".

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use redlock_types::dns::Resolved;
use tonic::codegen::http::HeaderValue;

/// A proxy's hostname and port.
pub(crate) type NamedAddress = (String, u16);

/// The known cluster of each list of addresses. It is global like the DNS answers that it guards.
static CLUSTERS: Mutex<BTreeMap<Vec<NamedAddress>, Arc<KnownCluster>>> =
    Mutex::new(BTreeMap::new());

/// The cluster state that the responses from one list of proxies have revealed.
#[derive(Debug, Default)]
pub(crate) struct KnownCluster(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    has_response: bool,
    /// The last value of the cluster header.
    ids: Option<HeaderValue>,
    /// The refusal at each hostname, if no request has been served since.
    refusals: BTreeMap<String, Refusal>,
}

/// A proxy that has refused a request because it has other cluster IDs.
#[derive(Debug)]
pub(crate) struct Refusal {
    pub(crate) ip: IpAddr,
    pub(crate) ids: Option<HeaderValue>,
    /// The number of the first lookup that can confirm the address.
    pub(crate) lookup: u64,
}

impl KnownCluster {
    /// Returns the instance that all clients and commands with these addresses share.
    pub(crate) fn shared_by(addresses: Vec<NamedAddress>) -> Arc<Self> {
        let mut clusters = CLUSTERS.lock().unwrap_or_else(PoisonError::into_inner);
        clusters.entry(addresses).or_default().clone()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn has_response(&self) -> bool {
        self.state().has_response
    }

    pub(crate) fn has_ids(&self) -> bool {
        self.state().ids.is_some()
    }

    pub(crate) fn ids(&self) -> Option<HeaderValue> {
        self.state().ids.clone()
    }

    /// Records a response other than a refusal, and its cluster header.
    pub(crate) fn on_served(&self, ids: Option<&HeaderValue>) {
        let mut state = self.state();
        state.has_response = true;
        state.refusals.clear();
        if ids.is_some() && ids != state.ids.as_ref() {
            state.ids = ids.cloned();
        }
    }

    pub(crate) fn on_refused(&self, host: &str, refusal: Refusal) {
        let refusals = &mut self.state().refusals;
        // A repetition must not postpone the confirmation, or a slow lookup would never give it.
        let is_repeated =
            refusals.get(host).is_some_and(|last| last.ip == refusal.ip && last.ids == refusal.ids);
        if !is_repeated {
            refusals.insert(host.to_owned(), refusal);
        }
    }

    /// Returns the IDs that the requests on a connection to `resolved` must name, if any.
    ///
    /// First adopts the IDs of a refusal at `host`, if a newer answer still lists its address.
    pub(crate) fn required_ids(&self, host: &str, resolved: &Resolved) -> Option<HeaderValue> {
        let state = &mut *self.state();
        if let Some(refusal) = state.refusals.get(host)
            && resolved.answered_by >= refusal.lookup
            && resolved.addresses.iter().any(|address| address.ip() == refusal.ip)
        {
            state.ids = refusal.ids.clone();
            state.refusals.clear();
        }

        if resolved.is_earlier() { state.ids.clone() } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: HeaderValue = HeaderValue::from_static("000000000000000a");
    const OTHER: HeaderValue = HeaderValue::from_static("000000000000000b");

    fn ip(last_byte: u8) -> IpAddr {
        [10, 0, 0, last_byte].into()
    }

    fn resolved(last_byte: u8, answered_by: u64, lookup: u64) -> Resolved {
        Resolved { addresses: vec![(ip(last_byte), 1).into()], answered_by, lookup }
    }

    /// Returns a cluster whose address 1 has refused the connections of the lookups 2 and 3.
    fn after_refusals() -> KnownCluster {
        let cluster = KnownCluster::default();
        cluster.on_served(Some(&OWN));
        for lookup in [2, 3] {
            cluster.on_refused("a", Refusal { ip: ip(1), ids: Some(OTHER), lookup });
        }
        cluster
    }

    #[test]
    fn only_an_earlier_answer_requires_the_last_known_ids() {
        let cluster = KnownCluster::default();
        cluster.on_served(Some(&OWN));
        cluster.on_served(None);

        assert_eq!(cluster.required_ids("a", &resolved(1, 1, 2)), Some(OWN));
        assert_eq!(cluster.required_ids("a", &resolved(1, 2, 2)), None);
    }

    #[test]
    fn other_ids_are_adopted_only_if_a_newer_answer_lists_their_address() {
        let cluster = after_refusals();

        assert_eq!(cluster.required_ids("a", &resolved(1, 1, 4)), Some(OWN));
        assert_eq!(cluster.required_ids("a", &resolved(2, 2, 4)), Some(OWN));
        assert_eq!(cluster.required_ids("b", &resolved(1, 2, 4)), Some(OWN));
        assert_eq!(cluster.required_ids("a", &resolved(1, 2, 4)), Some(OTHER));
    }

    #[test]
    fn a_served_request_cancels_an_adoption() {
        let cluster = after_refusals();
        cluster.on_served(Some(&OWN));

        assert_eq!(cluster.required_ids("a", &resolved(1, 2, 4)), Some(OWN));
    }
}
