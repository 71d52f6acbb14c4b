//! Starts and ends the network fault of one case.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::sleep;

use super::case::{Case, Fault, Proxies, Step};
use super::relay::{Message, Mode, Relay};
use super::servers::SharedServers;
use crate::fixture::TTL;
use crate::support::fault_gate::FaultGate;

/// The time that a client or proxy gets to notice a change of the network.
pub const SETTLE_TIME: Duration = Duration::from_millis(500);

/// The duration of an outage. It is longer than the TTL, and shorter than an acquire's retries.
pub const OUTAGE: Duration = TTL.saturating_add(Duration::from_millis(1_500));

/// A time that includes the first renewal, and exceeds the timeout of a call.
const LONG_FAULT: Duration = Duration::from_millis(2_200);

/// The paths from a job to its proxies.
pub struct Network {
    case: Case,
    first: Relay,
    second: Option<Relay>,
    /// The one address in front of both relays, if the case has one.
    balancer: Option<FaultGate>,
    isolated_proxy: SocketAddr,
}

impl Network {
    pub async fn start(case: Case, servers: &SharedServers) -> Self {
        let second = match case.proxies {
            Proxies::One => None,
            Proxies::Two | Proxies::Balanced => Some(Relay::start(servers.second.grpc).await),
        };
        let first = Relay::start(servers.first.grpc).await;
        let balancer = match case.proxies {
            Proxies::One | Proxies::Two => None,
            Proxies::Balanced => Some(FaultGate::in_front_of(first.port()).await),
        };
        Self { case, first, second, balancer, isolated_proxy: servers.isolated.grpc }
    }

    pub fn urls(&self) -> Vec<String> {
        if let Some(balancer) = &self.balancer {
            return vec![format!("http://{}", balancer.address)];
        }
        [&self.first].into_iter().chain(&self.second).map(Relay::url).collect()
    }

    pub async fn start_fault(&mut self) {
        let Self { case, first, second, .. } = self;
        // Without this pause, a failover would complete the acquire before its cancellation.
        if let Some(second) = second.as_ref().filter(|_| case.cancels_acquire()) {
            second.set(Mode::Hung);
        }

        match (case.fault, case.step) {
            (Fault::Refused, _) => first.refuse().await,
            // A waiter sends its next request only after a disconnect.
            (Fault::RequestLost, Step::Acquire | Step::Wait) => {
                first.cut(Mode::HangsAt(Message::Acquire))
            }
            (Fault::RequestLost, _) => first.set(Mode::HangsAt(Message::Request)),
            (Fault::ResponseLost | Fault::Revocation, Step::Acquire | Step::Wait) => {
                first.set(Mode::HangsAt(Message::Grant));
            }
            (Fault::ResponseLost, _) => first.set(Mode::HangsAt(Message::Response)),
            (Fault::Hung, _) => first.set(Mode::Hung),
            (Fault::NoQuorum, _) => first.cut(Mode::Redirected(self.isolated_proxy)),
            (Fault::RateLimit, _) => first.cut(Mode::RateLimited),
            (Fault::Outage, _) => {
                for relay in second.iter_mut().chain([first]) {
                    relay.refuse().await;
                }
            }
            (Fault::Revocation, _) => {}
        }
    }

    /// Returns whether the client has met the fault, as far as a relay can detect that.
    pub fn is_hit(&self) -> bool {
        // After a disconnect, a client may move to the second proxy without another attempt.
        let may_have_left = self.case.proxies == Proxies::Two && self.case.step != Step::Acquire;
        match (self.case.fault, self.case.step) {
            (Fault::Refused | Fault::Outage, _)
            | (Fault::Revocation, Step::Work | Step::Release | Step::StaleRelease) => true,
            (Fault::NoQuorum | Fault::RateLimit, _) | (Fault::RequestLost, Step::Wait)
                if may_have_left =>
            {
                true
            }
            _ => self.first.is_hit(),
        }
    }

    /// Leaves the job with a working proxy: the second one if it has two, and else the first.
    pub async fn recover(&mut self) {
        let Self { case, first, second, balancer, .. } = self;
        if let Some(second) = second {
            if let Some(balancer) = balancer {
                balancer.redirect_new_connections_to(second.port());
            }
            match case.fault {
                // A proxy at its rate limit is ready, so a load balancer keeps using it.
                Fault::RateLimit if balancer.is_some() => first.heal().await,
                Fault::RequestLost | Fault::ResponseLost => first.refuse().await,
                Fault::Outage | Fault::Revocation => first.heal().await,
                Fault::Refused | Fault::Hung | Fault::NoQuorum | Fault::RateLimit => {}
            }
            return second.heal().await;
        }

        match (case.fault, case.step) {
            (Fault::Refused, _) | (Fault::Hung, Step::Acquire) => sleep(LONG_FAULT).await,
            (Fault::Hung | Fault::NoQuorum | Fault::RateLimit, _) => sleep(SETTLE_TIME).await,
            _ => {}
        }

        if matches!(case.fault, Fault::RequestLost | Fault::ResponseLost | Fault::NoQuorum) {
            first.cut(Mode::Healthy);
        }
        first.heal().await;
    }
}
