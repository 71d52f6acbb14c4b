//! Tests that a running proxy takes new node addresses from its configuration file.

use std::assert_matches;
use std::path::PathBuf;
use std::time::Duration;

use redlockd::proto::acquire_response::Outcome;
use redlockd::proto::watch_request::Scope;
use tokio::task::JoinHandle;

use super::*;

/// A configuration file that several proxies share.
pub(super) struct ConfigFile {
    pub path: PathBuf,
    _directory: tempfile::TempDir,
}

impl ConfigFile {
    pub(super) fn new(urls: &[String]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let file = Self { path: directory.path().join("redlockd.toml"), _directory: directory };
        file.write(urls, &[]);
        file
    }

    pub(super) fn write(&self, urls: &[String], names: &[String]) {
        let text = format!("[nodes]\nurls = {urls:?}\nnames = {names:?}\n");
        std::fs::write(&self.path, text).unwrap();
    }

    /// Returns a builder for a patient proxy that reads this file.
    pub(super) fn proxy(&self) -> ProxyBuilder {
        Proxy::builder().config_file(&self.path).patient()
    }
}

pub(super) fn addresses(cluster: &Cluster) -> Vec<String> {
    cluster.nodes.iter().map(Redis::address).collect()
}

/// Waits until `proxy` uses exactly the servers of `cluster`, and `voting` of them vote.
pub(super) async fn wait_for_servers(proxy: &Proxy, cluster: &Cluster, voting: usize) {
    until("the proxy to use the new addresses", || async {
        let status = proxy.nodes().await;
        let in_use = status.nodes.iter().map(|node| node.node.clone());
        (in_use.eq(addresses(cluster)) && status.voting as usize == voting).then_some(())
    })
    .await;
}

async fn wait_for_waiters(proxy: &Proxy, name: &str, count: u32) {
    until("the waiters", || async {
        (get(&mut proxy.client().await, name).await.waiters == count).then_some(())
    })
    .await;
}

async fn start_waiting(
    proxy: &Proxy,
    request: proto::AcquireRequest,
) -> JoinHandle<proto::Granted> {
    let mut client = proxy.client().await;
    let request = proto::AcquireRequest { wait: seconds(240), ..request };
    tokio::spawn(async move { granted(&mut client, request).await })
}

async fn replace_a_dead_node(nodes: usize) {
    let mut cluster = Deployment::nodes(nodes).patient().bootstrap().await;
    let names = addresses(&cluster);
    let file = ConfigFile::new(&cluster.urls());
    let proxies =
        [file.proxy().start().await, file.proxy().flags(&["--threads", "2"]).start().await];
    for proxy in &proxies {
        wait_for_servers(proxy, &cluster, nodes).await;
    }

    let held = hold_on_first(nodes / 2 + 1, &cluster, &proxies[0], "held").await;
    assert_eq!(run(&proxies[0], &["hold", "frozen", "--for", "2h", "--reason", "test"]).code, 0);
    let client = redlock_client::Client::connect([proxies[1].url()]).await.unwrap();
    let lease = client.lock("session").ttl(Duration::from_secs(20)).acquire().await.unwrap();

    cluster.nodes[0] = Redis::start(&[]);
    file.write(&cluster.urls(), &[]);

    // Without the names, the new server is a spare, and the proxy logs how to use it.
    proxies[0].wait_for_log(&format!("set `names = {names:?}`")).await;
    until("the status page to start with that advice", || async {
        let page = proxies[0].http_get("/").await.1;
        page.split("</section>").next().unwrap().contains("replaces the missing one").then_some(())
    })
    .await;
    assert_eq!(proxies[0].metric_sum("redlock_node_standby", "").await, 0.0);

    file.write(&cluster.urls(), &names);
    for proxy in &proxies {
        wait_for_servers(proxy, &cluster, nodes).await;
        assert!(!proxy.scrape().await.contains(&format!("\"{}\"", names[0])));
    }
    assert_contains(&run(&proxies[0], &["nodes"]).stdout, &[&format!("name: {}", names[0])]);

    // The new server is now part of every quorum.
    cluster.nodes[1..=nodes / 2].iter_mut().for_each(Redis::kill);
    for name in ["held", "frozen", "session"] {
        assert!(cluster.nodes[0].pttl(name).is_some(), "{name} was not copied");
        assert_not_granted(&proxies[1], name).await;
    }

    let mut caller = proxies[1].client().await;
    release_with_retries(&caller, &held.lock_id).await;
    let next = proto::AcquireRequest { wait: seconds(30), ..long_lease("held") };
    assert!(token(&granted(&mut caller, next).await) > token(&held));
    assert_eq!(lease.release().await.unwrap(), redlock_client::Released::Freed);
    assert_contains(&run(&proxies[0], &["history", "held"]).stdout, &["granted"]);
}

