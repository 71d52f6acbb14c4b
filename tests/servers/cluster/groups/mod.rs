//! Tests proxies that route locks to several groups of nodes.

use std::assert_matches;

use redlockd::proto::operator_service_client::OperatorServiceClient;
use redlockd::proto::{self, ListRequest, MoveNamesRequest, ReleaseOutcome};
use tonic::Code;

use crate::support::*;

mod long_holds;
mod migration;
mod migration_preconditions;
mod regions;
mod rejections;
mod shards;

/// Two clusters, for the default group and the group `eu`, and the configuration file that defines
/// `eu`.
struct TwoGroups {
    default: Cluster,
    eu: Cluster,
    file: tempfile::NamedTempFile,
}

/// Starts the three nodes of a group.
fn group_nodes() -> DeploymentBuilder {
    Deployment::nodes(3).patient()
}

/// Writes a temporary configuration file that defines the group `eu`.
pub fn group_file(prefixes: &str, urls: &[String], counter: &str) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(
        file.path(),
        format!("[groups.eu]\nprefixes = [{prefixes}]\nnodes.urls = {urls:?}\n{counter}\n"),
    )
    .unwrap();
    file
}

impl TwoGroups {
    /// Bootstraps both groups together, so that `eu` owns `prefixes` from the start.
    async fn bootstrap(prefixes: &str, flags: &[&str]) -> Self {
        let default = group_nodes().flags(flags).without_bootstrap();
        let groups = Self::configure(default, group_nodes(), prefixes);
        groups.proxy().bootstrap().await;
        groups
    }

    /// Bootstraps the default group, and then adds `eu` without any prefix.
    async fn with_added_group(flags: &[&str]) -> Self {
        let default = group_nodes().flags(flags).bootstrap().await;
        let groups = Self::configure(default, group_nodes(), "");
        groups.proxy().bootstrap().await;
        groups
    }

    /// Writes the configuration file, and leaves the nodes of `eu` empty.
    fn configure(default: Cluster, eu: DeploymentBuilder, prefixes: &str) -> Self {
        let eu = eu.without_bootstrap();
        let counter = eu.counter_server.as_ref().map(|it| format!("fencing.url = {:?}", it.url()));
        let file = group_file(prefixes, &eu.urls(), &counter.unwrap_or_default());
        Self { default, eu, file }
    }

    /// Returns a builder for a proxy of both groups.
    fn proxy(&self) -> ProxyBuilder {
        self.default.proxy().config_file(self.file.path())
    }

    /// Starts a proxy with additional `flags`, and waits until both groups can grant locks.
    async fn start_proxy(&self, flags: &[&str]) -> Proxy {
        let proxy = self.proxy().flags(flags).start().await;
        until("all groups to grant", || async {
            let groups = proxy.nodes().await.groups;
            groups
                .iter()
                .all(|group| group.not_ready.is_empty() && group.voting == group.nodes)
                .then_some(())
        })
        .await;
        proxy
    }
}

fn distinct_keys(cluster: &Cluster) -> Vec<String> {
    let mut names: Vec<String> = cluster.nodes.iter().flat_map(Redis::keys).collect();
    names.sort();
    names.dedup();
    names
}

#[tokio::test]
async fn confirm_stopped_names_the_group_of_a_node_outside_the_default_group() {
    let groups = TwoGroups::bootstrap("\"eu/\"", &[]).await;
    let proxy = groups.start_proxy(&[]).await;
    let confirm = ["nodes", "confirm-stopped", &groups.eu.urls()[0]];

    assert_contains(&run(&proxy, &confirm).stderr, &["pass `--group eu`"]);

    let output = run(&proxy, &[&confirm[..], &["--group", "eu"]].concat());
    assert_contains(&output.stdout, &["nothing to confirm"]);
}

