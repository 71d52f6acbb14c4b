//! Starts a Redis Cluster with proxies, and reads the keys of its slots.

use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use redlockd::dev::redis_cluster::RedisCluster;
use redlockd::proto::lock_service_client::LockServiceClient;
use redlockd::proto::{AcquireRequest, NodeStatus, ReleaseOutcome, RenewRequest, renew_response};
use redlockd_redis::node::address::topology::DEFAULT_SLOTS;
use redlockd_redis::node::connect::discovery::slot_prefix;
use tonic::transport::Channel;

use crate::support::background_load::BackgroundLoad;
use crate::support::*;

pub const SLOTS: [u16; 3] = DEFAULT_SLOTS;

/// The server program under test.
pub fn server_program() -> PathBuf {
    static PROGRAM: LazyLock<PathBuf> = LazyLock::new(|| {
        let selected = std::env::var_os("TOPOLOGY_SERVER");
        slow_node::wrap(selected.map_or(redis_server_program().into(), PathBuf::from))
    });
    PROGRAM.clone()
}

/// Starts a cluster. With four shards, the default slots are on the members 1, 2 and 3.
pub fn start_cluster(shards: usize, replicas: usize) -> RedisCluster {
    // A stalled machine must not cause a failover.
    let options = |_| ["--cluster-node-timeout", "15000"].map(str::to_owned).into();
    let cluster = RedisCluster::start(Some(&server_program()), shards, replicas, options).unwrap();

    let directory = |member| cluster.command(member, &["CONFIG", "GET", "dir"]).unwrap().remove(1);
    slow_node::select(&Vec::from_iter((0..shards).map(directory)));
    cluster
}

/// Returns a builder for a proxy with the [`PATIENT`] timeouts, whose nodes are at `url`.
pub fn patient_proxy(url: &str) -> ProxyBuilder {
    Proxy::builder().urls(&[url.to_owned()]).patient()
}

/// Bootstraps the nodes at `url`, starts a [`patient_proxy`], and waits until all nodes vote.
pub async fn bootstrap_and_serve(url: &str, flags: &[&str]) -> Proxy {
    let builder = patient_proxy(url).flags(flags);
    builder.bootstrap().await;
    builder.start().await
}

/// Returns the Redis key that `key` has in `slot`.
pub fn key_in(slot: u16, key: &str) -> String {
    format!("{}{key}", slot_prefix(slot))
}

/// Runs a command with one key on the primary of `slot`.
pub fn on_key(cluster: &RedisCluster, slot: u16, command: &str, key: &str) -> String {
    let primary = cluster.primary_of(slot).unwrap();
    cluster.command(primary, &[command, &key_in(slot, key)]).unwrap().concat()
}

/// Waits until every slot stores the lock `name`.
pub async fn wait_for_copies(cluster: &RedisCluster, name: &str) {
    let key = format!("lock:{name}");
    let is_everywhere = || SLOTS.iter().all(|slot| on_key(cluster, *slot, "EXISTS", &key) == "1");
    until("the lock to be in every slot", || async { is_everywhere().then_some(()) }).await;
}

/// Builds a request for a lease that outlasts the test.
pub fn long_lease(name: &str) -> AcquireRequest {
    AcquireRequest { ttl: seconds(280), ..request_for(name) }
}

/// Waits until the status of a node satisfies `condition`.
pub async fn wait_for_node(
    proxy: &Proxy,
    node: usize,
    what: &str,
    condition: impl Fn(&NodeStatus) -> bool,
) {
    until(what, || async { condition(&proxy.node(node).await).then_some(()) }).await;
}

