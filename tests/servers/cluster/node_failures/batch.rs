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
    gates: std::sync::Arc<Vec<FaultGate>>,
    proxy: Proxy,
}

impl BatchFixture {
    async fn set_up() -> Self {
        let cluster = Cluster::start(5);
        let gates = fault_gate::in_front_of_all(cluster.nodes.iter().map(|node| node.port)).await;
        let proxy = proxy_behind(&gates, &NO_TIMEOUTS).await;
        Self { cluster, gates, proxy }
    }

    /// Returns the number of calls to the first node and the total number of operations in them.
    async fn batch_counts(&self) -> (f64, f64) {
        let calls = self
            .proxy
            .metric_sum("redlock_node_batch_size_count", &self.gates[0].address.to_string())
            .await;
        (
            calls,
            self.proxy
                .metric_sum("redlock_node_batch_size_sum", &self.gates[0].address.to_string())
                .await,
        )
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
            self.cluster
                .nodes
                .iter()
                .all(|node| node.keys().contains(&"lock:plug".to_owned()))
                .then_some(())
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
        let answer = plug.await.unwrap().unwrap().into_inner().outcome.unwrap();
        until("one call to have carried them", || async {
            let (calls_now, operations_now) = self.batch_counts().await;
            (calls_now >= calls + 2.0 && operations_now >= operations + 2.0 + f64::from(count))
                .then_some(())
        })
        .await;
        let acquire_response::Outcome::Granted(grant) = answer else { panic!("{answer:?}") };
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
        let (mut client, request) = (self.proxy.client().await, long_lease_request(name));
        tokio::spawn(async move { client.acquire(request).await })
    }

    async fn spawn_release(&self, lock_id: &str) -> ReleaseTask {
        let (mut client, request) = (
            self.proxy.client().await,
            proto::ReleaseRequest { lock_id: lock_id.to_owned(), ..Default::default() },
        );
        tokio::spawn(async move { client.release(request).await })
    }