#[tokio::test]
async fn a_dead_node_of_three_is_replaced_by_editing_the_file() {
    replace_a_dead_node(3).await;
}

#[tokio::test]
async fn a_dead_node_of_five_is_replaced_by_editing_the_file() {
    replace_a_dead_node(5).await;
}

#[tokio::test]
async fn waiters_keep_their_order_and_watchers_continue() {
    let mut cluster = Deployment::nodes(3).patient().bootstrap().await;
    let names = addresses(&cluster);
    let file = ConfigFile::new(&cluster.urls());
    let proxy = file.proxy().start().await;
    wait_for_servers(&proxy, &cluster, 3).await;

    let mut client = proxy.client().await;
    let watch = proto::WatchRequest { scope: Some(Scope::Name("late".into())) };
    let mut events = client.watch(watch).await.unwrap().into_inner();

    let mut holders = Vec::new();
    for name in ["a", "second", "daily"] {
        holders.push(granted(&mut client, long_lease(name)).await);
    }

    let mut waiters = Vec::new();
    for count in 1..=8 {
        waiters.push(start_waiting(&proxy, long_lease("a")).await);
        wait_for_waiters(&proxy, "a", count).await;
    }

    let multi_key = proto::AcquireRequest {
        mode: proto::LockMode::All.into(),
        more_names: vec!["second".into()],
        ..long_lease("first")
    };
    let multi_key = start_waiting(&proxy, multi_key).await;
    let hold = start_waiting(&proxy, long_hold("daily")).await;
    wait_for_waiters(&proxy, "second", 1).await;
    wait_for_waiters(&proxy, "daily", 1).await;

    // After two replacements, the first set of connections has no quorum.
    for node in 0..2 {
        cluster.nodes[node] = Redis::start(&[]);
        file.write(&cluster.urls(), &names);
        wait_for_servers(&proxy, &cluster, 3).await;
    }
    wait_for_waiters(&proxy, "a", 8).await;

    for holder in &holders {
        release(&mut client, &holder.lock_id).await;
    }
    for waiter in waiters {
        let grant = tokio::time::timeout(TEST_TIMEOUT, waiter).await.expect("FIFO order").unwrap();
        release(&mut client, &grant.lock_id).await;
    }

    assert!(is_held(&mut client, &multi_key.await.unwrap().lock_id).await);
    hold.await.unwrap();
    assert!(cluster.nodes.iter().filter(|node| node.pttl("daily") > Some(3_600_000)).count() >= 2);
    assert!(!run(&proxy, &["history", "a"]).stdout.contains("refused"));

    let watched = async {
        let mut seen = String::new();
        while !seen.contains("late") {
            let event = format!("{:?}", events.message().await.unwrap().unwrap());
            if event.contains("Complete") && seen.matches("reloaded").count() == 2 {
                acquire(&mut client, long_lease("late")).await;
            }
            seen += &event;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, watched).await.expect("a gap per reload, then the grant");
}

#[tokio::test]
async fn a_rejected_file_changes_nothing() {
    let cluster = Deployment::nodes(3).without_bootstrap();
    let urls = cluster.urls();
    let names = addresses(&cluster);
    let file = ConfigFile::new(&urls);

    // The flag must not initialise the empty servers of a rejected file.
    let proxy = file.proxy().flags(&BOOTSTRAP_NOW).start().await;
    wait_for_servers(&proxy, &cluster, 3).await;
    let mut client = proxy.client().await;
    let held = granted(&mut client, long_lease("held")).await;

    let spares = Deployment::nodes(3).without_bootstrap();
    let with_last = |url: String| [&urls[..2], &[url]].concat();
    let evicting = Redis::start(&["--maxmemory", "64mb", "--maxmemory-policy", "allkeys-lru"]);
    let swapped = [&names[..1], &names[2..], &names[1..2]].concat();

    for (urls, names, cause) in [
        (with_last("redis://:hunter2@host:port".into()), &names[..], "nodes.urls[2]"),
        (with_last(format!("redis://127.0.0.1:{}", free_port())), &names, "with its new URL"),
        (with_last(evicting.url()), &names, "allkeys-lru"),
        (urls.clone(), &swapped, "gives it another name"),
        ([&urls[..1], &spares.urls()[..2]].concat(), &names, "is still in use"),
        (spares.urls(), &[], "none of the nodes"),
        (urls.iter().map(|url| format!("{url}/1")).collect(), &[], "another database number"),
        ([&urls[..1], &spares.urls()[..2]].concat(), &[], "keeping the previous one"),
    ] {
        let log_offset = proxy.log().len();
        file.write(&urls, names);
        until(cause, || async {
            let is_rejection = |line: &str| line.contains("cannot reload") && line.contains(cause);
            proxy.log()[log_offset..].lines().any(is_rejection).then_some(())
        })
        .await;

        assert_eq!(proxy.metric("redlock_file_rejected{file=\"config\"}").await, 1.0);
        wait_for_servers(&proxy, &cluster, 3).await;
        assert!(is_held(&mut client, &held.lock_id).await);
    }

    assert!(!proxy.log().contains("hunter2"));
    assert!(spares.nodes.iter().all(|spare| record(spare).is_none()));

    file.write(&urls, &[]);
    proxy.wait_for_log("configuration reloaded").await;
    assert_eq!(proxy.metric("redlock_file_rejected{file=\"config\"}").await, 0.0);
}

#[tokio::test]
async fn the_only_node_is_replaced_once_its_old_server_stops_and_is_not_bootstrapped() {
    let mut old = Deployment::nodes(1).without_bootstrap();
    let new = Deployment::nodes(1).without_bootstrap();
    let file = ConfigFile::new(&old.urls());
    let proxy = file.proxy().flags(&BOOTSTRAP_NOW).start().await;
    granted(&mut proxy.client().await, long_lease("held")).await;

    file.write(&new.urls(), &addresses(&old));
    proxy.wait_for_log("stop its old server").await;

    old.nodes[0].kill();
    proxy.process.signal(nix::sys::signal::Signal::SIGHUP);
    wait_for_servers(&proxy, &new, 0).await;

    let node = wait_for_quarantine(&proxy, 0).await;
    assert!(!node.detail.contains("bootstrap"), "{node:?}");
    assert_not_granted(&proxy, "held").await;
}

#[tokio::test]
async fn a_replaced_server_that_still_runs_stays_out() {
    let mut cluster = Deployment::nodes(3).patient().bootstrap().await;
    let names = addresses(&cluster);
    let file = ConfigFile::new(&cluster.urls());
    let proxy = file.proxy().start().await;
    wait_for_servers(&proxy, &cluster, 3).await;

    let old = std::mem::replace(&mut cluster.nodes[2], Redis::start(&[]));
    let old_id = incarnation(&old);
    file.write(&cluster.urls(), &names);
    wait_for_servers(&proxy, &cluster, 3).await;
    let new_id = incarnation(&cluster.nodes[2]);

    until("the proxy to close its old connections", || async {
        (old.info("connected_clients") == "1").then_some(())
    })
    .await;
    assert_eq!(incarnation(&old), old_id);
    assert_eq!(incarnation(&cluster.nodes[2]), new_id);
}

#[tokio::test]
async fn a_cluster_grows_and_shrinks_under_load_without_a_restart() {
    let flags = max_ttl_flags("3s");
    let mut cluster = Deployment::nodes(1).patient().flags(&flags).bootstrap().await;
    let mut spares = Deployment::nodes(2).without_bootstrap();
    let file = ConfigFile::new(&cluster.urls());
    let proxies =
        [file.proxy().flags(&flags).start().await, file.proxy().flags(&flags).start().await];

    let mut client = proxies[1].client().await;
    let load = tokio::spawn(async move {
        for number in 0.. {
            let request =
                proto::AcquireRequest { ttl: seconds(3), ..request_for(&format!("{number}")) };
            let request = proto::AcquireRequest { wait: seconds(30), ..request };
            assert_matches!(acquire(&mut client, request).await, Outcome::Granted(_));
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });

    cluster.nodes.append(&mut spares.nodes);
    file.write(&cluster.urls(), &[]);
    for proxy in &proxies {
        until("two spares", || async {
            (proxy.metric_sum("redlock_node_standby", "").await == 2.0).then_some(())
        })
        .await;
    }

    let listed = run(&proxies[0], &["nodes"]).stdout;
    assert!(listed.contains(" standby "), "{listed}");
    assert!(!listed.contains("unfit"), "{listed}");
    assert!(!proxies[0].http_get("/readyz?verbose").await.1.contains("unfit"));

    let set = ["nodes", "set", &addresses(&cluster).join(","), "--no-wait"];
    assert_eq!(run(&proxies[0], &set).code, 0);
    wait_for_servers(&proxies[1], &cluster, 3).await;

    let url = proxies[0].url();
    let set = ["nodes", "--server", &url, "set", &addresses(&cluster)[..2].join(",")];
    let mut command = redlockd();
    command.args(set);
    let output = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
    assert!(output.status.success(), "{output:?}");

    let remedy = format!(
        "To add the standby nodes, run `redlockd nodes set {}`",
        addresses(&cluster).join(",")
    );
    until("the remedy for the standby node", || async {
        let listed = run(&proxies[0], &["nodes"]);
        (listed.stdout + &listed.stderr).contains(&remedy).then_some(())
    })
    .await;

    let _removed = cluster.nodes.pop();
    file.write(&cluster.urls(), &[]);
    wait_for_servers(&proxies[1], &cluster, 2).await;

    assert_eq!(proxies[1].metric_sum("redlock_node_errors_total", "server_error").await, 0.0);
    assert!(!load.is_finished(), "an acquire has failed");
    load.abort();
}
