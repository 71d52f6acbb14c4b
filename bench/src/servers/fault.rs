//! Injects faults into Redis nodes during a load test by stopping, killing or slowing their
//! processes. [`super::redis_cluster::faults`] injects the faults of a Redis Cluster.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::Error;
use crate::results::FaultKind;

/// How long a slow node runs between two pauses.
const SLOW_NODE_RUN_TIME: Duration = Duration::from_millis(2);

/// The type, timing and node count of a fault to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FaultPlan {
    pub kind: FaultKind,
    pub nodes: usize,
    pub when: FaultTiming,
    /// The length of each pause of a slow node, or the replication lag of a killed primary.
    pub delay: Duration,
    /// The interval between the faults of a Redis Cluster. Zero for plain nodes.
    pub every: Duration,
}

/// The start time and duration of a fault, written as `AT+LENGTH`. The start is relative to the
/// beginning of the measurement window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FaultTiming {
    pub at: Duration,
    pub lasts: Duration,
}

impl FromStr for FaultTiming {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let expected =
            || format!("invalid fault timing {text:?}: expected AT+LENGTH, such as 15s+60s");
        let (at, lasts) = text.split_once('+').ok_or_else(expected)?;
        let [at, lasts] =
            [at, lasts].map(|time| humantime::parse_duration(time).map_err(|_| expected()));
        let when = Self { at: at?, lasts: lasts? };

        let bounds = Duration::from_millis(100)..=Duration::from_hours(24);
        if !bounds.contains(&when.at) || !bounds.contains(&when.lasts) {
            return Err(format!(
                "invalid fault timing {text:?}: the start and the length must each be between \
                 100ms and 24h"
            ));
        }
        Ok(when)
    }
}

impl FaultPlan {
    /// Returns a human-readable description of the fault for a cluster of `total_nodes` nodes.
    pub fn describe(&self, total_nodes: usize) -> String {
        let nodes = if self.nodes == 1 {
            format!("1 node of {total_nodes}")
        } else {
            format!("{} nodes of {total_nodes}", self.nodes)
        };

        match self.kind {
            FaultKind::Failover => self.describe_repeats("planned failover", "planned failovers"),
            FaultKind::Reshard => self.describe_repeats("slot move", "slot moves"),
            FaultKind::KillPrimary => {
                let killed = self.describe_repeats("killed primary", "killed primaries");
                match self.delay {
                    Duration::ZERO => killed,
                    lag => format!("{killed} with {lag:?} of replication lag"),
                }
            }
            FaultKind::Stop => format!("{nodes} hung (stopped by SIGSTOP)"),
            FaultKind::Kill => format!("{nodes} dead (SIGKILL)"),
            FaultKind::Slow => {
                format!(
                    "{nodes} slow (paused for {:?} after every {SLOW_NODE_RUN_TIME:?} of running)",
                    self.delay
                )
            }
        }
    }

    fn describe_repeats(&self, one: &str, many: &str) -> String {
        match self.repeats() {
            1 => format!("1 {one}"),
            count => format!("up to {count} {many}"),
        }
    }

    /// Returns the number of faults that fit into the fault phase, which is at least one.
    pub fn repeats(&self) -> u32 {
        let fitting = self.when.lasts.as_millis().checked_div(self.every.as_millis());
        fitting.unwrap_or(1).max(1) as u32
    }

    /// Returns the total duration of the load. The load runs as long after a temporary fault as
    /// before it. Killed nodes never recover, so that fault has no phase after it.
    pub fn length(&self) -> Duration {
        let after = if self.is_temporary() { self.when.at } else { Duration::ZERO };
        self.when.at + self.when.lasts + after
    }

    /// Returns whether the affected nodes resume when the fault ends.
    pub fn is_temporary(&self) -> bool {
        self.kind != FaultKind::Kill
    }

    /// Injects the fault into the given processes and returns a guard that ends it when dropped.
    pub fn begin(&self, pids: Vec<Pid>) -> Result<ActiveFault, Error> {
        Ok(match self.kind {
            FaultKind::Stop => ActiveFault::Stopped { _stopped: PausedProcesses::new(pids)? },
            FaultKind::Slow => ActiveFault::Slow { _slow: NodeThrottle::begin(pids, self.delay)? },
            FaultKind::Kill => {
                for pid in pids {
                    kill(pid, Signal::SIGKILL)?;
                }
                ActiveFault::Killed
            }
            FaultKind::Failover | FaultKind::KillPrimary | FaultKind::Reshard => {
                ActiveFault::InCluster
            }
        })
    }
}

/// A guard that ends an injected fault when dropped. Killed nodes are not restarted.
pub enum ActiveFault {
    Stopped {
        _stopped: PausedProcesses,
    },
    Slow {
        _slow: NodeThrottle,
    },
    Killed,
    /// The faults of a Redis Cluster, which begin and end on their own schedule.
    InCluster,
}

