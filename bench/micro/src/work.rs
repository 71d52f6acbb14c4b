//! The deterministic workloads whose instructions are counted.

use std::hint::black_box;
use std::str::FromStr;
use std::sync::Arc;

use crate::memory_cluster::{MemoryCluster, name, runtime};
use crate::samples::{self, CannedConnection};

/// The number of concurrent clients in [`Workload::Concurrent`], and of operations of each kind in
/// a [`Workload::Codec`] batch.
const CONCURRENCY: usize = 64;

/// A workload whose instruction count is compared with a baseline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Workload {
    /// One client that acquires and releases a lock, so that every batch has one operation.
    Sequential,
    /// 64 concurrent clients that acquire and release locks, so that their operations share
    /// batches.
    Concurrent,
    /// Encoding of batches with 64 acquires and 64 releases, and decoding of their replies.
    Codec,
}

impl Workload {
    /// All workloads, in reporting order.
    pub const ALL: [Self; 3] = [Self::Sequential, Self::Concurrent, Self::Codec];

    /// Returns the name used on the command line and in the baseline file.
    pub fn name(self) -> &'static str {
        match self {
            Self::Sequential => "pair_alone",
            Self::Concurrent => "pair_in_a_crowd",
            Self::Codec => "codec",
        }
    }

    /// Returns a description of one iteration, printed after the instruction count.
    pub fn unit(self) -> &'static str {
        match self {
            Self::Sequential => "per acquire/release cycle (5 nodes, 1 client)",
            Self::Concurrent => "per acquire/release cycle (5 nodes, 64 concurrent clients)",
            Self::Codec => "to encode one operation and decode its reply (batch of 128)",
        }
    }

    /// Runs `times` iterations of the workload, rounded up to a whole number of batches.
    pub fn run(self, times: usize) {
        match self {
            Self::Sequential => run_cycles(1, times),
            Self::Concurrent => run_cycles(CONCURRENCY, times.div_ceil(CONCURRENCY)),
            Self::Codec => codec(times.div_ceil(2 * CONCURRENCY)),
        }
    }
}

/// The callgrind pattern for the function whose instructions are counted. Setup code, such as clock
/// calibration, runs outside that function and is excluded.
pub const COUNTED: &str = "redlockd_micro::work::counted*";

/// Runs `work` inside the function that [`COUNTED`] matches. Must not be generic or inlined, so
/// that callgrind sees exactly one symbol.
#[inline(never)]
fn counted(work: &mut dyn FnMut()) {
    work();
}

impl FromStr for Workload {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let known = || Self::ALL.map(Self::name).join(", ");
        Self::ALL
            .into_iter()
            .find(|work| work.name() == text)
            .ok_or_else(|| format!("unknown workload {text}; expected one of: {}", known()))
    }
}

/// Runs `callers` concurrent clients, each of which acquires and releases its own lock `times`
/// times.
fn run_cycles(callers: usize, times: usize) {
    let runtime = runtime();
    let cluster = Arc::new(runtime.block_on(MemoryCluster::start()));
    let all = async || {
        let begin = |number| tokio::spawn(run_client(cluster.clone(), number, times));
        let callers: Vec<_> = (0..callers).map(begin).collect();
        for client in callers {
            client.await.expect("a benchmark client task panicked");
        }
    };
    counted(&mut || runtime.block_on(all()));
}

async fn run_client(cluster: Arc<MemoryCluster>, number: usize, times: usize) {
    let (name, mut last) = (name(number), 0);
    for _ in 0..times {
        let token = cluster.acquire_and_release(&name).await;
        assert!(
            token > last,
            "fencing token {token} is not greater than the previous token {last}"
        );
        last = token;
    }
}

fn codec(times: usize) {
    let (batch, exchange) = (samples::batch(CONCURRENCY), CannedConnection::new(CONCURRENCY));
    let batch: Vec<_> = batch.iter().collect();
    counted(&mut || {
        for _ in 0..times {
            let replies =
                exchange.call(black_box(&batch)).expect("the prepared reply should decode");
            assert_eq!(black_box(replies).replies.len(), batch.len());
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_workload_runs_and_parses_by_name() {
        for work in Workload::ALL {
            work.run(300);
            assert_eq!(work.name().parse(), Ok(work));
        }
        let error =
            "nothing".parse::<Workload>().expect_err("an unknown workload name should be rejected");
        assert!(error.contains("nothing") && error.contains("codec"), "{error}");
    }
}
