//! Finds the primary of a hash slot by asking the members of a Redis Cluster.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use redlock_types::text;
use tokio::time::{sleep, timeout};

use super::dialer::{Dialer, ServerEndpoint};
use crate::node::LinkError;
use crate::node::address::ServerAddress;
use crate::node::address::topology::HostPort;
use crate::node::pipeline::CommandTransport;
use crate::node::wire::resp::{self, RespReply, RespValue};

/// How long to wait for one member before also asking the next.
const NEXT_MEMBER_DELAY: Duration = Duration::from_millis(100);

/// A range of slots in the reply to `CLUSTER SLOTS`.
#[derive(Debug)]
struct SlotRange {
    slots: RangeInclusive<u16>,
    /// The cluster node ID and address of each server, starting with the primary.
    servers: Vec<(String, ServerEndpoint)>,
}

impl SlotRange {
    fn parse(range: &RespValue, member: &ServerEndpoint) -> Option<Self> {
        let [RespValue::Integer(first), RespValue::Integer(last), primary, replicas @ ..] =
            list(range)
        else {
            return None;
        };

        let replicas = replicas.iter().filter_map(|replica| server(replica, member));
        Some(Self {
            slots: u16::try_from(*first).ok()?..=u16::try_from(*last).ok()?,
            servers: std::iter::once(server(primary, member)?).chain(replicas).collect(),
        })
    }
}

/// The assignment of hash slots to servers, as one Redis Cluster member reports it.
#[derive(Debug, Default)]
pub(super) struct SlotMap(Vec<SlotRange>);

impl SlotMap {
    /// Parses the reply of `member` to `CLUSTER SLOTS`. Skips the ranges whose primary has no
    /// address.
    pub(super) fn parse(reply: RespReply, member: &ServerEndpoint) -> Result<Self, LinkError> {
        let reply = reply.map_err(|error| LinkError::from_reply(&error))?;
        let RespValue::List(ranges) = reply else {
            return Err(LinkError::other("the reply to CLUSTER SLOTS is not a list"));
        };
        Ok(Self(ranges.iter().filter_map(|range| SlotRange::parse(range, member)).collect()))
    }

    fn primary(&self, slot: u16) -> Option<&ServerEndpoint> {
        self.0.iter().find(|range| range.slots.contains(&slot)).map(|range| &range.servers[0].1)
    }

    fn servers(&self) -> impl Iterator<Item = &(String, ServerEndpoint)> {
        self.0.iter().flat_map(|range| &range.servers)
    }

    fn shares_server_with(&self, other: &Self) -> bool {
        self.servers().any(|(id, _)| other.servers().any(|(known, _)| known == id))
    }

    /// Returns the highest slot of each primary, in ascending order.
    pub(super) fn one_slot_per_primary(&self) -> Vec<u16> {
        let mut highest = std::collections::BTreeMap::new();
        for range in &self.0 {
            let slot = highest.entry(&range.servers[0].0).or_default();
            *slot = u16::max(*slot, *range.slots.end());
        }

        let mut slots: Vec<u16> = highest.into_values().collect();
        slots.sort_unstable();
        slots
    }
}

fn list(value: &RespValue) -> &[RespValue] {
    if let RespValue::List(entries) = value { entries } else { &[] }
}

fn string(value: &RespValue) -> String {
    match value {
        RespValue::Bytes(bytes) => text::visible(&String::from_utf8_lossy(bytes)).into_owned(),
        _ => String::new(),
    }
}

/// Parses one server entry of a `CLUSTER SLOTS` reply into its cluster node ID and address.
fn server(entry: &RespValue, member: &ServerEndpoint) -> Option<(String, ServerEndpoint)> {
    let [host, RespValue::Integer(port), id, rest @ ..] = list(entry) else { return None };
    let (fields, _) = rest.first().map_or(&[][..], list).as_chunks();
    let hostname =
        fields.iter().find(|[name, _]| string(name) == "hostname").map(|[_, value]| string(value));

    // Redis announces `?` if it should announce a hostname and has none.
    let host = Some(string(host)).filter(|host| host != "?")?;
    Some((string(id), member.announced(&host, u16::try_from(*port).ok()?, hostname.as_deref())))
}