impl fmt::Debug for ActiveFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Stopped { .. } => "stopped",
            Self::Slow { .. } => "slow",
            Self::Killed => "killed",
            Self::InCluster => "in cluster",
        })
    }
}

/// A guard that pauses processes with SIGSTOP to simulate a hung host, and resumes them when
/// dropped.
pub struct PausedProcesses {
    pids: Vec<Pid>,
}

impl PausedProcesses {
    /// Sends SIGSTOP to each of the processes.
    fn new(pids: Vec<Pid>) -> Result<Self, Error> {
        let stopped = Self { pids };
        for pid in &stopped.pids {
            kill(*pid, Signal::SIGSTOP)?;
        }
        Ok(stopped)
    }
}

impl Drop for PausedProcesses {
    fn drop(&mut self) {
        for pid in &self.pids {
            // Sending the signal fails only if the process has exited.
            let _ = kill(*pid, Signal::SIGCONT);
        }
    }
}

/// A background thread that slows nodes down by repeatedly stopping and resuming their processes.
///
/// This imitates an overloaded or swapping host, and delays replies by up to the pause length. A
/// delaying network proxy would add latency even without the fault.
pub struct NodeThrottle {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl NodeThrottle {
    fn begin(pids: Vec<Pid>, delay: Duration) -> Result<Self, Error> {
        let stop = Arc::new(AtomicBool::new(false));
        let stop_requested = stop.clone();
        // Use a dedicated thread, because the client threads are busy generating load.
        let thread = std::thread::Builder::new().name("slow".to_owned()).spawn(move || {
            while !stop_requested.load(Ordering::Relaxed) {
                // Stop throttling if a node has exited.
                let Ok(stopped) = PausedProcesses::new(pids.clone()) else { return };
                std::thread::sleep(delay);
                drop(stopped);
                std::thread::sleep(SLOW_NODE_RUN_TIME);
            }
        });
        Ok(Self { stop, thread: Some(thread?) })
    }
}

impl Drop for NodeThrottle {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // The thread resumes the nodes before it exits, even if it panics.
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command};
    use std::time::Instant;

    use super::*;

    fn plan(kind: FaultKind) -> FaultPlan {
        let when = FaultTiming { at: Duration::from_secs(15), lasts: Duration::from_secs(60) };
        FaultPlan { kind, nodes: 1, when, delay: Duration::from_millis(5), every: Duration::ZERO }
    }

    #[test]
    fn parses_fault_timing() {
        assert_eq!("15s+1m".parse::<FaultTiming>(), Ok(plan(FaultKind::Stop).when));
        for text in ["15s", "15+60", "0s+60s", "15s+0s", "", "+"] {
            assert!(text.parse::<FaultTiming>().is_err(), "{text}");
        }
    }

    #[test]
    fn temporary_faults_have_equal_time_before_and_after() {
        assert_eq!(plan(FaultKind::Stop).length(), Duration::from_secs(90));
        assert_eq!(plan(FaultKind::Kill).length(), Duration::from_secs(75));
        assert_eq!(plan(FaultKind::Kill).describe(5), "1 node of 5 dead (SIGKILL)");
    }

    #[test]
    fn only_whole_intervals_get_a_cluster_fault() {
        let every =
            |seconds| FaultPlan { every: Duration::from_secs(seconds), ..plan(FaultKind::Reshard) };
        assert_eq!([15, 25, 90].map(|seconds| every(seconds).repeats()), [4, 2, 1]);
    }

    struct TestProcess(Child);

    impl Drop for TestProcess {
        fn drop(&mut self) {
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }

    fn state(victim: &TestProcess) -> String {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", victim.0.id())).unwrap();
        stat.rsplit_once(") ").unwrap().1[..1].to_owned()
    }

    fn wait_for_state(victim: &TestProcess, states: &[&str]) {
        let started = Instant::now();
        while !states.contains(&state(victim).as_str()) {
            assert!(
                started.elapsed() < Duration::from_secs(30),
                "the process did not reach any of the states {states:?} within 30 s"
            );
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    #[test]
    fn nodes_resume_when_the_fault_is_dropped() {
        let victim = TestProcess(Command::new("sleep").arg("600").spawn().unwrap());
        let pids = || vec![Pid::from_raw(victim.0.id() as i32)];
        for kind in [FaultKind::Stop, FaultKind::Slow] {
            let active = plan(kind).begin(pids()).unwrap();
            wait_for_state(&victim, &["T"]);
            if kind == FaultKind::Slow {
                wait_for_state(&victim, &["S", "R"]);
                wait_for_state(&victim, &["T"]);
            }
            drop(active);
            wait_for_state(&victim, &["S", "R"]);
        }
        drop(plan(FaultKind::Kill).begin(pids()).unwrap());
        wait_for_state(&victim, &["Z"]);
    }
}