    async fn take(&self, names: impl Iterator<Item = String>) -> Vec<String> {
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
    let scene = BatchFixture::set_up().await;
    let leases = scene.take((0..10).map(|number| format!("old/{number}"))).await;
    // On all nodes, on a quorum, on a minority.
    for (name, nodes) in [("bad/5", 5), ("bad/3", 3), ("bad/2", 2)] {
        for node in &scene.cluster.nodes[..nodes] {
            node.cli(&["RPUSH", &format!("lock:{name}"), "no lock"]);
        }
    }
    let (good, bad, releasing, gets) = scene
        .as_one_batch(10 + 3 + 10 + 3, async || {
            let (mut good, mut bad, mut releasing, mut gets) =
                (Vec::new(), Vec::new(), Vec::new(), Vec::new());
            for (number, lease) in leases.iter().enumerate() {
                good.push(scene.spawn_acquire(&format!("new/{number}")).await);
                if let Some(name) = ["bad/5", "bad/3", "bad/2"].get(number) {
                    bad.push(scene.spawn_acquire(name).await);
                    let (mut client, name) = (scene.proxy.client().await, (*name).to_owned());
                    gets.push(tokio::spawn(async move {
                        client.get(proto::GetRequest { name, ..Default::default() }).await
                    }));
                }
                releasing.push(scene.spawn_release(lease).await);
            }
            (good, bad, releasing, gets)
        })
        .await;
    for releasing in releasing {
        assert_released(releasing).await;
    }
    let mut taken = Vec::new();
    for acquiring in good {
        taken.push(lease_of(acquiring).await);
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
    taken.push(lease_of(bad.next().unwrap()).await);
    for look in gets {
        let votes = look.await.unwrap().unwrap().into_inner().votes;
        assert!(votes.iter().any(|vote| vote.state() == proto::NodeVoteState::Other), "{votes:?}");
    }
    scene.release_all(taken).await;
    scene.proxy.idle().await;
    for node in &scene.cluster.nodes {
        assert!(
            node.keys().iter().all(|key| node.cli(&["TYPE", key]) == "list"),
            "{:?}",
            node.keys()
        );
        node.cli(&["DEL", "lock:bad/5", "lock:bad/3", "lock:bad/2"]);
    }
    scene.cluster.wait_for_no_keys().await;
}

fn limit_memory(nodes: &[Redis], bytes: &str) {
    nodes
        .iter()
        .for_each(|node| assert_eq!(node.cli(&["CONFIG", "SET", "maxmemory", bytes]), "OK"));
}

#[tokio::test]
async fn out_of_memory_nodes_refuse_acquires_but_renew_and_release() {
    let scene = BatchFixture::set_up().await;
    let mut client = scene.proxy.client().await;
    let leases = scene.take((0..20).map(|number| format!("old/{number}"))).await;

    // A minority that is out of memory does not prevent grants.
    limit_memory(&scene.cluster.nodes[..2], "1");
    let grant = granted(&mut client, long_lease_request("orders/42")).await;
    assert_eq!(release(&mut client, &grant.lock_id).await, ReleaseOutcome::Released);

    limit_memory(&scene.cluster.nodes[..3], "1");
    for number in 0..10 {
        let status =
            client.acquire(long_lease_request(&format!("new/{number}"))).await.unwrap_err();
        assert_eq!(status.code(), Code::Unavailable, "{status:?}");
        let node_errors = status.get_details_error_info().unwrap().metadata;
        assert!(
            scene.gates[..3]
                .iter()
                .all(|gate| node_errors[&gate.address.to_string()].contains("OOM")),
            "{node_errors:?}"
        );
    }
    // The nodes with free memory had voted yes.
    until("what the others had taken to be gone", || async {
        scene
            .cluster
            .nodes
            .iter()
            .all(|node| node.keys().iter().all(|key| key.starts_with("lock:old/")))
            .then_some(())
    })
    .await;
    let renewal = proto::RenewRequest {
        lock_id: leases[0].clone(),
        ttl: seconds(LONG_TTL_SECONDS),
        ..Default::default()
    };
    let renewed = client.renew(renewal).await.unwrap().into_inner().outcome.unwrap();
    assert!(matches!(renewed, proto::renew_response::Outcome::Renewed(_)), "{renewed:?}");
    scene.release_all(leases).await;
    limit_memory(&scene.cluster.nodes, "0");
    scene.proxy.idle().await;
    scene.cluster.wait_for_no_keys().await;
}

/// Mixes acquires, releases and renewals in one batch. The releases run first, so the acquires may
/// use the memory that they free.
#[tokio::test]
async fn releases_and_renewals_succeed_in_a_batch_with_out_of_memory_acquires() {
    let scene = BatchFixture::set_up().await;
    let leases = scene.take((0..20).map(|number| format!("old/{number}"))).await;
    for with_others in [true, false] {
        let (releases, renewals) = if with_others { (10, 5) } else { (0, 0) };
        let (acquiring, releasing, renewing) = scene
            .as_one_batch(10 + releases + renewals, async || {
                limit_memory(&scene.cluster.nodes, "1");
                let (mut acquiring, mut releasing, mut renewing) =
                    (Vec::new(), Vec::new(), Vec::new());
                for number in 0..10 {
                    acquiring
                        .push(scene.spawn_acquire(&format!("new/{with_others}/{number}")).await);
                    if with_others {
                        releasing.push(scene.spawn_release(&leases[number]).await);
                    }
                    if number < renewals as usize {
                        let mut client = scene.proxy.client().await;
                        let lock_id = leases[10 + number].clone();
                        let renewal = proto::RenewRequest {
                            lock_id,
                            ttl: seconds(LONG_TTL_SECONDS),
                            ..Default::default()
                        };
                        renewing.push(tokio::spawn(async move { client.renew(renewal).await }));
                    }
                }
                (acquiring, releasing, renewing)
            })
            .await;
        limit_memory(&scene.cluster.nodes, "0");
        for releasing in releasing {
            assert_released(releasing).await;
        }
        for renewing in renewing {
            let renewed = renewing.await.unwrap().unwrap().into_inner().outcome.unwrap();
            assert!(matches!(renewed, proto::renew_response::Outcome::Renewed(_)), "{renewed:?}");
        }
        let (mut taken, mut refused) = (Vec::new(), 0);
        for acquiring in acquiring {
            match acquiring.await.unwrap() {
                Ok(answer) => match answer.into_inner().outcome.unwrap() {
                    acquire_response::Outcome::Granted(grant) => taken.push(grant.lock_id),
                    acquire_response::Outcome::Contended(contended) => panic!("{contended:?}"),
                },
                Err(status) => {
                    assert_eq!(status.code(), Code::Unavailable);
                    assert!(status.message().contains("OOM"), "{}", status.message());
                    refused += 1;
                }
            }
        }
        println!("with others {with_others}: {} granted, {refused} refused", taken.len());
        // Redis lets a script finish once it has written. Acquires that follow a release or renewal
        // in the batch can therefore succeed.
        assert!(with_others || refused == 10);
        scene.release_all(taken).await;
    }
    scene.release_all(leases[10..].to_vec()).await;
    scene.proxy.idle().await;
    scene.cluster.wait_for_no_keys().await;
}

/// When a whole call fails, the outcome of its operations is unknown, so any keys that they may
/// have set must be cleaned up.
#[tokio::test]
async fn nodes_that_deny_scripts_cannot_vote() {
    let scene = BatchFixture::set_up().await;
    let mut client = scene.proxy.client().await;
    let allow = |yes: bool| {
        for node in &scene.cluster.nodes[..3] {
            let rules = if yes { ["+eval", "+evalsha"] } else { ["-eval", "-evalsha"] };
            assert_eq!(node.cli(&["ACL", "SETUSER", "default", rules[0], rules[1]]), "OK");
        }
    };
    let held = granted(&mut client, long_lease_request("held")).await;
    allow(false);
    // A plain SET needs no script, so the release is the first operation to fail. It stays queued
    // until scripts are allowed again.
    let status = client
        .release(proto::ReleaseRequest { lock_id: held.lock_id, ..Default::default() })
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::Unavailable, "{status:?}");
    until("no vote of them", || async { (scene.proxy.nodes().await.voting == 2).then_some(()) })
        .await;
    for number in 0..5 {
        let status =
            client.acquire(long_lease_request(&format!("orders/{number}"))).await.unwrap_err();
        assert_eq!(status.code(), Code::Unavailable, "{status:?}");
        assert_eq!(status.message().matches("NOPERM").count(), 3, "{}", status.message());
    }
    allow(true);
    until("every node to be up", || async {
        (scene.proxy.nodes().await.voting == 5).then_some(())
    })
    .await;
    scene.proxy.idle().await;
    scene.cluster.wait_for_no_keys().await;
    let grant = granted(&mut client, long_lease_request("orders/0")).await;
    assert_eq!(release(&mut client, &grant.lock_id).await, ReleaseOutcome::Released);
    scene.cluster.wait_for_no_keys().await;
}