/// The members of the Redis Cluster in use, as the last accepted connection of any slot found them.
#[derive(Clone, Debug, Default)]
pub struct SharedMemberList(Arc<Mutex<Arc<SlotMap>>>);

/// The known members of a Redis Cluster, which can be queried for the primary of a hash slot.
pub(super) struct ClusterMembers {
    seeds: Vec<ServerEndpoint>,
    pub known: SharedMemberList,
    state: Mutex<ClusterMembersState>,
}

#[derive(Default)]
struct ClusterMembersState {
    /// The slot assignment that the latest lookup of the primary returned.
    map: Arc<SlotMap>,
    /// The server of the last accepted connection.
    accepted: Option<ServerEndpoint>,
    /// The primary that the latest lookup found.
    chosen: Option<HostPort>,
    discoveries: usize,
}

impl ClusterMembers {
    pub(super) fn new(seeds: Vec<HostPort>) -> Self {
        Self {
            seeds: seeds.into_iter().map(ServerEndpoint::configured).collect(),
            known: SharedMemberList::default(),
            state: Mutex::default(),
        }
    }

    /// Returns whether `map` has a server in common with the last known slot map.
    ///
    /// This detects a former member whose address now belongs to another Redis Cluster.
    pub(super) fn is_same_cluster(&self, map: &SlotMap) -> bool {
        map.shares_server_with(&self.state.lock().map)
    }

    /// Records that the primary of the latest lookup has passed the identity checks. Only then do its
    /// members count, so a lookup in another cluster leaves no trace.
    pub(super) fn on_accepted(&self, primary: &ServerEndpoint) {
        let state = &mut *self.state.lock();
        state.accepted = Some(primary.clone());
        *self.known.0.lock() = state.map.clone();
    }

    pub(super) fn accepted_primary(&self) -> Option<ServerEndpoint> {
        self.state.lock().accepted.clone()
    }

    fn choose(&self, primary: ServerEndpoint, map: SlotMap) -> ServerEndpoint {
        let state = &mut *self.state.lock();
        state.chosen = Some(primary.address.clone());
        state.map = map.into();
        primary
    }

    /// Returns the configured and the last seen cluster members, in the order in which to query
    /// them.
    ///
    /// The order rotates, so that one member's outdated view does not prevail. The previous primary
    /// comes last, because if it is isolated, it still reports itself as the primary.
    fn candidates(&self) -> Vec<ServerEndpoint> {
        let state = &mut *self.state.lock();
        let mut all = self.seeds.clone();
        for (_, member) in self.known.0.lock().servers() {
            if all.iter().all(|known| known.address != member.address) {
                all.push(member.clone());
            }
        }

        let first = state.discoveries % all.len();
        state.discoveries += 1;
        all.rotate_left(first);
        all.sort_by_key(|member| Some(&member.address) == state.chosen.as_ref());
        all
    }

    /// Returns the primary of `slot`, according to the first member that reports one.
    ///
    /// The answer of another Redis Cluster counts only if no known member responds and most seeds
    /// give it, as after the cluster was created again.
    pub(super) async fn find_primary(
        &self,
        slot: u16,
        dialer: &Dialer,
        login: &ServerAddress,
    ) -> Result<ServerEndpoint, LinkError> {
        let mut remaining = self.candidates().into_iter();
        let mut asked = FuturesUnordered::new();
        let mut errors = Vec::new();
        let known = self.known.0.lock().clone();
        let mut of_other_cluster = Vec::new();
        let mut deadline = std::pin::pin!(sleep(dialer.discovery_timeout()));

        loop {
            if let Some(member) = remaining.next() {
                asked.push(self.ask_with_timeout(member, slot, dialer, login));
            }
            tokio::select! {
                biased;
                answer = asked.next() => match answer {
                    Some((member, Ok((primary, map)))) => {
                        if known.0.is_empty() || map.shares_server_with(&known) {
                            return Ok(self.choose(primary, map));
                        }
                        let error = LinkError::other("the server has left the cluster");
                        errors.push(error.at(&member));
                        if self.seeds.iter().any(|seed| seed.address == member) {
                            of_other_cluster.push((primary, map));
                        }
                    }
                    Some((member, Err(why))) => errors.push(why.at(member)),
                    None => break,
                },
                // Silent members must not use up the time for connecting to a new cluster.
                () = &mut deadline, if 2 * of_other_cluster.len() > self.seeds.len() => break,
                () = sleep(NEXT_MEMBER_DELAY), if remaining.len() > 0 => {}
            }
        }

        if 2 * of_other_cluster.len() > self.seeds.len() {
            let (primary, map) = of_other_cluster.swap_remove(0);
            return Ok(self.choose(primary, map));
        }

        // A constant text is logged once, however often the discovery fails.
        errors.sort_by(|one, other| one.message.cmp(&other.message));
        errors.truncate(3);
        Err(LinkError::combine(format_args!("cannot find the primary of slot {slot}"), &errors))
    }

