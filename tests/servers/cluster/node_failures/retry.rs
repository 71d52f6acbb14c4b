//! Tests retrying a request through another proxy while its first attempt is still in flight to the
//! nodes.

use std::assert_matches;

use super::*;

/// The point at which the first attempt is stalled when the retry starts.
#[derive(Clone, Copy, Debug)]
enum StallPoint {
    /// No node has received the first attempt's SET.
    BeforeAll,
    /// All nodes have run the SET, but the proxy has not received the replies.
    AfterAll,
    /// Two nodes have run the SET, and three have not received it.
    BetweenTwoAndThree,
}

impl StallPoint {
    /// Returns whether the gate of `node` holds back the SET, and not its reply.
    fn holds_request(self, node: usize) -> bool {
        match self {
            Self::BeforeAll => true,
            Self::AfterAll => false,
            Self::BetweenTwoAndThree => node >= 2,
        }
    }
}

fn numbered_attempt(name: &str, request_id: &[u8], attempt: u32) -> proto::AcquireRequest {
    proto::AcquireRequest {
        request_id: request_id.to_owned().into(),
        attempt,
        ..long_lease_request(name)
    }
}

struct RetryFixture {
    cluster: Cluster,
    gates: Arc<Vec<FaultGate>>,
    /// The proxy for the first attempt, which reaches the nodes through the gates.
    first: Proxy,
    second: Proxy,
}

impl RetryFixture {
    async fn set_up() -> Self {
        let (cluster, gates) = gated_cluster(5).await;
        let first = proxy_behind(&cluster, &gates, &NO_TIMEOUTS).await;
        let second = start_warm(cluster.proxy().flags(&NO_TIMEOUTS)).await;
        Self { cluster, gates, first, second }
    }

    fn values(&self, key: &str) -> Vec<String> {
        self.cluster.nodes.iter().map(|node| node.cli(&["GET", key])).collect()
    }

    fn sets(&self) -> Vec<u64> {
        self.cluster.nodes.iter().map(|node| node.lock_set_count()).collect()
    }

    /// Stalls and cancels the first attempt. Returns `false` if it did not reach its stall point,
    /// because it had ended or a gate had stalled one of the proxy's background commands.
    async fn abandon_first_attempt(
        &self,
        stall: StallPoint,
        name: &str,
        request_id: &[u8],
    ) -> bool {
        let before = self.sets();
        for (node, gate) in self.gates.iter().enumerate() {
            if stall.holds_request(node) { gate.hold_requests() } else { gate.hold_replies() }
        }

        let mut client = self.first.client().await;
        let request = numbered_attempt(name, request_id, 1);
        let attempt = tokio::spawn(async move { client.acquire(request).await });
        let is_stalled = until("the first attempt to reach its stall point", || async {
            let tasks = self.first.metric("redlock_tasks").await;
            let arrived = self
                .sets()
                .iter()
                .zip(&before)
                .enumerate()
                .all(|(node, (now, then))| stall.holds_request(node) || now > then);
            // The attempt has started, and none of its SETs is still queued, where cancellation
            // would withdraw it.
            let nodes = self.first.nodes().await.nodes;
            let is_stalled = tasks > 0.0 && arrived && nodes.iter().all(|node| node.queued == 0);
            let is_blocked = nodes.iter().any(|node| node.queued > 0 && node.in_flight > 0);
            (is_stalled || is_blocked || attempt.is_finished()).then_some(is_stalled)
        })
        .await;

        if !is_stalled {
            attempt.abort();
            self.first.wait_for_metric("redlock_tasks", 0).await;
            self.gates.iter().for_each(FaultGate::open);
            self.first.idle().await;
            self.cluster.wait_for_no_keys().await;
            return false;
        }

        let abandoned = self.first.metric(ABANDONED_ATTEMPTS).await;
        attempt.abort();
        until("the first attempt to be abandoned", || async {
            let now = self.first.metric(ABANDONED_ATTEMPTS).await;
            (now > abandoned && self.first.metric("redlock_tasks").await == 0.0).then_some(())
        })
        .await;

        true
    }

