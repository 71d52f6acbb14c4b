//! Checks what a run with `--nodes` leaves on the Redis servers.

use super::*;

fn keys(server: &Server, pattern: &str) -> Vec<String> {
    query(server, &format!("KEYS {pattern}"))
}

/// Starts an endless run, and waits until it holds a lock.
fn start_load(node: &Server) -> Load {
    let flags = format!("--targets unary --clients 1 --hold 1s {ENDLESS}");
    let load = Load::start(&format!("--nodes {} {flags}", node.url()));
    wait_until("a lock", || !keys(node, "lock:bench/*/*").is_empty());
    load
}

#[test]
fn unused_servers_can_be_bootstrapped_differently_afterwards() {
    let cluster = dev::start(3, true, None).unwrap();
    let nodes = urls(&cluster.nodes);
    let counter = cluster.fence.as_ref().unwrap();

    let flags = format!("--nodes {nodes} --fencing-url {} {SHORT}", counter.url());
    Load::start(&format!("{flags} --targets stream,direct,bare")).expect_success();
    Load::start(&format!("{flags} --targets unary --ttl 1h")).expect_failure("ttl");

    for server in cluster.nodes.iter().chain([counter]) {
        assert_eq!(keys(server, "*"), [""; 0]);
    }
    bootstrap(&nodes, "");
}

#[test]
fn an_interrupted_run_removes_only_its_own_keys_from_a_shared_server() {
    let cluster = start_nodes(1);
    let node = &cluster.nodes[0];
    let _application = TcpStream::connect(node.address()).unwrap();

    let load = start_load(node);
    query::<()>(node, &format!("SET lock:library {:032x}", 7));
    load.interrupt();
    assert_eq!(keys(node, "*"), ["lock:library"]);
}

#[test]
fn a_proxy_that_joins_during_the_run_keeps_the_cluster() {
    let cluster = start_nodes(1);
    let node = &cluster.nodes[0];
    let load = start_load(node);
    let proxy = Proxy::start(&node.url(), "");

    load.interrupt();
    cli(&format!("acquire job --server {}", proxy.address));
}

#[test]
fn the_lock_of_a_stopped_proxy_keeps_the_cluster() {
    for request in ["acquire job --ttl 5m", "acquire job --ttl 5m --shared", "hold job --for 1h"] {
        let cluster = start_nodes(1);
        let node = &cluster.nodes[0];
        let load = start_load(node);

        let proxy = Proxy::start(&node.url(), "");
        cli(&format!("{request} --server {}", proxy.address));
        drop(proxy);

        load.interrupt();
        assert_eq!(query::<u8>(node, "EXISTS lock:job redlockd:member"), 2, "{request}");
    }
}

#[test]
fn an_existing_cluster_keeps_its_settings() {
    let cluster = start_nodes(4);
    let (used, spare) = cluster.nodes.split_at(3);
    let nodes = urls(used);
    let spare = urls(spare);
    bootstrap(&nodes, "--limits-max-ttl 30s --nodes-on-data-loss resume");

    Load::start(&format!("--nodes {nodes} --targets unary,direct {SHORT}")).expect_success();
    for (flags, reason) in [
        (used[0].url(), "list exactly those"),
        (format!("{},{spare}", urls(&used[..2])), "list exactly those"),
        (format!("{nodes} --fencing-url {spare}"), "remove --fencing-url"),
        (format!("{spare} --fencing-url {}", used[0].url()), "another redlockd cluster"),
    ] {
        Load::start(&format!("--nodes {flags} {SHORT}")).expect_failure(reason);
    }

    for node in used {
        let stored = query::<Vec<String>>(node, "MGET redlockd:member redlockd:identity").concat();
        assert!(stored.contains(" max_ttl_ms=30000 ") && stored.contains(":resume"), "{stored}");
    }
    assert_eq!(keys(&cluster.nodes[3], "*"), [""; 0]);
}
