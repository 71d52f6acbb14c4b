//! Measures wait times for shared locks and multi-name leases under contention, and the Redis cost
//! of a fully used semaphore.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use redlockd::client::address::Calls;
use redlockd::proto::acquire_response::Outcome;
use redlockd::proto::lock_service_client::LockServiceClient;
use redlockd::proto::{AcquireRequest, LockMode, ReleaseRequest, proto_duration};
use tokio::time::Instant;

use super::ContentionRunner;
use super::report::{ResultTable, number};
use crate::driver::contenders::LOCK_OPTIONS;
use crate::servers::process_stats::{CpuTime, ServerKind};
use crate::stats::{LatencySamples, micros};
use crate::{Error, output};

/// The number of semaphore slots, and of exclusive locks in the baseline.
const SLOTS: u32 = 100;

const WAIT_COLUMNS: [&str; 5] =
    ["competing clients", "grants/s", "wait p50 ms", "p99 ms", "max ms"];
const COST_COLUMNS: [&str; 4] =
    ["100 concurrent clients", "grants/s", "Redis commands per grant", "Redis CPU us per grant"];

/// A group of clients that repeatedly acquire, hold and release the same type of lock.
struct ClientGroup {
    label: &'static str,
    callers: u32,
    request: fn(u32) -> AcquireRequest,
    hold_time: Duration,
}

fn acquire_request(name: &str) -> AcquireRequest {
    let ttl = Some(proto_duration(LOCK_OPTIONS.ttl));
    let wait = Some(proto_duration(LOCK_OPTIONS.wait));
    AcquireRequest { name: format!("kinds/{name}"), ttl, wait, ..AcquireRequest::default() }
}

fn shared(_: u32) -> AcquireRequest {
    AcquireRequest { mode: LockMode::Shared.into(), ..acquire_request("read") }
}

fn all_three(_: u32) -> AcquireRequest {
    let more_names = ["kinds/1", "kinds/2"].map(str::to_owned).into();
    AcquireRequest { mode: LockMode::All.into(), more_names, ..acquire_request("0") }
}

const MS: Duration = Duration::from_millis(1);

/// Returns the two scenarios, each a list of client groups that run concurrently.
fn scenarios() -> [Vec<ClientGroup>; 2] {
    let group = |what, callers, request, hold_time| ClientGroup {
        label: what,
        callers,
        request,
        hold_time,
    };
    [
        vec![
            group("8 readers, each holding for 20 ms", 8, shared, 20 * MS),
            group("1 writer, holding for 1 ms", 1, |_| acquire_request("read"), MS),
        ],
        vec![
            group(
                "3 clients with one lock each, holding for 10 ms",
                3,
                |number| acquire_request(&number.to_string()),
                10 * MS,
            ),
            group("1 client with all three locks, holding for 1 ms", 1, all_three, MS),
        ],
    ]
}

/// Runs the contention scenarios and the semaphore comparison, and reports the results.
pub async fn measure(bench: &mut ContentionRunner<'_>) -> Result<(), Error> {
    let client = LockServiceClient::new(bench.servers.proxy().channel().await?);
    measure_waits(bench, &client).await;
    measure_semaphore_cost(bench, &client).await?;
    bench.check_no_leftover_keys().await
}

async fn measure_waits(bench: &mut ContentionRunner<'_>, client: &LockServiceClient<Calls>) {
    let mut rows = Vec::new();
    for scenario in scenarios() {
        output::note(&scenario.iter().map(|group| group.label).collect::<Vec<_>>().join(", and "));
        for (group, waits) in scenario.iter().zip(run_groups(bench, client, &scenario).await) {
            let rate = waits.len() as f64 / run_duration(bench).as_secs_f64();
            let waits = LatencySamples::new(waits);
            let [p50, p99, max] = [50, 99, 100].map(|percent| number(waits.percentile_ms(percent)));
            rows.push(vec![group.label.to_owned(), format!("{rate:.0}"), p50, p99, max]);
        }
    }

    let title = "Wait times for shared locks and multi-name leases under contention".to_owned();
    bench.report.add(ResultTable { title, head: WAIT_COLUMNS.to_vec(), rows }, []);
}