#[tokio::test]
async fn locks_are_routed_by_longest_prefix() {
    let groups = TwoGroups::bootstrap("\"eu/\", \"//eu/\"", &[]).await;
    let proxy = groups.start_proxy(&[]).await;
    let mut client = proxy.client().await;

    let mut leases = Vec::new();
    for name in ["orders/1", "eu/1", "//eu/berlin/1", "eu"] {
        let request = proto::AcquireRequest { ttl: seconds(280), ..request_for(name) };
        leases.push(granted(&mut client, request).await.lock_id);
    }

    proxy.idle().await;
    assert_eq!(distinct_keys(&groups.default), ["lock:eu", "lock:orders/1"]);
    assert!(distinct_keys(&groups.eu).contains(&"lock:eu/1".to_owned()));
    assert!(distinct_keys(&groups.eu).contains(&"lock://eu/berlin/1".to_owned()));

    let all = client.list(ListRequest::default()).await.unwrap().into_inner();
    let names: Vec<&str> = all.locks.iter().map(|lock| &*lock.name).collect();
    assert_eq!(names, ["//eu/berlin/1", "eu", "eu/1", "orders/1"]);

    let first =
        client.list(ListRequest { page_size: 2, ..Default::default() }).await.unwrap().into_inner();
    let rest =
        ListRequest { page_size: 2, page_token: first.next_page_token, ..Default::default() };
    let rest = client.list(rest).await.unwrap().into_inner();
    assert_eq!(rest.locks.iter().map(|lock| &*lock.name).collect::<Vec<_>>(), ["eu/1", "orders/1"]);

    assert_contains(
        &run(&proxy, &["list"]).stdout,
        &["//eu/berlin/1", "\neu/1", "orders/1", "4 locks"],
    );
    let held = get(&mut client, "eu/1").await;
    assert_matches!(held.state, Some(proto::get_response::State::Held(_)), "{held:?}");
    assert_eq!(held.votes.len(), 3, "{held:?}");

    let mode = proto::LockMode::All.into();
    let across_groups = proto::AcquireRequest {
        more_names: vec!["eu/2".to_owned()],
        mode,
        ..request_for("orders/2")
    };
    let refused = client.acquire(across_groups).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused:?}");
    assert!(refused.message().contains("group eu"), "{refused:?}");

    for lease in leases {
        assert_eq!(release(&mut client, &lease).await, ReleaseOutcome::Released);
    }
    groups.default.wait_for_no_keys().await;
    groups.eu.wait_for_no_keys().await;
}

#[tokio::test]
async fn quorum_loss_in_one_group_does_not_affect_others() {
    let mut groups = TwoGroups::bootstrap("\"eu/\"", &[]).await;
    let proxy = groups.start_proxy(&[]).await;
    let mut client = proxy.client().await;

    groups.eu.nodes[..2].iter_mut().for_each(Redis::kill);
    until("only the group eu to be unready", || async {
        let mut unready = proxy.nodes().await.groups;
        unready.retain(|group| !group.not_ready.is_empty());
        matches!(&unready[..], [group] if group.name == "eu").then_some(())
    })
    .await;

    let lease = granted(&mut client, request_for("orders/1")).await.lock_id;
    assert_eq!(release(&mut client, &lease).await, ReleaseOutcome::Released);
    let refused = client.acquire(request_for("eu/1")).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable, "{refused:?}");

    let (status, text) = proxy.http_get("/readyz?verbose").await;
    assert_eq!(status, 200, "{text}");
    assert_contains(&text, &["group eu: not ready", "group default: ready"]);
    assert_contains(
        &run(&proxy, &["nodes"]).stdout,
        &["GROUP default grants locks: 3 of 3 nodes", "GROUP eu grants no locks: 1 of 3 nodes"],
    );
    assert_eq!(proxy.metric("redlock_quorum_margin").await, -1.0);
    assert_eq!(proxy.metric("redlock_group_quorum_margin{group=\"default\"}").await, 1.0);
}

#[tokio::test]
async fn overview_completes_while_a_group_is_down() {
    let mut groups = TwoGroups::bootstrap("\"eu/\"", &[]).await;
    let proxy = groups.start_proxy(&[]).await;
    groups.eu.nodes.iter_mut().for_each(Redis::kill);

    let client = proxy.client().await;
    let operator = OperatorServiceClient::new(proxy.channel().await);
    until("a complete overview", || async {
        // Acquire again in case the lease has expired.
        client.clone().acquire(request_for("orders/1")).await.ok()?;
        let overview =
            operator.clone().overview(proto::OverviewRequest::default()).await.ok()?.into_inner();
        (!overview.unfinished && overview.locks == 1 && overview.groups_not_ready.len() == 1)
            .then_some(())
    })
    .await;
}

