//! Defines the project's performance goals, in reporting order. A goal that a run does not measure
//! has no value.

use crate::results::{GoalDirection, PerformanceGoal};

/// The identifier of a performance goal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GoalId {
    StreamBare64,
    StreamBare256,
    StreamTonic64,
    StreamTonicCpu64,
    UnaryRslock64,
    UnaryRslock256,
    DirectBare64,
    UnaryEtcd64,
    StreamEtcd64,
    HeldUnary,
    HeldStream,
    HeldMemory,
    LeaseMemory,
    SessionMemory,
    LeasesEnd,
    SessionsEnd,
    WaiterCommands,
    WaiterMemory,
    WaiterSingleGrant,
    WaiterAllGrants,
    IdleMemory,
    NodesUnary,
    NodesStream,
    ProxiesRate,
    ProxiesCpu,
    QuorumUnaryRslock1,
    QuorumStreamRslock64,
    QuorumNewNames64,
    QuorumCommands,
    QuorumBytes,
    EqualDistances1,
    EqualDistances64,
    UnequalDistances1,
    UnequalDistances64,
}

use GoalDirection::{Higher, Lower};
use GoalId::*;

/// A goal's ID, preferred direction, required value, stricter goal value, unit and description.
type GoalDefinition = (GoalId, GoalDirection, Option<f64>, Option<f64>, &'static str, &'static str);

#[rustfmt::skip]
const GOALS: [GoalDefinition; 34] = [
    (StreamBare64, Higher, Some(0.6), Some(0.75), "",
        "throughput ratio, stream vs. bare Redis commands, 64 clients"),
    (StreamBare256, Higher, Some(0.6), Some(0.75), "",
        "throughput ratio, stream vs. bare Redis commands, 256 clients"),
    (StreamTonic64, Higher, Some(2.0), None, "",
        "throughput ratio, stream vs. unary calls from tonic, 64 clients"),
    (StreamTonicCpu64, Lower, Some(0.5), None, "",
        "CPU per cycle ratio, stream vs. unary calls from tonic, 64 clients"),
    (UnaryRslock64, Higher, Some(1.0), Some(1.2), "",
        "throughput ratio, unary vs. rslock, 64 clients"),
    (UnaryRslock256, Higher, Some(1.2), Some(1.5), "",
        "throughput ratio, unary vs. rslock, 256 clients"),
    (DirectBare64, Higher, Some(0.75), Some(0.9), "",
        "throughput ratio, coordinator vs. bare Redis commands, 64 clients"),
    (UnaryEtcd64, Higher, Some(2.0), Some(2.5), "",
        "throughput ratio, unary vs. etcd, 64 clients"),
    (StreamEtcd64, Higher, Some(5.0), Some(6.0), "",
        "throughput ratio, stream vs. etcd, 64 clients"),
    (HeldUnary, Higher, Some(0.7), Some(0.85), "",
        "throughput ratio, a million held locks vs. ten, unary, 64 clients"),
    (HeldStream, Higher, Some(0.7), Some(0.85), "",
        "throughput ratio, a million held locks vs. ten, stream, 64 clients"),
    (HeldMemory, Lower, None, Some(1.0), "MB",
        "extra proxy memory with a million unary locks held instead of ten"),
    (LeaseMemory, Lower, Some(400.0), None, "bytes",
        "proxy memory per lease, with 50,000 leases in 4 sessions"),
    (SessionMemory, Lower, Some(2000.0), None, "MB",
        "proxy memory with 100,000 sessions that hold one lease each"),
    (LeasesEnd, Lower, Some(3.0), None, "",
        "slowdown of another client's median cycle while 4 sessions with 100,000 leases close"),
    (SessionsEnd, Lower, Some(3.0), None, "",
        "slowdown of another client's median cycle while 100,000 sessions close"),
    (WaiterCommands, Lower, Some(7_000.0), None, "",
        "Redis commands per second for 10,000 idle waiters, one node"),
    (WaiterMemory, Lower, None, Some(250.0), "MB",
        "proxy memory with 10,000 idle waiters"),
    (WaiterSingleGrant, Lower, None, Some(10.0), "ms",
        "median time from a single release to its grant, with 10,000 waiters"),
    (WaiterAllGrants, Lower, None, Some(5.0), "s",
        "time to release 10,000 locks and grant them to their waiters"),
    (IdleMemory, Lower, Some(25.0), None, "MB",
        "idle proxy memory"),
    (NodesUnary, Lower, Some(2.0), None, "us",
        "proxy CPU per cycle for each added node, unary (scaled to 73 us per rslock cycle)"),
    (NodesStream, Lower, Some(2.0), None, "us",
        "proxy CPU per cycle for each added node, stream (scaled to 73 us per rslock cycle)"),
    (ProxiesRate, Higher, None, Some(0.95), "",
        "throughput ratio, with vs. without waiters on the other 2 of 3 proxies, unary"),
    (ProxiesCpu, Lower, None, Some(1.05), "",
        "CPU per cycle ratio, with vs. without waiters on the other 2 of 3 proxies, unary"),
    (QuorumUnaryRslock1, Higher, Some(0.65), Some(0.8), "",
        "throughput ratio, unary vs. rslock, 1 client, quorum counter"),
    (QuorumStreamRslock64, Higher, Some(1.4), Some(2.0), "",
        "throughput ratio, stream vs. rslock, 64 clients, quorum counter"),
    (QuorumNewNames64, Higher, None, Some(1.0), "",
        "throughput ratio, stream vs. rslock, 64 clients, new names, quorum counter"),
    (QuorumCommands, Lower, Some(45.0), Some(30.0), "",
        "Redis commands per cycle on five nodes, 1 client, quorum counter"),
    (QuorumBytes, Lower, Some(4_000.0), Some(2_500.0), "bytes",
        "Redis traffic per cycle on five nodes, 1 client, quorum counter"),
    (EqualDistances1, Higher, None, Some(0.9), "",
        "throughput ratio, stream vs. rslock, 1 client, nodes 1 ms away"),
    (EqualDistances64, Higher, None, Some(1.0), "",
        "throughput ratio, stream vs. rslock, 64 clients, nodes 1 ms away"),
    (UnequalDistances1, Higher, None, Some(1.3), "",
        "throughput ratio, stream vs. rslock, 1 client, nodes 0.3, 1 and 2 ms away"),
    (UnequalDistances64, Higher, None, Some(1.0), "",
        "throughput ratio, stream vs. rslock, 64 clients, nodes 0.3, 1 and 2 ms away"),
];

