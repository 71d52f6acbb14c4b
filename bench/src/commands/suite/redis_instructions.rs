//! Counts the instructions that a Redis node executes per cycle with the quorum counter.
//!
//! The node runs under valgrind's callgrind twice, with different numbers of cycles. The difference
//! excludes the server's startup and the first use of each counter bucket.

use std::process::{Command, Stdio};
use std::time::Duration;

use redlockd::dev::child_process::ChildGuard;
use redlockd_cluster::node::address::ServerAddress;
use redlockd_cluster::node::connect::redis::RedisNode;
use redlockd_cluster::node::reserved_keys::COUNTERS_KEY;
use redlockd_cluster::node::{
    BatchRoundTripLimit, Connection, Key, Node, Operation, ReleaseNotification,
};
use redlockd_engine::lease::{LockValue, Ttl};
use redlockd_engine::voting::reply::Reply;
use tokio::time::Instant;

use super::SuiteRunner;
use super::goals::GoalId;
use crate::Error;

/// The number of cycles that share one batch of acquires and one batch of releases.
const CYCLES_PER_GROUP: u16 = 32;

/// The number of groups in the shorter and in the longer run.
const GROUPS: [u32; 2] = [10, 210];

/// The maximum time for the server to start or exit under valgrind.
const SERVER_TIMEOUT: Duration = Duration::from_secs(60);

/// Records the instructions per cycle, or logs a notice if valgrind is not installed.
pub async fn measure(suite: &mut SuiteRunner<'_>) -> Result<(), Error> {
    if Command::new("valgrind").arg("--version").output().is_err() {
        suite.bench.log("valgrind is not installed, so Redis instructions are not counted");
        return Ok(());
    }

    let shorter = count(suite, GROUPS[0]).await?;
    let longer = count(suite, GROUPS[1]).await?;
    let cycles = (GROUPS[1] - GROUPS[0]) * u32::from(CYCLES_PER_GROUP);
    suite.goals.set_single(
        GoalId::QuorumCounterInstructions,
        Some((longer - shorter) / f64::from(cycles)),
    );
    Ok(())
}

/// Returns the instructions of a new server that serves `groups` groups of cycles and exits.
async fn count(suite: &SuiteRunner<'_>, groups: u32) -> Result<f64, Error> {
    let folder = tempfile::tempdir()?;
    let socket = folder.path().join("redis.sock");
    let output = folder.path().join("callgrind.out");

    let mut command = Command::new("valgrind");
    command
        .args(["--quiet", "--tool=callgrind"])
        .arg(format!("--callgrind-out-file={}", output.display()));
    command
        .arg(suite.args.servers.redis_program())
        .args(["--port", "0", "--save", "", "--hz", "1", "--unixsocket"])
        .arg(&socket);
    let mut server =
        ChildGuard::spawn_server(command.current_dir(folder.path()).stdout(Stdio::null()))?;
    wait_until("start", || socket.exists()).await?;

    let address = ServerAddress::parse(&format!("redis+unix://{}", socket.display()))?;
    let connection = RedisNode::for_address(&address, None, SERVER_TIMEOUT, true).connect().await?;
    connection.probe().await?;
    let initialize = Operation::RaiseCounters {
        key: COUNTERS_KEY.into(),
        recovery_id: "".into(),
        base: 1 << 50,
        numbers: "".into(),
    };
    call(&*connection, &[initialize]).await?;

    for _ in 0..groups {
        run_group(&*connection).await?;
    }

    nix::sys::signal::kill(
        nix::unistd::Pid::from_raw(server.id().try_into()?),
        nix::sys::signal::Signal::SIGTERM,
    )?;
    wait_until("exit", || server.has_exited()).await?;

    let text = std::fs::read_to_string(&output)?;
    let total = text
        .lines()
        .find_map(|line| line.strip_prefix("totals:"))
        .ok_or("callgrind reported no instruction count")?;
    Ok(total.trim().parse()?)
}

async fn run_group(connection: &dyn Connection) -> Result<(), Error> {
    let mut acquires = Vec::new();
    let mut releases = Vec::new();
    for bucket in 0..CYCLES_PER_GROUP {
        let key = Key::from(format!("lock:bench/{bucket}"));
        let value = LockValue::new(rand::random(), None, None);
        acquires.push(Operation::Acquire {
            key: key.clone(),
            value: value.clone(),
            ttl: Ttl::LONGEST,
            bucket: Some(bucket),
        });

        let wake = Some(ReleaseNotification { sender: "bench".into() });
        releases.push(Operation::Release { key, value, wake });
    }

    call(connection, &acquires).await?;
    call(connection, &releases).await
}

/// Sends one batch, and fails unless every operation succeeds.
async fn call(connection: &dyn Connection, ops: &[Operation]) -> Result<(), Error> {
    let replies =
        connection.execute(&Vec::from_iter(ops), BatchRoundTripLimit::RoundTrips).await?.replies;
    match replies
        .iter()
        .find(|reply| !matches!(reply, Reply::Yes | Reply::Counted { .. } | Reply::Released { .. }))
    {
        Some(reply) => {
            Err(format!("an operation failed while Redis instructions were counted: {reply:?}")
                .into())
        }
        None => Ok(()),
    }
}

async fn wait_until(event: &str, mut has_happened: impl FnMut() -> bool) -> Result<(), Error> {
    let started = Instant::now();
    while !has_happened() {
        if started.elapsed() > SERVER_TIMEOUT {
            return Err(format!(
                "the Redis server under valgrind did not {event} within {SERVER_TIMEOUT:?}"
            )
            .into());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}