/// Covers a proxy that has no groups configured, and a proxy that uses the nodes of `eu` as its
/// default group.
#[tokio::test]
async fn misconfigured_proxies_cannot_grant_another_groups_locks() {
    let groups = TwoGroups::bootstrap("\"eu/\"", &[]).await;
    let proxy = groups.start_proxy(&[]).await;

    let without_groups = groups.default.proxy().start().await;
    let refused = without_groups.client().await.acquire(request_for("eu/1")).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable, "{refused:?}");
    assert_contains(refused.message(), &["group eu"]);
    granted(&mut without_groups.client().await, request_for("orders/1")).await;

    // This proxy starts only with `--allow-unsafe`.
    let other = groups.eu.proxy().flags(&["--allow-unsafe", "same-server,foreign"]).spawn().await;
    let refused = until("the proxy to read the membership records", || async {
        let refused = other.client().await.acquire(request_for("eu/1")).await.unwrap_err();
        refused.message().contains("belongs to the group eu").then_some(refused)
    })
    .await;
    assert_eq!(refused.code(), Code::Unavailable);

    // Wait, because the misconfigured proxy's keys may not be cleaned up yet.
    granted(&mut proxy.client().await, waiting_request("eu/1")).await;
}

/// The new group's nodes are empty, but the default group may still hold leases under the prefix.
#[tokio::test]
async fn configured_prefix_needs_a_migration_on_an_existing_cluster() {
    let groups = TwoGroups::configure(group_nodes().bootstrap().await, group_nodes(), "\"eu/\"");
    let before = groups.default.proxy().start().await;
    let request = proto::AcquireRequest { ttl: seconds(280), ..request_for("eu/1") };
    let held = granted(&mut before.client().await, request).await;

    // The `bootstrap` command fails while the routing table lacks a configured prefix.
    let proxy = groups.proxy().flags(&BOOTSTRAP_NOW).start().await;

    let mut client = proxy.client().await;
    assert_unavailable(
        &acquire_error(&mut client, request_for("eu/1")).await,
        &["redlockd groups move \"eu/\" eu"],
    );
    assert_contains(
        &run(&proxy, &["groups"]).stdout,
        &["not granted", "the configuration assigns prefix"],
    );

    assert!(is_held(&mut client, &held.lock_id).await);
    granted(&mut client, request_for("orders/1")).await;

    for _safe_to_repeat in 0..2 {
        assert_contains(
            &run(&proxy, &["groups", "move", "eu/", "eu", "--no-wait"]).stdout,
            &["migrating from group default to group eu"],
        );
    }

    granted(&mut client, waiting_request("eu/2")).await;
    contended(&mut client, request_for("eu/1")).await;
}

/// Uses a 30 s node timeout, so that any request that waited for the hung group would record a
/// timeout error.
#[tokio::test]
async fn hung_group_does_not_delay_other_groups() {
    let groups = TwoGroups::bootstrap("\"eu/\"", &[]).await;
    let proxy = groups.start_proxy(&["--nodes-timeout", "30s"]).await;
    let mut client = proxy.client().await;

    groups.eu.nodes.iter().for_each(Redis::pause);
    let lease = granted(&mut client, request_for("orders/1")).await.lock_id;
    get(&mut client, "orders/1").await;
    client.list(ListRequest { prefix: "orders/".to_owned(), ..Default::default() }).await.unwrap();
    assert_eq!(release(&mut client, &lease).await, ReleaseOutcome::Released);

    assert_eq!(proxy.metric_sum("redlock_node_errors_total", "timeout").await, 0.0);
}

fn waiting_request(name: &str) -> proto::AcquireRequest {
    proto::AcquireRequest { wait: seconds(120), ..request_for(name) }
}