/// All performance goals, with the values measured so far.
#[derive(Debug)]
pub struct GoalTable(Vec<(GoalId, PerformanceGoal)>);

impl Default for GoalTable {
    fn default() -> Self {
        let mut goals = Vec::new();
        for (key, better, floor, aim, unit, what) in GOALS {
            let what = what.to_owned();
            let unit = unit.to_owned();
            let goal =
                PerformanceGoal { what, unit, better, floor, aim, ..PerformanceGoal::default() };
            goals.push((key, goal));
        }
        Self(goals)
    }
}

impl GoalTable {
    /// Records a goal's median, minimum and maximum measurement. Does nothing for `None`.
    pub fn set(&mut self, key: GoalId, values: Option<[f64; 3]>) {
        let Some([measured, least, most]) = values else { return };
        if let Some((_, goal)) = self.0.iter_mut().find(|(known, _)| *known == key) {
            goal.measured = Some(measured);
            goal.least = Some(least);
            goal.most = Some(most);
        }
    }

    /// Records a goal's single measurement, which has no range.
    pub fn set_single(&mut self, key: GoalId, value: Option<f64>) {
        if let Some((_, goal)) = self.0.iter_mut().find(|(known, _)| *known == key) {
            goal.measured = value;
        }
    }

    /// Returns the goals in reporting order, for storage in the results.
    pub fn into_results(self) -> Vec<PerformanceGoal> {
        self.0.into_iter().map(|(_, goal)| goal).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setting_one_goal_leaves_the_others_unmeasured() {
        let mut goals = GoalTable::default();
        goals.set(UnaryEtcd64, Some([2.2, 2.0, 2.4]));
        goals.set(StreamEtcd64, None);
        goals.set_single(IdleMemory, Some(12.0));
        let list = goals.into_results();
        let measured: Vec<(&str, Option<f64>)> = list
            .iter()
            .filter(|aim| aim.measured.is_some())
            .map(|aim| (aim.unit.as_str(), aim.measured))
            .collect();
        assert_eq!(measured, [("", Some(2.2)), ("MB", Some(12.0))]);
        assert!(list.iter().all(|aim| aim.floor.or(aim.aim).is_some()));
        for (key, ..) in GOALS {
            let mut goals = GoalTable::default();
            goals.set_single(key, Some(1.0));
            assert_eq!(
                goals.into_results().iter().filter(|aim| aim.measured.is_some()).count(),
                1,
                "{key:?}"
            );
        }
    }
}
