//! Tests that the commands lead with whether locks are granted, and state a shared reason once.

use crate::support::*;

const RENEWED: &str = "Held leases can still be renewed.";

/// Runs a command that connects to the Redis servers itself.
fn run_on_servers(command: &str, urls: &[String], counter: Option<&Redis>) -> CommandOutput {
    let mut process = redlockd();
    process.args([command, "--nodes-urls", &urls.join(",")]).args(PATIENT);
    if let Some(counter) = counter {
        process.args(["--fencing-url", &counter.url()]);
    }
    if command == "serve" {
        process.args(["--listen", "127.0.0.1:0", "--metrics-listen", "127.0.0.1:0"]);
    }
    process.output().unwrap().into()
}

/// Waits until `nodes` and the status page report an outage with `cause` and `leases`.
async fn wait_for_outage(proxy: &Proxy, cause: &str, leases: &str) {
    let text = until(cause, || async {
        let text = Vec::from_iter(run(proxy, &["nodes"]).stdout.split_whitespace()).join(" ");
        (text.contains(cause) && text.contains(leases)).then_some(text)
    })
    .await;
    assert!(text.starts_with("No locks are granted: "), "{text}");
    assert!(!text.contains("3 of 3 nodes can vote"), "{text}");

    until("the status page to agree", || async {
        let page = proxy.http_get("/").await.1;
        (page.contains(cause) && page.contains(leases)).then_some(())
    })
    .await;
}

fn limit_memory(server: &Redis, bytes: &str) {
    assert_eq!(server.cli(&["CONFIG", "SET", "maxmemory", bytes]), "OK");
}

#[tokio::test]
async fn a_failed_counter_server_leads_every_summary() {
    let Deployment { mut cluster, proxy } =
        Deployment::nodes(3).patient().flags(&LASTING_COUNTER_USE).counter_server().start().await;
    let urls = cluster.urls();
    let assert_verdict = |counter: &Redis, verdict: &str| {
        let report = run_on_servers("check", &urls, Some(counter)).stdout;
        assert!(report.lines().next().unwrap().contains(verdict), "{report}");
    };
    assert_verdict(cluster.counter(), "Locks can be granted.");

    cluster.wait_for_counter_in_use().await;
    let other_counter = Redis::start(&[]);
    let misled = Proxy::builder().urls(&urls).patient();
    let misled = misled.flags(&["--fencing-url", &other_counter.url()]).spawn().await;
    wait_for_outage(&misled, "--fencing-url", RENEWED).await;
    assert_verdict(&other_counter, "is not the one that other proxies use");
    drop(misled);

    limit_memory(cluster.counter(), "1");
    wait_for_outage(&proxy, "OOM", RENEWED).await;
    assert_verdict(cluster.counter(), &format!("the counter server rejects writes. {RENEWED}"));

    cluster.counter_mut().kill();
    wait_for_outage(&proxy, "is unreachable", RENEWED).await;
    assert_verdict(cluster.counter(), &format!("the counter server is unreachable. {RENEWED}"));
    assert_eq!(run(&proxy, &["nodes", "--require-quorum"]).code, 0);
}

#[tokio::test]
async fn full_nodes_renew_leases_and_stopped_nodes_do_not() {
    let Deployment { mut cluster, proxy } = Deployment::nodes(3).patient().start().await;

    cluster.nodes.iter().for_each(|node| limit_memory(node, "1"));
    wait_for_outage(&proxy, "Redis is out of memory", RENEWED).await;

    cluster.nodes[..2].iter_mut().for_each(Redis::kill);
    wait_for_outage(&proxy, " down: ", "This proxy cannot renew leases").await;
}

