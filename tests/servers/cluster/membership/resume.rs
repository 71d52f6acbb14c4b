//! Tests the `resume` data loss policy, and how the nodes store a policy.

use super::*;

async fn restart_all(cluster: &mut Cluster, proxy: &Proxy, restart: fn(&mut Redis)) {
    cluster.nodes.iter_mut().for_each(Redis::kill);
    proxy.wait_for_voting(0).await;
    cluster.nodes.iter_mut().for_each(restart);
}

#[tokio::test]
async fn surviving_leases_and_holds_continue_and_tokens_increase() {
    for nodes in [1, 3, 5] {
        let mut cluster = Deployment::nodes(nodes).patient().without_bootstrap();
        let proxy = cluster.proxy().flags(&RESUME).start().await;
        let id = cluster.wait_for_id().await;

        let mut client = proxy.client().await;
        let held = hold_on_first(nodes, &cluster, &proxy, "held").await;
        let hold = granted(&mut client, long_hold("daily")).await;
        let resumptions = async || proxy.metric_sum("redlock_node_resumptions_total", "").await;
        let at_first_start = resumptions().await;

        for node in &cluster.nodes {
            node.cli(&["SAVE"]);
        }
        restart_all(&mut cluster, &proxy, Redis::restart).await;
        proxy.wait_for_voting(nodes as u32).await;
        for (lease, name) in [(&held, "held"), (&hold, "daily")] {
            assert!(is_held(&mut client, &lease.lock_id).await, "{name} on {nodes} nodes");
            contended(&mut client, request_for(name)).await;
        }
        assert!(resumptions().await > at_first_start);
        assert_contains(&proxy.log(), &["resumed without a quarantine"]);

        restart_all(&mut cluster, &proxy, Redis::restart_empty).await;
        proxy.wait_for_voting(nodes as u32).await;
        assert!(token(&granted(&mut client, long_lease("held")).await) > token(&held));
        assert!(!is_held(&mut client, &held.lock_id).await);
        assert_eq!(cluster.wait_for_id().await, id);
    }
}

#[tokio::test]
async fn the_command_overrides_the_policy_that_a_proxy_asks_for() {
    let mut cluster = Deployment::nodes(1).patient().bootstrap().await;
    let proxy = cluster.proxy().flags(&RESUME).start().await;

    assert_eq!(run(&proxy, &["nodes", "on-data-loss", "wait"]).code, 0);
    let advice = ["on_data_loss in effect: wait", "redlockd nodes on-data-loss resume"];
    assert_contains(&run(&proxy, &["nodes"]).stdout, &advice);

    for _ in 0..2 {
        restart_all(&mut cluster, &proxy, Redis::restart_empty).await;
        wait_for_quarantine(&proxy, 0).await;
        let error = acquire_error(&mut proxy.client().await, request_for("a")).await;
        assert_unavailable(&error, &["the on_data_loss in effect is `wait`"]);

        assert_eq!(run(&proxy, &["nodes", "on-data-loss", "resume"]).code, 0);
        proxy.ready().await;
        assert_contains(&proxy.http_get("/").await.1, &["on_data_loss in effect: resume"]);
        assert_eq!(run(&proxy, &["nodes", "on-data-loss", "wait"]).code, 0);
    }
}

#[tokio::test]
async fn a_first_start_with_groups_stores_the_routing_table() {
    let main = Redis::start(&[]);
    let other = Redis::start(&[]);
    let file = main.directory().join("redlockd.toml");
    let text = format!(
        "nodes.urls = [{:?}]\n[groups.eu]\nprefixes = ['eu/']\nnodes.urls = [{:?}]\n",
        main.url(),
        other.url()
    );
    std::fs::write(&file, text).unwrap();

    let proxy = Proxy::builder().config_file(&file).patient().flags(&RESUME).start().await;
    let request = proto::AcquireRequest { wait: seconds(30), ..long_lease("eu/job") };
    granted(&mut proxy.client().await, request).await;
    assert!(other.pttl("eu/job").is_some());
}