async fn measure_semaphore_cost(
    bench: &mut ContentionRunner<'_>,
    client: &LockServiceClient<Calls>,
) -> Result<(), Error> {
    let mut rows = Vec::new();
    let slots: fn(u32) -> AcquireRequest =
        |_| AcquireRequest { slots: SLOTS, ..acquire_request("slots") };
    let plain: fn(u32) -> AcquireRequest = |number| acquire_request(&format!("plain/{number}"));
    for (what, request) in [("100 exclusive locks", plain), ("one semaphore with 100 slots", slots)]
    {
        output::note(what);
        let group = [ClientGroup { label: what, callers: SLOTS, request, hold_time: 20 * MS }];

        let processes = bench.servers.processes();
        let cpu = CpuTime::read(&processes)?;
        let before = bench.servers.counters().await;
        let grants: usize = run_groups(bench, client, &group).await.iter().map(Vec::len).sum();
        let used =
            CpuTime::read(&processes)?.since(&cpu).total_for_kind(ServerKind::Redis, &processes);
        let after = bench.servers.counters().await;

        let commands = after.zip(before).map(|(after, before)| after.since(before).commands as f64);
        let cpu_us = used.map(|used| used.as_secs_f64() * 1e6);
        let rate = format!("{:.0}", grants as f64 / run_duration(bench).as_secs_f64());
        rows.push(vec![
            what.to_owned(),
            rate,
            per_grant(commands, grants),
            per_grant(cpu_us, grants),
        ]);
    }

    let title = format!(
        "Redis cost of a fully used semaphore, including the token counter; each grant is held for \
         {:?}",
        20 * MS
    );
    bench.report.add(ResultTable { title, head: COST_COLUMNS.to_vec(), rows }, []);
    Ok(())
}

fn per_grant(total: Option<f64>, grants: usize) -> String {
    total.map_or("unknown".to_owned(), |total| number(total / grants as f64))
}

fn run_duration(bench: &ContentionRunner<'_>) -> Duration {
    bench.window * u32::from(bench.rounds)
}

type ClientFuture = Pin<Box<dyn Future<Output = Result<Vec<u32>, String>>>>;

/// Runs the client groups concurrently and returns each group's wait times in microseconds.
async fn run_groups(
    bench: &mut ContentionRunner<'_>,
    client: &LockServiceClient<Calls>,
    groups: &[ClientGroup],
) -> Vec<Vec<u32>> {
    let ends = Instant::now() + run_duration(bench);
    let mut all = Vec::new();
    for ClientGroup { callers, request, hold_time, .. } in groups {
        let clients = (0..*callers).map(|number| {
            Box::pin(run_client(client.clone(), request(number), *hold_time, ends)) as ClientFuture
        });
        all.push(futures::future::join_all(clients));
    }

    let mut waits = Vec::new();
    for group in futures::future::join_all(all).await {
        let mut group_waits = Vec::new();
        for caller in group {
            match caller {
                Ok(waits) => group_waits.extend(waits),
                Err(what) => bench.report.record_failure(what),
            }
        }
        waits.push(group_waits);
    }
    waits
}

async fn run_client(
    mut client: LockServiceClient<Calls>,
    request: AcquireRequest,
    hold_time: Duration,
    ends: Instant,
) -> Result<Vec<u32>, String> {
    let mut waits = Vec::new();
    while Instant::now() < ends {
        let requested_at = Instant::now();
        let response = client
            .acquire(request.clone())
            .await
            .map_err(|status| status.to_string())?
            .into_inner();
        let Some(Outcome::Granted(granted)) = response.outcome else {
            return Err(format!("lock {} was not granted within the wait timeout", request.name));
        };
        waits.push(micros(requested_at.elapsed()));

        tokio::time::sleep(hold_time).await;
        let release = ReleaseRequest { lock_id: granted.lock_id, ..ReleaseRequest::default() };
        client.release(release).await.map_err(|status| status.to_string())?;
    }
    Ok(waits)
}
