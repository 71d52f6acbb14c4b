//! Measures what each kind of Redis maintenance does to locking and to a running job, with the
//! default limits. `make prove-maintenance` prints the table of `docs/performance.md`.

use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use redlockd::dev::redis_cluster::RedisCluster;
use redlockd::proto::acquire_response::Outcome;

use crate::fixture::*;
use crate::sentinel::{self, Sentinel, start_redis};
use crate::support::fault_gate::{FaultGate, in_front_of_all};
use crate::support::*;

/// The TTL of the job, which is the default of `redlockd run`.
const JOB_TTL: Duration = Duration::from_secs(10);

const MAX_PAUSE: Duration = Duration::from_secs(400);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Setup {
    /// This many servers with fixed addresses.
    Servers(usize),
    Sentinel,
    Cluster,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Event {
    /// A shutdown and restart with an append-only file.
    CleanRestart,
    /// A kill and restart without persistence.
    Crash,
    PlannedFailover,
    /// A kill of the primary, after which its replica is promoted.
    UnplannedFailover,
}

/// The servers of one measurement.
#[derive(Default)]
struct Servers {
    primaries: Vec<Redis>,
    replicas: Vec<Redis>,
    gates: Arc<Vec<FaultGate>>,
    sentinels: Vec<Sentinel>,
    cluster: Option<RedisCluster>,
}

impl Servers {
    /// Starts the servers, and returns them with their URLs.
    async fn start(setup: Setup, event: Event) -> (Self, String) {
        let has_replicas = matches!(event, Event::PlannedFailover | Event::UnplannedFailover);
        let persistence = if event == Event::CleanRestart { "yes" } else { "no" };
        let options = ["--appendonly", persistence, "--repl-diskless-sync-delay", "0"];
        let mut servers = Self::default();

        if setup == Setup::Cluster {
            let options = |_| {
                Vec::from_iter(
                    options
                        .iter()
                        .chain(&["--cluster-node-timeout", "15000"])
                        .map(ToString::to_string),
                )
            };
            let cluster =
                RedisCluster::start(Some(&server_program()), 3, has_replicas.into(), options);
            let url = servers.cluster.insert(cluster.unwrap()).url();
            return (servers, url);
        }

        let count = if let Setup::Servers(count) = setup { count } else { 1 };
        servers.primaries = (0..count).map(|_| start_redis(&options)).collect();
        for primary in servers.primaries.iter().filter(|_| has_replicas) {
            let replica = start_redis(&["--replicaof", "127.0.0.1", &primary.port.to_string()]);
            until("the replica", || async {
                (replica.info("master_link_status") == "up").then_some(())
            })
            .await;
            servers.replicas.push(replica);
        }

        let url = if setup == Setup::Sentinel {
            let settings =
                "sentinel down-after-milliseconds main 2000\nsentinel failover-timeout main 5000";
            servers.sentinels = sentinel::three_sentinels(&servers.primaries[0], settings).await;
            sentinel::wait_for_discovery(&servers.sentinels, servers.replicas.len()).await;
            sentinel::url(sentinel::ports(&servers.sentinels))
        } else {
            servers.gates = in_front_of_all(servers.primaries.iter().map(|it| it.port)).await;
            Vec::from_iter(servers.gates.iter().map(FaultGate::url)).join(",")
        };
        (servers, url)
    }

    /// Applies `event` to the first `count` nodes. Returns once all of them accept writes.
    async fn apply(&mut self, event: Event, count: usize) {
        if let Some(cluster) = &mut self.cluster {
            return apply_to_cluster(cluster, event, count).await;
        }

        for (node, primary) in self.primaries[..count].iter_mut().enumerate() {
            match (event, self.sentinels.first()) {
                (Event::CleanRestart, _) => primary.shut_down().await,
                (Event::Crash | Event::UnplannedFailover, _) => primary.kill(),
                (Event::PlannedFailover, None) => assert_eq!(primary.cli(&["FAILOVER"]), "OK"),
                (Event::PlannedFailover, Some(sentinel)) => sentinel.fail_over().await,
            }
            if event == Event::UnplannedFailover && self.sentinels.is_empty() {
                self.replicas[node].cli(&["REPLICAOF", "NO", "ONE"]);
            }
        }

        for (node, primary) in self.primaries[..count].iter_mut().enumerate() {
            let Some(replica) = self.replicas.get(node) else {
                primary.restart();
                continue;
            };

            // Sentinel closes the clients' connections during a promotion.
            let role = || replica.try_cli(&["ROLE"]).filter(|role| role.starts_with("master"));
            until("the promotion", || async { role() }).await;
            if let Some(gate) = self.gates.get(node) {
                gate.redirect_to(replica.port);
            }
        }
    }
}

async fn apply_to_cluster(cluster: &mut RedisCluster, event: Event, count: usize) {
    let mut members = Vec::from_iter(0..count);
    if matches!(event, Event::PlannedFailover | Event::UnplannedFailover) {
        members.iter_mut().for_each(|member| *member = cluster.replica_of(*member).unwrap());
    }

    for primary in (0..count).filter(|_| event != Event::PlannedFailover) {
        if event == Event::CleanRestart {
            // The server closes the connection instead of replying.
            let _ = cluster.command(primary, &["SHUTDOWN"]);
        }
        cluster.kill(primary);
    }

    for member in members.iter().copied() {
        match event {
            Event::CleanRestart | Event::Crash => cluster.restart(member).unwrap(),
            Event::PlannedFailover => cluster.promote(member, &[]).unwrap(),
            Event::UnplannedFailover => cluster.promote(member, &["TAKEOVER"]).unwrap(),
        }
    }

    for (member, slot) in members.into_iter().zip(SLOTS) {
        let write = ["SET", &key_in(slot, "written"), "1"];
        until("a write", || async { cluster.command(member, &write).ok() }).await;
    }
}

/// The effect of one event.
#[derive(Debug)]
struct Effect {
    /// The time from Redis accepting writes until the first grant on the new servers.
    pause: Duration,
    has_job_continued: bool,
}

/// Measures `event` on `count` nodes at once. `on_idle` runs once the measurement only waits.
async fn measure(
    (setup, count): (Setup, usize),
    event: Event,
    flags: &[&str],
    on_idle: impl FnOnce(),
) -> Effect {
    let (mut servers, url) = Servers::start(setup, event).await;
    let proxy = bootstrap_and_serve(&url, flags).await;

    let mut command = redlockd();
    command.args(["run", "--server", &proxy.url(), "job", "--", "sleep", "1000"]);
    let mut job = Process::spawn(command.stderr(Stdio::null()));
    until("the job", || async { run(&proxy, &["list"]).stdout.contains("job").then_some(()) })
        .await;
    // The replicas and the in-use entries catch up meanwhile.
    tokio::time::sleep(Duration::from_secs(2)).await;

    let old_server = proxy.node(0).await.run_id;
    servers.apply(event, count).await;
    let started = Instant::now();
    let mut on_idle = Some(on_idle);
    let mut client = proxy.client().await;

    // Sentinel leaves the old primary writable for a while.
    if setup == Setup::Sentinel {
        wait_for_node(&proxy, 0, "the new server", |node| node.run_id != old_server).await;
    }

    for attempt in 0.. {
        let reply = client.acquire(request_for(&format!("{attempt}"))).await;
        if reply.is_ok_and(|it| matches!(it.into_inner().outcome, Some(Outcome::Granted(_)))) {
            break;
        }

        assert!(started.elapsed() < MAX_PAUSE, "{}", proxy.log());
        on_idle.take_if(|_| started.elapsed().as_secs() >= 3).into_iter().for_each(|run| run());
        tokio::time::sleep(Duration::from_millis(if on_idle.is_some() { 50 } else { 500 })).await;
    }
    let pause = started.elapsed();

    on_idle.into_iter().for_each(|run| run());
    tokio::time::sleep_until((started + JOB_TTL + Duration::from_secs(2)).into()).await;
    Effect { pause, has_job_continued: job.exit_status().is_none() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_survives_a_planned_sentinel_failover_under_resume() {
    let effect = measure((Setup::Sentinel, 1), Event::PlannedFailover, &RESUME, || ()).await;

    assert!(effect.pause < TEST_TIMEOUT, "{effect:?}");
    assert!(effect.has_job_continued, "{effect:?}");
}

#[test]
#[ignore = "make prove-maintenance runs it"]
fn print_the_table() {
    let rows = [
        ("One server", (Setup::Servers(1), 1)),
        ("Sentinel", (Setup::Sentinel, 1)),
        ("Cluster, all shards", (Setup::Cluster, 3)),
        ("Three servers, all", (Setup::Servers(3), 3)),
        ("Cluster, one shard", (Setup::Cluster, 1)),
        ("Three servers, one", (Setup::Servers(3), 1)),
    ];
    let events =
        [Event::CleanRestart, Event::Crash, Event::PlannedFailover, Event::UnplannedFailover];

    // One measurement at a time starts servers, while the others wait for their quarantines.
    let turn = &Mutex::new(());
    let cell = move |setup, event, policy| {
        let turn = turn.lock();
        let flags = ["--nodes-on-data-loss", policy];
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let effect = runtime.block_on(measure(setup, event, &flags, || drop(turn)));
        let job = if effect.has_job_continued { "continues" } else { "**ends**" };
        format!("{:.1} s, {job}", effect.pause.as_secs_f64())
    };

    std::thread::scope(|scope| {
        let lines = ["wait", "resume"].map(|policy| {
            rows.map(|(label, setup)| {
                (label, policy, events.map(|event| scope.spawn(move || cell(setup, event, policy))))
            })
        });

        println!(
            "| Setup | Policy | Clean restart | Data loss | Planned failover | Unplanned failover |"
        );
        println!("| --- | --- | --- | --- | --- | --- |");
        for (label, policy, cells) in lines.into_iter().flatten() {
            println!(
                "| {label} | `{policy}` | {} |",
                cells.map(|cell| cell.join().unwrap()).join(" | ")
            );
        }
    });
}
