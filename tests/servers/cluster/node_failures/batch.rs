//! Tests that operations batched into one call to a node succeed or fail independently.

use tokio::task::JoinHandle;
use tonic::{Response, Status};
use tonic_types::StatusExt;

use super::*;

type AcquireTask = JoinHandle<Result<Response<proto::AcquireResponse>, Status>>;
type ReleaseTask = JoinHandle<Result<Response<proto::ReleaseResponse>, Status>>;

/// Five nodes and a proxy, with a gate in front of each node to control batching.
struct BatchFixture {
    cluster: Cluster,
    gates: Arc<Vec<FaultGate>>,
    proxy: Proxy,
}

impl BatchFixture {
    async fn set_up() -> Self {
        let (cluster, gates) = gated_cluster(5).await;
        let proxy = proxy_behind(&cluster, &gates, &NO_TIMEOUTS).await;
        Self { cluster, gates, proxy }
    }

    /// Returns the number of calls to the first node and the total number of operations in them.
    async fn batch_counts(&self) -> (f64, f64) {
        let node = self.gates[0].address.to_string();
        let calls = self.proxy.metric_sum("redlock_node_batch_size_count", &node).await;
        let operations = self.proxy.metric_sum("redlock_node_batch_size_sum", &node).await;
        (calls, operations)
    }

    /// Runs `work` while every node is blocked on an in-flight call, so that its operations are
    /// sent as one batch. `count` is their number. The proxy may add operations of its own.
    async fn as_one_batch<T>(&self, count: u32, work: impl AsyncFnOnce() -> T) -> T {
        self.proxy.idle().await;
        let (calls, operations) = self.batch_counts().await;

        self.gates.iter().for_each(|gate| gate.hold_replies_from_lock("plug"));
        let mut client = self.proxy.client().await;
        let plug = tokio::spawn(async move { client.acquire(long_lease_request("plug")).await });
        until("the blocking request to be in flight", || async {
            self.cluster.nodes.iter().all(|node| node.pttl("plug").is_some()).then_some(())
        })
        .await;

        // On a slow machine, the proxy takes the nodes for distant ones and overlaps its calls. An
        // operation on the key of the call in flight prevents that.
        let mut client = self.proxy.client().await;
        let request = proto::GetRequest { name: "plug".to_owned(), ..Default::default() };
        let barrier = tokio::spawn(async move { client.get(request).await });
        self.wait_for_queues(1).await;

        let result = work().await;
        self.wait_for_queues(1 + count).await;

        self.gates.iter().for_each(FaultGate::open);
        // `work` may have made the nodes reject this request.
        let _ = barrier.await.unwrap();
        let response = plug.await.unwrap().unwrap().into_inner().outcome.unwrap();
        until("the batch to be sent", || async {
            let (calls_now, operations_now) = self.batch_counts().await;
            (calls_now >= calls + 2.0 && operations_now >= operations + 2.0 + f64::from(count))
                .then_some(())
        })
        .await;

        let acquire_response::Outcome::Granted(grant) = response else { panic!("{response:?}") };
        let mut client = self.proxy.client().await;
        assert_eq!(release(&mut client, &grant.lock_id).await, ReleaseOutcome::Released);
        result
    }

    /// Waits until at least `count` operations are queued for every node.
    async fn wait_for_queues(&self, count: u32) {
        until(&format!("{count} queued operations"), || async {
            let nodes = self.proxy.nodes().await.nodes;
            nodes[..5].iter().all(|node| node.queued >= count).then_some(())
        })
        .await;
    }

    async fn spawn_acquire(&self, name: &str) -> AcquireTask {
        let mut client = self.proxy.client().await;
        let request = long_lease_request(name);
        tokio::spawn(async move { client.acquire(request).await })
    }

    async fn spawn_release(&self, lock_id: &str) -> ReleaseTask {
        let mut client = self.proxy.client().await;
        let request = proto::ReleaseRequest { lock_id: lock_id.to_owned(), ..Default::default() };
        tokio::spawn(async move { client.release(request).await })
    }

    async fn acquire_all(&self, names: impl Iterator<Item = String>) -> Vec<String> {
        let mut client = self.proxy.client().await;
        let mut leases = Vec::new();
        for name in names {
            // A reason makes the proxy write the lease metadata now instead of a second later,
            // which would disturb the operation count in `as_one_batch`.
            let request =
                proto::AcquireRequest { reason: "a batch".to_owned(), ..long_lease_request(&name) };
            leases.push(granted(&mut client, request).await.lock_id);
        }

        // Wait for the nodes beyond the quorum too.
        self.proxy.idle().await;
        until("the leases on every node", || async {
            self.cluster.nodes.iter().all(|node| node.keys().len() >= leases.len()).then_some(())
        })
        .await;
        leases
    }

