//! Checks that a first run with the wrong flags, or without etcd, shows the way forward.

use redlockd::dev::redis_cluster::RedisCluster;

use super::*;

/// Runs a short load test with a `PATH` that lacks etcd, and with `nodes` in the proxy's variable.
fn load_without_etcd(nodes: &str, flags: &[&str]) -> Output {
    let programs = tempfile::tempdir().unwrap();
    let path = std::env::var_os("PATH").unwrap();
    for name in ["redis-server", "valkey-server", "sh", "rm", "cat", "sleep", "ps"] {
        let mut candidates = std::env::split_paths(&path).map(|folder| folder.join(name));
        if let Some(program) = candidates.find(|program| program.exists()) {
            std::os::unix::fs::symlink(program, programs.path().join(name)).unwrap();
        }
    }

    let mut command = Command::new(bench());
    command.env("PATH", programs.path()).env("REDLOCKD_NODES_URLS", nodes);
    command.env_remove("REDLOCKD_SERVER");
    command.args(["load", "--start-nodes", "1", "--warm-up", "0s"]).args(SHORT.split(' '));
    command.arg("--redlockd").arg(redlockd()).args(flags).args(LONG_TIMEOUT_ARGS);
    command.output().unwrap()
}

#[test]
fn a_default_run_skips_a_missing_etcd_and_names_its_servers() {
    let own = start_nodes(1);
    let output = load_without_etcd(&urls(&own.nodes), &["--yes-load", "127.0.0.1"]);

    let notes = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{notes}");
    for expected in
        ["Skipping etcd", "Skipping direct", "Measuring temporary servers", "pass --nodes"]
    {
        assert!(notes.contains(expected), "{notes}");
    }
    assert_eq!(query::<u64>(&own.nodes[0], "DBSIZE"), 0);
}

#[test]
fn a_requested_etcd_is_not_skipped() {
    for flags in [["--targets", "etcd"], ["--etcd", "mistyped"]] {
        let output = load_without_etcd("", &flags);
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("Install etcd"), "{output:?}");
    }
}

#[test]
fn a_cluster_member_in_the_node_list_leads_to_the_cluster_flag() {
    let cluster = RedisCluster::start(None, 3, 0, |_| Vec::new()).unwrap();
    bootstrap(&cluster.url(), "");

    let member = cluster.members()[0].url();
    let error = Load::start(&format!("--nodes {member} {SHORT}")).expect_failure("replace --nodes");

    let flag = error.split('`').nth(1).unwrap();
    Load::start(&format!("{flag} {SHORT} --targets stream")).expect_success();
}

#[test]
fn a_cluster_with_a_counter_server_needs_its_url() {
    let cluster = RedisCluster::start(None, 3, 0, |_| Vec::new()).unwrap();
    let counter = start_nodes(1);
    let counter_flag = format!("--fencing-url {}", urls(&counter.nodes));
    bootstrap(&cluster.url(), &counter_flag);

    let flags = format!("--cluster {} {SHORT} --targets unary,stream", cluster.url());
    Load::start(&flags).expect_failure("pass it in --fencing-url");
    Load::start(&format!("{flags} {counter_flag}")).expect_success();
}

#[test]
fn a_target_that_the_acl_denies_is_skipped_unless_it_was_requested() {
    let docs = include_str!("../../../docs/operations.md");
    let rule = |mark| docs.lines().find(|line| line.starts_with("ACL") && line.contains(mark));

    let plain = start_nodes(1);
    let node_rule = Vec::from_iter(rule("~lock:*").unwrap().split_whitespace()).join(" ");
    query::<()>(&plain.nodes[0], &node_rule);

    let cluster = RedisCluster::start(None, 3, 0, |_| Vec::new()).unwrap();
    bootstrap(&cluster.url(), "");
    let cluster_rule = Vec::from_iter(rule("+cluster|slots").unwrap().split_whitespace());
    for member in 0..3 {
        cluster.command(member, &cluster_rule).unwrap();
    }

    for (flag, url, denied, allowed) in [
        ("--nodes", plain.nodes[0].url(), "rslock", "unary tonic stream direct"),
        ("--cluster", cluster.url(), "set-nx", "unary tonic stream"),
    ] {
        let flags = format!("{flag} {} {SHORT}", url.replace("://", "://proxy:password@"));
        let outcome = Load::start(&flags).finish();
        let text = outcome.combined_output();
        assert!(text.contains(&format!("Skipping {denied}: the ACL")), "{text}");
        assert!(!text.contains(":password@"), "{text}");

        let rows = outcome.expect_success().rows;
        assert_eq!(Vec::from_iter(rows.into_iter().map(|row| row.target)).join(" "), allowed);
        Load::start(&format!("{flags} --targets {denied}")).expect_failure("no cycle completed");
    }
}