/// Waits until `nodes`, `top` and the status page all contain `headline` and begin `step`.
async fn wait_for_advice(proxy: &Proxy, headline: &str, step: &str) {
    for command in ["nodes", "top"] {
        until(&format!("`{command}` to advise: {step}"), || async {
            let text = Vec::from_iter(run(proxy, &[command]).stdout.split_whitespace()).join(" ");
            (text.contains(headline) && text.contains(&format!("Next step: {step}"))).then_some(())
        })
        .await;
    }

    until(&format!("the status page to advise: {step}"), || async {
        let page = proxy.http_get("/index.json").await.1;
        (page.contains(headline) && page.contains(&format!(r#""first_step":"{step}"#)))
            .then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_forgotten_bootstrap_is_told_from_a_data_loss() {
    let mut cluster = Deployment::nodes(3).patient().without_bootstrap();
    let proxy = cluster.proxy().spawn().await;
    let bootstrap = "If the cluster is new, run `redlockd bootstrap`";
    wait_for_advice(&proxy, "has not been bootstrapped", bootstrap).await;
    assert_contains(&proxy.http_get("/readyz").await.1, &["`redlockd bootstrap`"]);

    cluster.proxy().bootstrap().await;
    proxy.wait_for_all_nodes().await;
    cluster.nodes.iter_mut().for_each(Redis::kill);
    cluster.nodes.iter_mut().for_each(Redis::restart_empty);
    let wait = "Wait, or run `redlockd nodes end-quarantine`";
    wait_for_advice(&proxy, "all 3 nodes may have lost locks", wait).await;
}

#[tokio::test]
async fn a_hung_server_is_told_from_a_stopped_one() {
    let Deployment { mut cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let headline = "0 nodes can vote, 1 is needed";

    cluster.nodes[0].pause();
    wait_for_advice(&proxy, headline, "Check the network to ").await;

    cluster.nodes[0].kill();
    wait_for_advice(&proxy, headline, "Start the Redis server at ").await;
}

#[tokio::test]
async fn a_missing_credential_file_is_not_blamed_on_the_proxy() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let directory = tempfile::tempdir().unwrap();
    let missing = directory.path().join("missing");
    let missing = missing.to_str().unwrap();
    let secure = format!("https://{}", deployment.proxy.grpc);

    let assert_blames_file = |command: &[&str], server: &str, flags: &[&str]| {
        let mut process = redlockd();
        process.args([command[0], "--server", server]).args(flags).args(&command[1..]);
        let CommandOutput { code, stderr, .. } = process.output().unwrap().into();

        assert_eq!(code, 69, "{command:?}: {stderr}");
        assert_contains(&stderr, &[missing, flags[0]]);
        assert!(!stderr.contains("proxy"), "{command:?}: {stderr}");
    };

    let plain = deployment.proxy.url();
    for command in [&["whoami"][..], &["get", "a"], &["history"]] {
        assert_blames_file(command, &plain, &["--token-file", missing]);
        assert_blames_file(command, &secure, &["--ca-file", missing]);
        assert_blames_file(command, &secure, &["--key-file", missing, "--cert-file", missing]);
    }
    assert_blames_file(&["run", "a", "--", "true"], &plain, &["--token-file", missing]);
}

/// Asserts that each command refuses the servers, and states `remedy` once and before any other.
fn assert_one_remedy(urls: &[String], counter: Option<&Redis>, remedy: &str) {
    for command in ["serve", "bootstrap", "check"] {
        let output = run_on_servers(command, urls, counter);
        let text = output.stdout + &output.stderr;
        assert_ne!(output.code, 0, "{text}");
        assert_eq!(text.matches(remedy).count(), 1, "{text}");

        let (before, _) = text.split_once(remedy).unwrap();
        assert!(!before.contains("reassign") && !text.contains("delete"), "{text}");
        assert!(!before.contains("unfit:") && !text.contains("Correct the"), "{text}");
        assert_eq!(before.contains("unsafe foreign"), command == "check", "{text}");
    }
}

#[tokio::test]
async fn a_wrong_configuration_gets_one_remedy() {
    let with_counter = Deployment::nodes(3).patient().counter_server().start().await;
    let (urls, counter) = (with_counter.cluster.urls(), with_counter.cluster.counter());
    assert_one_remedy(&urls, None, "add the --fencing-url");

    let respelled = Vec::from_iter(urls.iter().map(|url| url.replace("127.0.0.1", "localhost")));
    assert_one_remedy(&respelled, Some(counter), "--nodes-names");

    let without_counter = Deployment::nodes(3).patient().start().await;
    assert_one_remedy(&without_counter.cluster.urls(), Some(counter), "remove --fencing-url");
}
