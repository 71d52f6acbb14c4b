//! Client operations that inspect or revoke a held lease, and probes of leases that have ended.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom};
use redlockd::proto::check_response::Outcome as Checked;
use redlockd::proto::get_response::State;
use redlockd::proto::operator_service_client::OperatorServiceClient;
use redlockd::proto::renew_response::Outcome as Renewed;
use redlockd::proto::{self, revoke_response};
use tokio::time::timeout;
use tonic::{Code, Request, Response};

use super::clients::{Client, LONGEST_TTL_MS};
use super::lease::Lease;
use super::lease_history::{Claim, EndKind, Exchange, Operation};
use super::requests::is_shared;
use crate::oracle::history::LeaseId;

/// The time after a lease's end in which probes also renew and adopt it. Later probes only check
/// it.
///
/// A failed renewal extends the copies that missed the end. Finality is not promised once such a
/// copy outlives the tombstone, which lasts twice the maximum TTL of 5 s.
const WRITE_PROBE_PERIOD: Duration = Duration::from_secs(4);

/// The time after a lease's end in which a copy of it can still exist on a node.
const CHECK_PROBE_PERIOD: Duration =
    WRITE_PROBE_PERIOD.saturating_add(Duration::from_millis(2 * LONGEST_TTL_MS));

/// How long a probe waits for its response, so that a paused proxy does not stop the probing.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// An attempt number above any that a holder uses for its adoptions.
const PROBE_ATTEMPT: u32 = 100;

/// The operation with which a client tries to use an ended lease.
#[derive(Clone, Copy)]
enum Probe {
    Renew,
    Adopt,
    Check,
}

impl Client {
    /// Sends `Check` and records the response.
    pub async fn check(&mut self, id: LeaseId, lock_id: &str, claim: Option<Claim>) {
        let message = Request::new(proto::CheckRequest { lock_id: lock_id.to_owned() });
        let (proxy, mut client) = self.random_proxy(None);
        let response = self
            .exchange(format!("check lease {id}"), proxy, message, async |message| {
                client.check(message).await
            })
            .await;

        if let Ok((response, exchange)) = response {
            let held = matches!(response.outcome.expect("an outcome"), Checked::Held(_));
            self.record.observe(id, Operation::Check, exchange, held, claim);
        }
    }

    /// Sends `Get` for one of the lease's names and records the response. Returns that name and its
    /// holders.
    pub async fn get(&mut self, lease: &Lease) -> Option<(String, Vec<proto::Holder>)> {
        let name = lease.names().choose(&mut self.rng).expect("a name").clone();
        let message = Request::new(proto::GetRequest { name: name.clone(), ..Default::default() });
        let (proxy, mut client) = self.random_proxy(None);
        let (response, exchange) = self
            .exchange(format!("get {name}"), proxy, message, async |message| {
                client.get(message).await
            })
            .await
            .ok()?;

        let state = response.state.expect("a state");
        self.record.observe(
            lease.first_id,
            Operation::Get,
            exchange,
            matches!(state, State::Held(_)),
            lease.claim(),
        );

        let State::Held(holder) = state else { return None };
        Some((name, if response.holders.is_empty() { vec![holder] } else { response.holders }))
    }

    /// Sends `List` for one of the lease's names and records the response.
    pub async fn list(&mut self, lease: &Lease) {
        let name = lease.names().choose(&mut self.rng).expect("a name");
        let message =
            Request::new(proto::ListRequest { prefix: name.clone(), ..Default::default() });
        let (proxy, mut client) = self.random_proxy(None);
        let response = self
            .exchange(format!("list {name}"), proxy, message, async |message| {
                client.list(message).await
            })
            .await;

        if let Ok((page, exchange)) = response {
            let listed = page.locks.iter().any(|lock| lock.name == *name);
            if listed || page.next_page_token.is_empty() {
                self.record.observe(
                    lease.first_id,
                    Operation::List,
                    exchange,
                    listed,
                    lease.claim(),
                );
            }
        }
    }

    /// Looks up the lease's public ID, and returns a request that can revoke only this lease.
    pub async fn prepare_revocation(&mut self, lease: &mut Lease) -> Option<proto::RevokeRequest> {
        // An earlier attempt of a shared request has the same owner label and may hold the lock
        // too.
        if is_shared(&lease.request) && lease.request.attempt > 1 {
            return None;
        }

        let (name, mut holders) = self.get(lease).await?;
        holders.retain(|holder| holder.owner == lease.request.owner);
        let ([holder], true) = (&holders[..], Instant::now() < lease.valid_until) else {
            return None;
        };

        let now = self.rng.random_bool(0.5);
        lease.end_requested = true;
        if now {
            lease.end_exclusion("revocation with `now` requested");
        }
        Some(proto::RevokeRequest {
            name,
            reason: "fault test".to_owned(),
            if_lease: holder.lease.clone(),
            now,
        })
    }