    async fn ask_with_timeout(
        &self,
        member: ServerEndpoint,
        slot: u16,
        dialer: &Dialer,
        login: &ServerAddress,
    ) -> (HostPort, Result<(ServerEndpoint, SlotMap), LinkError>) {
        let answer = self.ask(&member, slot, dialer, login);
        let answer = timeout(dialer.discovery_timeout(), answer).await;
        let answer = answer.unwrap_or_else(|_| Err(member.no_response()));
        (member.address, answer)
    }

    async fn ask(
        &self,
        member: &ServerEndpoint,
        slot: u16,
        dialer: &Dialer,
        login: &ServerAddress,
    ) -> Result<(ServerEndpoint, SlotMap), LinkError> {
        let socket = dialer.open(member, login).await?;
        let replies =
            socket.exchange(1, |out| resp::write_command(out, &["CLUSTER", "SLOTS"])).await;
        let reply = replies?.remove(0);

        // The probe of this server reports that the URL is wrong.
        if reply.as_ref().is_err_and(|error| error.contains("cluster support disabled")) {
            return Ok((member.clone(), SlotMap::default()));
        }

        let map = SlotMap::parse(reply, member)?;
        let primary = map
            .primary(slot)
            .cloned()
            .ok_or_else(|| LinkError::other("no server owns the slot in the Redis Cluster"))?;
        Ok((primary, map))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(host: &str, port: u16) -> HostPort {
        HostPort { host: host.to_owned(), port }
    }

    fn map(ranges: &[(i64, i64, &str, i64)]) -> SlotMap {
        let bytes = |text: &str| RespValue::Bytes(text.as_bytes().into());
        let range = |&(first, last, host, port): &(i64, i64, &str, i64)| {
            let server = vec![bytes(host), RespValue::Integer(port), bytes(&format!("id-{port}"))];
            let [first, last] = [first, last].map(RespValue::Integer);
            RespValue::List(vec![first, last, RespValue::List(server)])
        };
        let reply = Ok(RespValue::List(ranges.iter().map(range).collect()));
        SlotMap::parse(reply, &ServerEndpoint::configured(address("seed", 1))).unwrap()
    }

    #[test]
    fn an_empty_host_is_the_member_that_replied() {
        let map = map(&[(0, 9, "", 2), (10, 19, "?", 3), (20, 29, "b", 4), (30, 39, "", 2)]);
        let primary = |slot| map.primary(slot).map(|primary| primary.address.to_string());
        assert_eq!([9, 10, 20].map(primary), [Some("seed:2".into()), None, Some("b:4".into())]);
        assert_eq!(map.one_slot_per_primary(), [29, 39]);
    }

    #[test]
    fn every_member_is_asked_first_in_turn_except_the_one_chosen_last() {
        let members = ClusterMembers::new(vec![address("a", 1)]);
        members.state.lock().map =
            map(&[(0, 9, "a", 1), (10, 19, "b", 2), (20, 29, "c", 3)]).into();
        members.on_accepted(&members.seeds[0]);
        members.state.lock().chosen = Some(address("a", 1));
        let order =
            |()| members.candidates().into_iter().map(|member| member.address.host).collect();
        let orders: [String; 3] = [(); 3].map(order);
        assert_eq!(orders, ["bca", "bca", "cba"]);
        assert!(members.is_same_cluster(&map(&[(0, 9, "x", 3)])));
        assert!(!members.is_same_cluster(&map(&[(0, 9, "a", 4)])));
    }
}