    async fn release_all(&self, leases: Vec<String>) {
        let mut client = self.proxy.client().await;
        for lease in leases {
            assert_eq!(release(&mut client, &lease).await, ReleaseOutcome::Released);
        }
    }
}

async fn lease_of(acquiring: AcquireTask) -> String {
    match acquiring.await.unwrap().unwrap().into_inner().outcome.unwrap() {
        acquire_response::Outcome::Granted(grant) => grant.lock_id,
        acquire_response::Outcome::Contended(contended) => panic!("{contended:?}"),
    }
}

async fn assert_released(releasing: ReleaseTask) {
    assert_eq!(releasing.await.unwrap().unwrap().into_inner().outcome(), ReleaseOutcome::Released);
}

#[tokio::test]
async fn wrong_type_key_does_not_affect_the_rest_of_its_batch() {
    let fixture = BatchFixture::set_up().await;
    let leases = fixture.acquire_all((0..10).map(|number| format!("old/{number}"))).await;

    // On all nodes, on a quorum, on a minority.
    for (name, nodes) in [("bad/5", 5), ("bad/3", 3), ("bad/2", 2)] {
        for node in &fixture.cluster.nodes[..nodes] {
            node.cli(&["RPUSH", &format!("lock:{name}"), "no lock"]);
        }
    }

    let (good, bad, releasing, gets) = fixture
        .as_one_batch(10 + 3 + 10 + 3, async || {
            let mut good = Vec::new();
            let mut bad = Vec::new();
            let mut releasing = Vec::new();
            let mut gets = Vec::new();

            for (number, lease) in leases.iter().enumerate() {
                good.push(fixture.spawn_acquire(&format!("new/{number}")).await);
                if let Some(name) = ["bad/5", "bad/3", "bad/2"].get(number) {
                    bad.push(fixture.spawn_acquire(name).await);
                    let mut client = fixture.proxy.client().await;
                    gets.push(tokio::spawn(async move { get(&mut client, name).await }));
                }
                releasing.push(fixture.spawn_release(lease).await);
            }
            (good, bad, releasing, gets)
        })
        .await;

    for releasing in releasing {
        assert_released(releasing).await;
    }
    let mut acquired = Vec::new();
    for acquiring in good {
        acquired.push(lease_of(acquiring).await);
    }

    let mut bad = bad.into_iter();
    for _ in 0..2 {
        let outcome = bad.next().unwrap().await.unwrap().unwrap().into_inner().outcome.unwrap();
        let acquire_response::Outcome::Contended(contended) = outcome else {
            panic!("{outcome:?}")
        };
        assert_eq!(contended.owner, "");
    }

    // The other three nodes form a quorum despite the bad key.
    acquired.push(lease_of(bad.next().unwrap()).await);
    for getting in gets {
        let votes = getting.await.unwrap().votes;
        assert!(votes.iter().any(|vote| vote.state() == proto::NodeVoteState::Other), "{votes:?}");
    }

    fixture.release_all(acquired).await;
    fixture.proxy.idle().await;
    for node in &fixture.cluster.nodes {
        let keys = node.keys();
        assert!(keys.iter().all(|key| node.cli(&["TYPE", key]) == "list"), "{keys:?}");
        node.cli(&["DEL", "lock:bad/5", "lock:bad/3", "lock:bad/2"]);
    }
    fixture.cluster.wait_for_no_keys().await;
}

fn limit_memory(nodes: &[Redis], bytes: &str) {
    for node in nodes {
        assert_eq!(node.cli(&["CONFIG", "SET", "maxmemory", bytes]), "OK");
    }
}

#[tokio::test]
async fn out_of_memory_nodes_refuse_acquires_but_renew_and_release() {
    let fixture = BatchFixture::set_up().await;
    let mut client = fixture.proxy.client().await;
    let leases = fixture.acquire_all((0..20).map(|number| format!("old/{number}"))).await;

    // A minority that is out of memory does not prevent grants.
    limit_memory(&fixture.cluster.nodes[..2], "1");
    let grant = granted(&mut client, long_lease_request("orders/42")).await;
    assert_eq!(release(&mut client, &grant.lock_id).await, ReleaseOutcome::Released);

    limit_memory(&fixture.cluster.nodes[..3], "1");
    for number in 0..10 {
        let status =
            client.acquire(long_lease_request(&format!("new/{number}"))).await.unwrap_err();
        assert_eq!(status.code(), Code::Unavailable, "{status:?}");
        let node_errors = status.get_details_error_info().unwrap().metadata;
        for gate in &fixture.gates[..3] {
            assert_contains(&node_errors[&gate.address.to_string()], &["OOM"]);
        }
    }

    // The nodes with free memory had voted yes.
    until("the keys of the refused attempts to be deleted", || async {
        let keys = fixture.cluster.keys_on(&[0, 1, 2, 3, 4]);
        keys.iter().all(|key| key.starts_with("lock:old/")).then_some(())
    })
    .await;

    assert_renews(&mut client, &leases[0]).await;
    fixture.release_all(leases).await;

    limit_memory(&fixture.cluster.nodes, "0");
    fixture.proxy.idle().await;
    fixture.cluster.wait_for_no_keys().await;
}

