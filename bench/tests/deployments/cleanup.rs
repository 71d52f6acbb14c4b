//! Checks what a run with `--nodes` leaves on the Redis servers.

use tokio::signal::unix::{SignalKind, signal};

use super::*;

/// Lists the keys, except a proxy's test key on the counter server, which expires after a second.
fn keys(server: &Server, pattern: &str) -> Vec<String> {
    let mut keys: Vec<String> = query(server, &format!("KEYS {pattern}"));
    keys.retain(|key| !key.starts_with("redlockd:check:"));
    keys
}

/// Starts an endless run, and waits until it holds a lock.
fn start_load(node: &Server) -> Load {
    start_load_with(Command::new(bench()), node)
}

fn start_load_with(command: Command, node: &Server) -> Load {
    let flags = format!("--targets unary --clients 1 --hold 1s {ENDLESS}");
    let load = Load::start_with(command, &format!("--nodes {} {flags}", node.url()));
    wait_until("a lock", || !keys(node, "lock:bench/*/0/0").is_empty());
    load
}

#[test]
fn a_run_works_and_cleans_up_with_the_documented_acls() {
    let docs = include_str!("../../../docs/operations.md");
    let rules = docs.lines().filter(|line| line.starts_with("ACL SETUSER proxy"));
    let cluster = dev::start(1, true, None).unwrap();
    let servers = [&cluster.nodes[0], cluster.fence.as_ref().unwrap()];
    for (server, rule) in servers.iter().zip(rules) {
        query::<()>(server, &Vec::from_iter(rule.split_whitespace()).join(" "));
    }

    let [node, counter] = servers.map(|server| server.url().replace("://", "://proxy:password@"));
    Load::start(&format!("--nodes {node} --fencing-url {counter} {SHORT}")).expect_success();

    for server in servers {
        assert_eq!(keys(server, "*"), [""; 0]);
    }
}

#[test]
fn a_run_removes_its_keys_without_visiting_those_of_other_programs() {
    let cluster = dev::start(3, true, None).unwrap();
    let counter = cluster.fence.as_ref().unwrap();
    let servers = || cluster.nodes.iter().chain([counter]);
    for server in servers() {
        query::<()>(server, "MSET app 1 lock:bench/app 1");
    }
    let monitors = Vec::from_iter(servers().map(|server| {
        let mut monitor = TcpStream::connect(server.address()).unwrap();
        monitor.write_all(b"MONITOR\r\n").unwrap();
        monitor
    }));

    // These leases get metadata, and the waiters publish reports.
    let flags = format!("--nodes {} --fencing-url {}", urls(&cluster.nodes), counter.url());
    for load in ["unary --names new", "stream --names one --wait 1m", "direct"] {
        let timing = "--clients 2 --hold 1500ms --ttl 1m --window 200ms --rounds 1 --at-most 5m";
        let results = Load::start(&format!("{flags} {timing} --targets {load}")).expect_success();
        assert_eq!(results.checks.servers_swept, 3);

        for server in servers() {
            let mut remaining = keys(server, "*");
            remaining.sort();
            assert_eq!(remaining, ["app", "lock:bench/app"], "{load}");
        }
    }

    for mut monitor in monitors {
        let mut commands = String::new();
        monitor.write_all(b"QUIT\r\n").unwrap();
        monitor.read_to_string(&mut commands).unwrap();

        // A starting proxy samples a limited number of keys in a script.
        let direct = Vec::from_iter(commands.lines().filter(|line| !line.contains(" lua] ")));
        let was_sent = |command: &str| direct.iter().any(|line| line.contains(command));
        assert!(was_sent("\"PEXPIREAT\" \"redlockd:") && !was_sent("\"SCAN\""));
    }
}

#[test]
fn a_leftover_key_is_found_by_its_name() {
    let cluster = start_nodes(2);
    let [node, checked] = &cluster.nodes[..] else { unreachable!() };
    let proxy = Proxy::start(&node.url(), "--nodes-on-data-loss resume");
    let load = Load::start(&format!(
        "--server {} --nodes {} --targets unary --clients 1 --names new --hold 8s --ttl 1m \
         --duration 1s",
        proxy.address,
        checked.url()
    ));

    let locks = || keys(node, "lock:bench/*/0/*");
    wait_until("a lock", || !locks().is_empty());
    query::<()>(checked, &format!("SET {} leftover", locks()[0]));
    load.expect_failure("1 lock keys remained");
}

#[test]
fn a_hangup_cleans_up_although_nothing_can_be_printed() {
    // Without a handler here, the run would inherit an ignored SIGHUP from `nohup cargo test`.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let _handler = runtime.block_on(async { signal(SignalKind::hangup()) }).unwrap();

    let cluster = start_nodes(1);
    let node = &cluster.nodes[0];
    let output = if cfg!(target_os = "linux") { "/dev/full" } else { "/dev/null" };
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("exec \"$0\" \"$@\" > {output} 2>&1")]).arg(bench());

    let load = start_load_with(shell, node);
    send_signal(load.process.id(), Signal::SIGHUP);
    let outcome = load.finish();
    assert_eq!((outcome.output.status.code(), outcome.results.is_some()), (Some(130), true));
    assert_eq!(keys(node, "*"), [""; 0]);
}

#[test]
fn a_run_under_nohup_outlasts_a_hangup() {
    let cluster = start_nodes(1);
    let node = &cluster.nodes[0];
    let mut nohup = Command::new("nohup");
    nohup.arg(bench()).stdin(Stdio::null());

    let mut load = start_load_with(nohup, node);
    send_signal(load.process.id(), Signal::SIGHUP);
    let mut holders = std::collections::HashSet::new();
    wait_until("further cycles", || {
        assert!(!load.process.has_exited());
        for lock in keys(node, "lock:bench/*/0/0") {
            holders.extend(query::<Option<String>>(node, &format!("GET {lock}")));
        }
        holders.len() > 3
    });
    load.interrupt();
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
