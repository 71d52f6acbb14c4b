//! Tests that `redlockd bootstrap` initializes a new cluster and refuses one that has lost data.

use std::time::Duration;

use crate::support::fault_gate::{FaultGate, GateFaults};
use crate::support::*;

fn bootstrap(cluster: &Cluster, wait: &str) -> CommandOutput {
    let mut command = redlockd();
    command.args(["bootstrap", "--wait", wait, "--nodes-urls", &cluster.urls().join(",")]);
    command.args(PATIENT).output().unwrap().into()
}

#[tokio::test]
async fn bootstrap_enables_new_nodes_but_not_nodes_that_lost_data() {
    let mut cluster = Deployment::nodes(3).patient().without_bootstrap();
    let proxy = cluster.proxy().spawn().await;
    let is_joining = |node: &Redis| node.cli(&["GET", "redlockd:member"]).contains("joining");
    until("the nodes to be marked", || async {
        cluster.nodes.iter().all(is_joining).then_some(())
    })
    .await;

    let mut client = proxy.client().await;
    let refusal = client.acquire(request_for("a")).await.unwrap_err();
    assert!(!refusal.message().contains("NOCOUNTERS"), "{refusal:?}");
    until("an acquire to suggest the bootstrap", || async {
        let refusal = client.clone().acquire(request_for("a")).await.unwrap_err();
        refusal.message().contains("run `redlockd bootstrap`").then_some(())
    })
    .await;

    for _safe_to_repeat in 0..2 {
        let output = bootstrap(&cluster, "1m");
        assert_eq!(output.code, 0, "{}", output.stderr);
        assert_eq!(
            output.stdout.trim(),
            "3 of 3 nodes can vote: the cluster is ready to grant locks"
        );
    }

    proxy.ready().await;
    granted(&mut proxy.client().await, request_for("a")).await;

    cluster.nodes[..2].iter_mut().for_each(Redis::restart_empty);
    let output = bootstrap(&cluster, "2s");
    assert_eq!(output.code, 69);
    assert_contains(&output.stderr, &[&cluster.nodes[0].address(), "none holds redlockd data"]);
}

fn is_untouched(cluster: &Cluster) -> bool {
    let stored = |node: &Redis| node.cli(&["EXISTS", "redlockd:member", "redlockd:identity"]);
    cluster.nodes.iter().all(|node| stored(node) == "0")
}

#[tokio::test]
async fn a_used_counter_server_is_refused_only_if_the_bootstrap_cannot_succeed() {
    let other = Deployment::nodes(1).patient().counter_server().start().await;
    granted(&mut other.proxy.client().await, request_for("a")).await;
    let counter = other.cluster.counter();

    // The documented ACL of a counter server must allow the check.
    let docs = include_str!("../../../docs/operations.md").lines();
    let rule = docs.filter(|line| line.starts_with("ACL SETUSER proxy ")).nth(1).unwrap();
    assert_eq!(counter.cli(&Vec::from_iter(rule.split_whitespace())), "OK");
    let counter_url = format!("redis://proxy:password@{}", counter.address());

    let bootstrap = |cluster: &Cluster, flags: &[&str]| {
        let mut command = redlockd();
        command.args(["bootstrap", "--nodes-urls", &cluster.urls().join(",")]).args(PATIENT);
        command.args(["--fencing-url", &counter_url, "--wait", "2m"]).args(flags);
        CommandOutput::from(command.output().unwrap())
    };

    let cluster = Deployment::nodes(3).without_bootstrap();
    let refused = bootstrap(&cluster, &[]);
    assert_eq!(refused.code, 69);
    assert_contains(&refused.stderr, &[&counter.address(), "remove --fencing-url"]);
    assert!(!refused.stderr.contains("retrying"), "{}", refused.stderr);
    assert!(is_untouched(&cluster));

    // The same servers are those of a cluster whose nodes have all lost their data.
    drop(other.proxy);
    let short_quarantine = ["--limits-max-ttl", "1s", "--limits-default-ttl", "1s"];
    for flags in [&short_quarantine[..], &["--nodes-on-data-loss", "resume"]] {
        let output = bootstrap(&Deployment::nodes(3).without_bootstrap(), flags);
        assert_eq!(output.code, 0, "{flags:?}: {}", output.stderr);
    }
}