/// Mixes acquires, releases and renewals in one batch. The releases run first, so the acquires may
/// use the memory that they free.
#[tokio::test]
async fn releases_and_renewals_succeed_in_a_batch_with_out_of_memory_acquires() {
    let fixture = BatchFixture::set_up().await;
    let leases = fixture.acquire_all((0..20).map(|number| format!("old/{number}"))).await;

    for with_others in [true, false] {
        let releases = if with_others { 10 } else { 0 };
        let renewals = if with_others { 5 } else { 0 };
        let (acquiring, releasing, renewing) = fixture
            .as_one_batch(10 + releases + renewals, async || {
                limit_memory(&fixture.cluster.nodes, "1");

                let mut acquiring = Vec::new();
                let mut releasing = Vec::new();
                let mut renewing = Vec::new();
                for number in 0..10 {
                    acquiring
                        .push(fixture.spawn_acquire(&format!("new/{with_others}/{number}")).await);
                    if with_others {
                        releasing.push(fixture.spawn_release(&leases[number]).await);
                    }
                    if number < renewals as usize {
                        let mut client = fixture.proxy.client().await;
                        let lock_id = leases[10 + number].clone();
                        let renewal = async move { assert_renews(&mut client, &lock_id).await };
                        renewing.push(tokio::spawn(renewal));
                    }
                }
                (acquiring, releasing, renewing)
            })
            .await;
        limit_memory(&fixture.cluster.nodes, "0");

        for releasing in releasing {
            assert_released(releasing).await;
        }
        for renewing in renewing {
            renewing.await.unwrap();
        }

        let mut acquired = Vec::new();
        let mut refused = 0;
        for acquiring in acquiring {
            match acquiring.await.unwrap() {
                Ok(response) => match response.into_inner().outcome.unwrap() {
                    acquire_response::Outcome::Granted(grant) => acquired.push(grant.lock_id),
                    acquire_response::Outcome::Contended(contended) => panic!("{contended:?}"),
                },
                Err(status) => {
                    assert_eq!(status.code(), Code::Unavailable);
                    assert!(status.message().contains("OOM"), "{}", status.message());
                    refused += 1;
                }
            }
        }

        println!("with others {with_others}: {} granted, {refused} refused", acquired.len());
        // Redis lets a script finish once it has written. Acquires that follow a release or renewal
        // in the batch can therefore succeed.
        assert!(with_others || refused == 10);
        fixture.release_all(acquired).await;
    }

    fixture.release_all(leases[10..].to_vec()).await;
    fixture.proxy.idle().await;
    fixture.cluster.wait_for_no_keys().await;
}

/// When a whole call fails, the outcome of its operations is unknown, so any keys that they may
/// have set must be cleaned up.
#[tokio::test]
async fn nodes_that_deny_scripts_cannot_vote() {
    let fixture = BatchFixture::set_up().await;
    let mut client = fixture.proxy.client().await;
    let allow_scripts = |is_allowed: bool| {
        for node in &fixture.cluster.nodes[..3] {
            let rules = if is_allowed { ["+eval", "+evalsha"] } else { ["-eval", "-evalsha"] };
            assert_eq!(node.cli(&["ACL", "SETUSER", "default", rules[0], rules[1]]), "OK");
        }
    };
    let held = granted(&mut client, long_lease_request("held")).await;

    allow_scripts(false);
    // A plain SET needs no script, so the release is the first operation to fail. It stays queued
    // until scripts are allowed again.
    let status = client
        .release(proto::ReleaseRequest { lock_id: held.lock_id, ..Default::default() })
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::Unavailable, "{status:?}");

    fixture.proxy.wait_for_voting(2).await;
    for number in 0..5 {
        let status =
            client.acquire(long_lease_request(&format!("orders/{number}"))).await.unwrap_err();
        assert_eq!(status.code(), Code::Unavailable, "{status:?}");
        let details = tonic_types::StatusExt::get_details_error_info(&status).unwrap();
        let refusals = details.metadata.values().filter(|reply| reply.contains("NOPERM"));
        assert_eq!(refusals.count(), 3, "{}", status.message());
    }

    allow_scripts(true);
    fixture.proxy.wait_for_voting(5).await;
    fixture.proxy.idle().await;
    fixture.cluster.wait_for_no_keys().await;

    let grant = granted(&mut client, long_lease_request("orders/0")).await;
    assert_eq!(release(&mut client, &grant.lock_id).await, ReleaseOutcome::Released);
    fixture.cluster.wait_for_no_keys().await;
}
