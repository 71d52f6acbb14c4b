//! Tests that `redlockd bootstrap` initializes a new cluster and refuses one that has lost data.

use crate::support::*;

const COUNTER: [&str; 2] = ["--fencing-counter", "quorum"];

fn bootstrap(urls: &[String], wait: &str) -> CommandOutput {
    let nodes = [
        "--nodes-urls",
        &urls.join(","),
        "--nodes-names",
        &node_names(urls.len()),
        "--nodes-timeout",
        "1s",
    ];
    redlockd()
        .args(["bootstrap", "--wait", wait])
        .args(nodes)
        .args(COUNTER)
        .output()
        .unwrap()
        .into()
}

#[tokio::test]
async fn bootstrap_enables_new_nodes_but_not_nodes_that_lost_data() {
    let mut nodes: Vec<Redis> = (0..3).map(|_| Redis::start(&[])).collect();
    let urls: Vec<String> = nodes.iter().map(Redis::url).collect();
    let proxy = Proxy::start_without_counter_server(
        &urls,
        &[COUNTER, ["--nodes-bootstrap", "wait"]].concat(),
    )
    .await;
    until("the nodes to be marked", || async {
        nodes
            .iter()
            .all(|node| node.cli(&["GET", "redlockd:member"]).contains("joining"))
            .then_some(())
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
        let ran = bootstrap(&urls, "1m");
        assert_eq!(
            (ran.code, ran.stdout.trim()),
            (0, "3 of 3 nodes can vote: the cluster is ready to grant locks"),
            "{}",
            ran.stderr
        );
    }
    proxy.ready().await;
    granted(&mut proxy.client().await, request_for("a")).await;

    nodes[..2].iter_mut().for_each(Redis::restart_empty);
    let ran = bootstrap(&urls, "2s");
    assert_eq!(ran.code, 69);
    assert_contains(&ran.stderr, &[&nodes[0].address(), "none holds redlockd data"]);
}

#[test]
fn a_failed_bootstrap_reports_the_groups_that_it_has_enabled() {
    let (home, mut eu) = (Redis::start(&[]), Redis::start(&[]));
    eu.kill();
    let file = tempfile::NamedTempFile::new().unwrap();
    let (home, eu) = (home.url(), eu.url());
    let config =
        format!("nodes.urls = ['{home}']\n[groups.eu]\nprefixes = ['eu/']\nnodes.urls = ['{eu}']");
    std::fs::write(&file, config).unwrap();
    // A busy machine needs a longer wait for the first group.
    let is_reported = ["2s", "30s"].into_iter().any(|wait| {
        let output =
            redlockd().args(["bootstrap", "--wait", wait, "--config"]).arg(file.path()).output();
        let ran = CommandOutput::from(output.unwrap());
        assert_eq!(ran.code, 69);
        assert_contains(&ran.stderr, &["group eu grants no locks"]);
        ran.stderr.contains("group default grants locks")
    });
    assert!(is_reported);
}