#[tokio::test]
async fn a_used_counter_server_does_not_stop_the_bootstrap_of_another_group() {
    let other = Deployment::nodes(1).patient().counter_server().start().await;
    granted(&mut other.proxy.client().await, request_for("a")).await;
    let [home, eu] = [(); 2].map(|()| Deployment::nodes(3).without_bootstrap());

    let file = tempfile::NamedTempFile::new().unwrap();
    let config = format!(
        "nodes.urls = {:?}\n[groups.eu]\nprefixes = ['eu/']\nnodes.urls = {:?}\nfencing.url = {:?}",
        home.urls(),
        eu.urls(),
        other.cluster.counter().url()
    );
    std::fs::write(&file, config).unwrap();

    let mut command = redlockd();
    command.args(["bootstrap", "--wait", "2m", "--config"]).arg(file.path()).args(PATIENT);
    let output = CommandOutput::from(command.output().unwrap());
    assert_eq!(output.code, 69);
    assert_contains(&output.stderr, &["group default grants locks", "remove --fencing-url"]);
    assert!(is_untouched(&eu));
}

#[test]
fn a_failed_bootstrap_reports_the_groups_that_it_has_enabled() {
    let home = Redis::start(&[]);
    let mut eu = Redis::start(&[]);
    eu.kill();

    let file = tempfile::NamedTempFile::new().unwrap();
    let config = format!(
        "nodes.urls = ['{}']\n[groups.eu]\nprefixes = ['eu/']\nnodes.urls = ['{}']",
        home.url(),
        eu.url()
    );
    std::fs::write(&file, config).unwrap();

    // A busy machine needs a longer wait for the first group.
    let is_reported = ["2s", "30s"].into_iter().any(|wait| {
        let output =
            redlockd().args(["bootstrap", "--wait", wait, "--config"]).arg(file.path()).output();
        let output = CommandOutput::from(output.unwrap());
        assert_eq!(output.code, 69);
        assert_contains(&output.stderr, &["group eu grants no locks"]);
        output.stderr.contains("group default grants locks")
    });
    assert!(is_reported);
}

#[tokio::test]
async fn each_group_is_left_unchanged_until_its_last_server_responds() {
    for late_group in [0, 1] {
        let mut groups = [(); 2].map(|()| Deployment::nodes(3).without_bootstrap());
        groups[late_group].nodes[2].kill();

        let [file, log] = [(); 2].map(|()| tempfile::NamedTempFile::new().unwrap());
        let config = format!(
            "nodes.urls = {:?}\n[groups.eu]\nprefixes = ['eu/']\nnodes.urls = {:?}",
            groups[0].urls(),
            groups[1].urls()
        );
        std::fs::write(&file, config).unwrap();

        let mut command = redlockd();
        command.args(["bootstrap", "--wait", "1h", "--config"]).arg(file.path()).args(PATIENT);
        command.stdout(std::process::Stdio::null()).stderr(log.reopen().unwrap());
        let mut bootstrap = Process::spawn(&mut command);
        groups[1 - late_group].wait_for_id().await;

        let late = &mut groups[late_group].nodes;
        assert_contains(&std::fs::read_to_string(&log).unwrap(), &[&late[2].address()]);
        assert_eq!(late[0].cli(&["EXISTS", "redlockd:member", "redlockd:identity"]), "0");

        late[2].restart();
        assert!(bootstrap.wait_for_exit().await.success());

        let proxy = Proxy::builder().config_file(file.path()).patient().start().await;
        granted(&mut proxy.client().await, request_for("eu/a")).await;
        assert!(groups[1].nodes.iter().any(|node| !node.keys().is_empty()), "eu/ has its route");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn bootstrap_succeeds_at_a_round_trip_of_900_ms() {
    let node = Redis::start(&[]);
    // The gate delays each piece of a long request, so cache the scripts first.
    redlockd().args(["check", "--nodes-urls", &node.url()]).output().unwrap();
    let gate = FaultGate::in_front_of(node.port).await;
    gate.set(GateFaults { delay: Duration::from_millis(450), ..Default::default() });

    let mut command = redlockd();
    command.args(["bootstrap", "--wait", "2m", "--nodes-urls", &gate.url()]);
    command.args(["--nodes-timeout", "3s"]);
    let output = CommandOutput::from(command.output().unwrap());
    assert_eq!(output.code, 0, "{}", output.stderr);
}