    /// Sends a revocation after a short random delay, so that it races with the holder's next call.
    pub async fn revoke(&mut self, id: LeaseId, request: proto::RevokeRequest) {
        self.sleep_random(0..4).await;
        let (proxy, channel) = self.random_channel(None);
        let revoke = async |message| match OperatorServiceClient::new(channel).revoke(message).await
        {
            // Another lease holds the lock by now, or an adoption has changed the public ID.
            Err(status) if status.code() == Code::FailedPrecondition => {
                Ok(Response::new(Default::default()))
            }
            other => other,
        };

        let response =
            self.exchange(format!("revoke lease {id}"), proxy, Request::new(request), revoke).await;
        match response.map(|(response, exchange)| (response.outcome, exchange)) {
            Ok((Some(revoke_response::Outcome::Ending(_)), exchange)) => {
                self.on_end(id, EndKind::Revoke, exchange).await
            }
            Ok((Some(revoke_response::Outcome::Deleted(_)), exchange)) => {
                self.on_end(id, EndKind::RevokeNow, exchange).await
            }
            Ok(_) => self.record.count("revocations that did not find the lease"),
            Err(_) => self.record.count("revocations without an answer"),
        }
    }

    /// Records a confirmed end of a lease, and tries to renew the lease immediately. The attempt
    /// also extends the copies that missed the end, so that they last until a node is resynced.
    pub async fn on_end(&mut self, id: LeaseId, kind: EndKind, exchange: Exchange) {
        self.record.end(id, kind, exchange);
        self.probe(id, Probe::Renew).await;
    }

    /// Probes ended leases until the run stops, mostly the recent ones.
    pub async fn run_probes(mut self) {
        while !self.stopping.load(Ordering::Relaxed) {
            self.sleep_random(10..50).await;

            let periods = [(WRITE_PROBE_PERIOD, 7), (CHECK_PROBE_PERIOD, 2), (Duration::MAX, 1)];
            let (period, _) =
                periods.choose_weighted(&mut self.rng, |(_, weight)| *weight).expect("a period");
            let since = self.record.now().saturating_sub(*period);
            let recent = {
                let state = self.record.state();
                let ends = &state.leases.ends;
                ends[ends.partition_point(|end| end.exchange.answered < since)..]
                    .choose(&mut self.rng)
                    .map(|end| end.lease)
            };

            if let Some(id) = recent {
                let probes = [(Probe::Renew, 5), (Probe::Adopt, 1), (Probe::Check, 4)];
                let (probe, _) =
                    *probes.choose_weighted(&mut self.rng, |(_, weight)| *weight).expect("a probe");
                self.probe(id, probe).await;
            }
        }
    }

    /// Tries to renew, adopt or check an ended lease, usually with its newest lock ID.
    async fn probe(&mut self, id: LeaseId, probe: Probe) {
        let (lock_ids, ended) = {
            let state = self.record.state();
            (state.leases.leases[&id].lock_ids.clone(), state.first_ends[&id])
        };
        let lock_id = if self.rng.random_bool(0.8) {
            lock_ids.last()
        } else {
            lock_ids.choose(&mut self.rng)
        };
        let lock_id = lock_id.expect("a lock ID");

        let may_write = self.record.now() < ended + WRITE_PROBE_PERIOD;
        let call = async {
            match probe {
                Probe::Renew if may_write => {
                    if let Ok((outcome, exchange)) =
                        self.try_renew(id, lock_id, LONGEST_TTL_MS, false).await
                    {
                        self.record.observe(
                            id,
                            Operation::Renew,
                            exchange,
                            matches!(outcome, Renewed::Renewed(_)),
                            None,
                        );
                    }
                }
                Probe::Adopt if may_write => {
                    if let Some(adoption) = self.try_adopt(lock_id, PROBE_ATTEMPT, None).await {
                        self.record.observe(
                            id,
                            Operation::Adopt,
                            adoption.exchange,
                            adoption.adopted.is_some(),
                            None,
                        );
                    }
                }
                _ => self.check(id, lock_id, None).await,
            }
        };
        let _ = timeout(PROBE_TIMEOUT, call).await;
    }
}