#[test]
fn check_states_the_consequence_of_each_policy() {
    let node = Redis::start(&[]);
    for (policy, consequence) in
        [("wait", "locking stops for 5m after a restart"), ("resume", "granted twice")]
    {
        let args = ["check", "--nodes-urls", &node.url(), "--nodes-on-data-loss", policy];
        let report = CommandOutput::from(redlockd().args(args).output().unwrap()).stdout;
        assert_contains(&report, &[consequence]);
        assert_eq!(report.contains("bootstrap"), policy == "wait", "{report}");
    }
}

#[tokio::test]
async fn a_policy_change_that_missed_a_minority_survives_a_restart() {
    for nodes in [3, 5] {
        let mut cluster = Deployment::nodes(nodes).patient().without_bootstrap();
        let proxy = cluster.proxy().flags(&RESUME).start().await;
        cluster.wait_for_id().await;

        let save_and_kill = |node: &mut Redis| {
            node.cli(&["SAVE"]);
            node.kill();
        };
        cluster.nodes[..nodes / 2].iter_mut().for_each(save_and_kill);
        assert_eq!(run(&proxy, &["nodes", "on-data-loss", "wait"]).code, 0);
        drop(proxy);
        cluster.nodes[nodes / 2..].iter_mut().for_each(save_and_kill);

        // The new proxy first reaches only the nodes that still store `resume`.
        cluster.nodes[..nodes / 2].iter_mut().for_each(Redis::restart);
        let proxy = cluster.proxy().flags(&RESUME).spawn().await;
        cluster.nodes[nodes / 2..].iter_mut().for_each(Redis::restart);

        for node in 0..nodes {
            wait_for_quarantine(&proxy, node).await;
        }
        assert_contains(&run(&proxy, &["nodes"]).stdout, &["on_data_loss in effect: wait"]);
        assert_eq!(proxy.metric_sum("redlock_node_resumptions_total", "").await, 0.0);
    }
}

async fn wait_for_policy(proxy: &Proxy, policy: &str) {
    let line = format!("on_data_loss in effect: {policy}");
    until(&line, || async { proxy.http_get("/").await.1.contains(&line).then_some(()) }).await;
}

#[tokio::test]
async fn a_rollout_stores_resume_only_for_the_proxies_that_ask_for_it() {
    let mut cluster = Deployment::nodes(3).patient().bootstrap().await;
    let proxy = cluster.proxy().flags(&RESUME).start().await;

    // The policy is still `wait`, so the rollout has to end a quarantine.
    restart_all(&mut cluster, &proxy, Redis::restart_empty).await;
    proxy.wait_for_voting(3).await;
    wait_for_policy(&proxy, "resume").await;

    let default = cluster.proxy().spawn().await;
    assert_refuses_resume(&default).await;
    granted(&mut proxy.client().await, request_for("other")).await;

    assert_eq!(run(&default, &["nodes", "on-data-loss", "wait"]).code, 0);
    wait_for_policy(&proxy, "wait").await;
    granted(&mut default.client().await, request_for("refused")).await;
}

async fn assert_refuses_resume(proxy: &Proxy) {
    let remedy = "`redlockd nodes on-data-loss wait`";
    proxy.wait_for_log("this proxy grants no locks").await;

    let error = acquire_error(&mut proxy.client().await, request_for("refused")).await;
    assert_unavailable(&error, &[remedy]);
    assert_contains(&run(proxy, &["nodes"]).stdout, &["No locks are granted", remedy]);

    let (status, text) = proxy.http_get("/readyz?exclude=full&exclude=counter").await;
    assert!(status == 503 && text.contains(remedy), "{status}: {text}");
}