    /// Acquires the lock with a retry at the second proxy, then lets the first attempt and its
    /// cleanup reach the nodes. Asserts that they do not affect the lease.
    async fn assert_retry_keeps_its_lease(&self, stall: StallPoint, name: &str, request_id: &[u8]) {
        let key = format!("lock:{name}");
        let mut client = self.second.client().await;
        let grant = granted(&mut client, numbered_attempt(name, request_id, 2)).await;

        // A node outside the quorum may still store the value of the first attempt.
        let values = until("the same lease on every node", || async {
            let values = self.values(&key);
            values.iter().all(|value| *value == values[0]).then_some(values)
        })
        .await;
        assert_contains(&values[0], &[".2."]);

        // So far, the first attempt has reached only the nodes whose requests were not held back.
        let sets = self.sets();
        let gets: Vec<u64> =
            self.cluster.nodes.iter().map(|node| node.command_count("mget")).collect();

        self.gates.iter().for_each(FaultGate::open);
        until("the first attempt and its cleanup to arrive", || async {
            let arrived = |(node, redis): (usize, &Redis)| match stall.holds_request(node) {
                true => redis.lock_set_count() > sets[node],
                // The cleanup reads the value, which belongs to the retry.
                false => redis.command_count("mget") > gets[node],
            };
            self.cluster.nodes.iter().enumerate().all(arrived).then_some(())
        })
        .await;
        self.first.idle().await;

        assert_eq!(self.values(&key), values, "the late attempt changed nothing");
        for proxy in [&self.first, &self.second] {
            let response = check(&mut proxy.client().await, &grant.lock_id).await;
            assert_matches!(response, proto::check_response::Outcome::Held(_));
        }

        // Neither a repeat of the older attempt nor another request can take the lock.
        let mut other = self.first.client().await;
        contended(&mut other, numbered_attempt(name, request_id, 1)).await;
        contended(&mut other, long_lease_request(name)).await;
        assert_eq!(self.values(&key), values);

        assert_renews(&mut client, &grant.lock_id).await;
        assert_eq!(release(&mut client, &grant.lock_id).await, ReleaseOutcome::Released);
        self.cluster.wait_for_no_keys().await;
    }
}

#[tokio::test]
async fn late_first_attempt_does_not_affect_a_retry_at_another_proxy() {
    let fixture = RetryFixture::set_up().await;

    let mut rounds = 0..40_u8;
    for stall in
        [StallPoint::BeforeAll, StallPoint::AfterAll, StallPoint::BetweenTwoAndThree].repeat(4)
    {
        loop {
            let round = rounds.next().expect("too few attempts reached their stall point");
            let name = format!("orders/{stall:?}/{round}");
            let request_id = [round; 16];
            if fixture.abandon_first_attempt(stall, &name, &request_id).await {
                fixture.assert_retry_keeps_its_lease(stall, &name, &request_id).await;
                break;
            }
        }
    }
}

/// A higher attempt number replaces the earlier lease. A lower number is refused, and so is a
/// different request ID.
#[tokio::test]
async fn only_the_highest_attempt_of_a_request_holds_the_lock() {
    let cluster = Deployment::nodes(5).patient().bootstrap().await;
    let proxy = start_warm(cluster.proxy().flags(&NO_TIMEOUTS)).await;
    let mut client = proxy.client().await;
    let request = |attempt| numbered_attempt("orders/42", &[7; 16], attempt);

    let mut leases = Vec::new();
    for attempt in 1..=5 {
        leases.push(granted(&mut client, request(attempt)).await);
    }

    let newest = leases.pop().unwrap();
    for (older, newer) in leases.iter().zip(leases.iter().skip(1).chain([&newest])) {
        assert!(token(newer) > token(older));
        assert_eq!(release(&mut client, &older.lock_id).await, ReleaseOutcome::NotHeld);
    }

    contended(&mut client, numbered_attempt("orders/42", &[8; 16], 9)).await;
    contended(&mut client, request(4)).await;

    assert_eq!(release(&mut client, &newest.lock_id).await, ReleaseOutcome::Released);
    cluster.wait_for_no_keys().await;
}