/// Waits until all nodes vote, each on the current primary of its slot.
pub async fn wait_until_settled(proxy: &Proxy, cluster: &RedisCluster) {
    for (node, slot) in SLOTS.into_iter().enumerate() {
        let info = cluster.command(cluster.primary_of(slot).unwrap(), &["INFO", "server"]);
        let info = info.unwrap().concat();
        let run_id = info.lines().find_map(|line| line.strip_prefix("run_id:")).unwrap();

        until("a slot's record to be that of its primary", || async {
            let record = on_key(cluster, slot, "GET", "redlockd:member");
            (record.contains(run_id) && !record.contains("joining")).then_some(())
        })
        .await;
        wait_for_node(proxy, node, "a node to be on its primary", |node| node.run_id == run_id)
            .await;
    }

    proxy.wait_for_voting(3).await;
}

/// Starts callers that acquire and release, and fail the test at the first failed request.
pub async fn strict_load(proxy: &Proxy) -> BackgroundLoad {
    async fn cycle(mut client: LockServiceClient<Channel>, name: String) -> bool {
        // A node that reconnects can briefly keep the previous lease's key.
        let request = AcquireRequest { wait: seconds(30), ..request_for(&name) };
        let lease = granted(&mut client, request).await;
        assert_eq!(release(&mut client, &lease.lock_id).await, ReleaseOutcome::Released);
        tokio::time::sleep(Duration::from_millis(5)).await;
        true
    }

    BackgroundLoad::start(vec![proxy.client().await; 3], cycle)
}

/// Creates the Redis user `user` on every member, and returns the cluster's URL for that user.
pub fn url_for_user(cluster: &RedisCluster, user: &str) -> String {
    (0..cluster.members().len()).for_each(|member| allow(cluster, member, user));
    cluster.url().replace("://", &format!("://{user}:secret@"))
}

/// Lets the proxy that uses `user` reach a member.
pub fn allow(cluster: &RedisCluster, member: usize, user: &str) {
    cluster
        .command(member, &["ACL", "SETUSER", user, "on", ">secret", "~*", "&*", "+@all"])
        .unwrap();
}

/// Cuts the proxy that uses `user` off from a member.
pub fn cut_off(cluster: &RedisCluster, member: usize, user: &str) {
    cluster.command(member, &["ACL", "DELUSER", user]).unwrap();
}

/// Makes a primary ignore all other members, so that it keeps its slots after a takeover.
pub fn isolate(cluster: &RedisCluster, primary: usize) {
    for other in (0..cluster.members().len()).filter(|other| *other != primary) {
        cluster.command(primary, &["CLUSTER", "FORGET", &cluster.id(other).unwrap()]).unwrap();
    }
}

/// Renews a lease for `ttl` again and again, and sends no renewal after `deadline`. Returns the end
/// of the last validity, or `None` if no renewal succeeded.
pub async fn renew_until(
    mut client: LockServiceClient<Channel>,
    lock_id: String,
    ttl: Duration,
    deadline: Instant,
) -> Option<Instant> {
    let request = RenewRequest { lock_id, ttl: ttl.try_into().ok(), ..Default::default() };
    let mut valid_until = None;

    loop {
        let sent = Instant::now();
        if sent > deadline {
            return valid_until;
        }

        let outcome =
            client.renew(request.clone()).await.ok().and_then(|reply| reply.into_inner().outcome);
        if let Some(renew_response::Outcome::Renewed(renewed)) = outcome {
            valid_until = Some(sent + std_duration(renewed.validity));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Repeats `request` until it is granted. Returns the time of the grant's arrival and its token.
pub async fn first_grant(proxy: &Proxy, request: AcquireRequest) -> (Instant, u64) {
    use redlockd::proto::acquire_response::Outcome;

    let client = proxy.client().await;
    let printed = std::sync::Mutex::new(std::collections::HashSet::new());
    let print_once = |status: &tonic::Status| {
        if printed.lock().unwrap().insert(status.message().replace(char::is_numeric, "")) {
            println!("the rival's request failed: {}", status.message());
        }
    };

    until("the rival's grant", || async {
        let response = client.clone().acquire(request.clone()).await;
        match response.inspect_err(print_once).ok()?.into_inner().outcome? {
            Outcome::Granted(lease) => Some((Instant::now(), token(&lease))),
            Outcome::Contended(_) => None,
        }
    })
    .await
}