#[tokio::test]
async fn a_proxy_from_which_resume_was_removed_keeps_leases_but_grants_nothing() {
    for (nodes, choice) in [(1, "wait"), (3, "resume"), (5, "wait")] {
        let mut cluster = Deployment::nodes(nodes).patient().without_bootstrap();
        let earlier = cluster.proxy().flags(&RESUME).start().await;
        cluster.wait_for_id().await;
        let job = hold_on_first(nodes, &cluster, &earlier, "job").await;
        drop(earlier);

        let proxy = cluster.proxy().spawn().await;
        proxy.wait_for_voting(nodes as u32).await;
        assert_refuses_resume(&proxy).await;

        if nodes > 1 {
            let previous = incarnation(&cluster.nodes[0]);
            cluster.nodes[0].kill();
            cluster.nodes[0].restart_empty();
            wait_for_new_incarnation(&cluster.nodes[0], previous).await;
            proxy.wait_for_voting(nodes as u32).await;
        }
        for command in ["renew", "release"] {
            let output = run(&proxy, &[command, &job.lock_id]);
            assert_eq!(output.code, 0, "{command} on {nodes} nodes: {}", output.stderr);
        }

        assert_eq!(run(&proxy, &["nodes", "on-data-loss", choice]).code, 0);
        granted(&mut proxy.client().await, request_for("job")).await;
    }
}

#[tokio::test]
async fn the_command_ends_a_policy_conflict_after_a_loss_of_all_data() {
    let cluster = Deployment::nodes(1).patient().without_bootstrap();
    let earlier = cluster.proxy().flags(&RESUME).start().await;
    cluster.wait_for_id().await;
    drop(earlier);

    let proxy = cluster.proxy().spawn().await;
    assert_refuses_resume(&proxy).await;
    cluster.nodes[0].cli(&["FLUSHALL"]);
    proxy.wait_for_voting(0).await;

    let output = run(&proxy, &["nodes", "on-data-loss", "wait"]);
    assert_eq!(output.code, 0, "{}", output.stderr);
    wait_for_quarantine(&proxy, 0).await;
}

#[tokio::test]
async fn check_and_bootstrap_report_a_resume_that_the_configuration_lacks() {
    let cluster = Deployment::nodes(1).patient().without_bootstrap();
    let _proxy = cluster.proxy().flags(&RESUME).start().await;
    cluster.wait_for_id().await;

    for (command, code) in [("check", 1), ("bootstrap", 69)] {
        let args = [command, "--nodes-urls", &cluster.nodes[0].url()];
        let output = CommandOutput::from(redlockd().args(args).output().unwrap());
        assert_eq!(output.code, code, "{command}");
        assert_contains(&(output.stdout + &output.stderr), &["redlockd nodes on-data-loss wait"]);
    }
}

#[tokio::test]
async fn a_first_start_resumes_although_one_node_is_down() {
    let mut cluster = Deployment::nodes(3).patient().without_bootstrap();
    cluster.nodes[0].kill();

    let proxy = cluster.proxy().flags(&RESUME).spawn().await;
    proxy.ready().await;
}

#[tokio::test]
async fn a_snapshot_from_before_the_change_to_wait_does_not_resume() {
    let mut cluster = Deployment::nodes(1).patient().without_bootstrap();
    let proxy = cluster.proxy().flags(&RESUME).start().await;
    cluster.wait_for_id().await;
    cluster.nodes[0].cli(&["SAVE"]);
    assert_eq!(run(&proxy, &["nodes", "on-data-loss", "wait"]).code, 0);

    drop(proxy);
    cluster.nodes[0].kill();
    cluster.nodes[0].restart();

    let proxy = cluster.proxy().flags(&BOOTSTRAP_NOW).spawn().await;
    assert_refuses_resume(&proxy).await;
    assert_eq!(run(&proxy, &["nodes", "on-data-loss", "wait"]).code, 0);
    wait_for_quarantine(&proxy, 0).await;
}
