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
    ThreadsUnary,
    ThreadsStream,
    AllOn,
    UnaryEtcd64,
    StreamEtcd64,
    HungRate,
    HungP99,
    HungStreamRate,
    HungStreamP99,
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
    HungMemory,
    NodesUnary,
    NodesStream,
    ProxiesRate,
    ProxiesCpu,
    Rate5000,
    OverUnary,
    AfterUnary,
    OverStream,
    AfterStream,
    RoundTripsDesignated,
    RoundTripsQuorum,
    QuorumCounterInstructions,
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

/// A goal's ID, description, unit, preferred direction, required value and stricter goal value.
type GoalDefinition = (GoalId, &'static str, &'static str, GoalDirection, Option<f64>, Option<f64>);

const GOALS: [GoalDefinition; 50] = [
    (
        StreamBare64,
        "throughput ratio, stream vs. bare Redis commands, 64 clients",
        "",
        Higher,
        Some(0.6),
        Some(0.75),
    ),
    (
        StreamBare256,
        "throughput ratio, stream vs. bare Redis commands, 256 clients",
        "",
        Higher,
        Some(0.6),
        Some(0.75),
    ),
    (
        StreamTonic64,
        "throughput ratio, stream vs. unary calls from tonic, 64 clients",
        "",
        Higher,
        Some(2.0),
        None,
    ),
    (
        StreamTonicCpu64,
        "CPU per cycle ratio, stream vs. unary calls from tonic, 64 clients",
        "",
        Lower,
        Some(0.5),
        None,
    ),
    (
        UnaryRslock64,
        "throughput ratio, unary vs. rslock, 64 clients",
        "",
        Higher,
        Some(1.0),
        Some(1.2),
    ),
    (
        UnaryRslock256,
        "throughput ratio, unary vs. rslock, 256 clients",
        "",
        Higher,
        Some(1.2),
        Some(1.5),
    ),
    (
        DirectBare64,
        "throughput ratio, coordinator vs. bare Redis commands, 64 clients",
        "",
        Higher,
        Some(0.75),
        Some(0.9),
    ),
    (
        ThreadsUnary,
        "proxy CPU per cycle ratio, 2 threads vs. 1, unary, 256 clients",
        "",
        Lower,
        Some(1.33),
        None,
    ),
    (
        ThreadsStream,
        "proxy CPU per cycle ratio, 2 threads vs. 1, two streams, 256 clients",
        "",
        Lower,
        Some(1.33),
        None,
    ),
    (
        AllOn,
        "throughput ratio, access control, audit log and 1% tracing on vs. off, stream",
        "",
        Higher,
        Some(0.9),
        Some(0.95),
    ),
    (UnaryEtcd64, "throughput ratio, unary vs. etcd, 64 clients", "", Higher, Some(2.0), Some(2.5)),
    (
        StreamEtcd64,
        "throughput ratio, stream vs. etcd, 64 clients",
        "",
        Higher,
        Some(5.0),
        Some(6.0),
    ),
    (
        HungRate,
        "one hung node of five vs. healthy: throughput ratio, unary, 64 clients",
        "",
        Higher,
        Some(0.9),
        Some(0.95),
    ),
    (
        HungP99,
        "one hung node of five vs. healthy: acquire p99 ratio, unary, 64 clients",
        "",
        Lower,
        Some(1.5),
        Some(1.2),
    ),
    (
        HungStreamRate,
        "one hung node of five vs. healthy: throughput ratio, stream, 64 clients",
        "",
        Higher,
        Some(0.9),
        Some(0.95),
    ),
    (
        HungStreamP99,
        "one hung node of five vs. healthy: acquire p99 ratio, stream, 64 clients",
        "",
        Lower,
        Some(1.5),
        Some(1.2),
    ),
    (
        HeldUnary,
        "throughput ratio, a million held locks vs. ten, unary, 64 clients",
        "",
        Higher,
        Some(0.7),
        Some(0.85),
    ),
    (
        HeldStream,
        "throughput ratio, a million held locks vs. ten, stream, 64 clients",
        "",
        Higher,
        Some(0.7),
        Some(0.85),
    ),
    (
        HeldMemory,
        "extra proxy memory with a million unary locks held instead of ten",
        "MB",
        Lower,
        None,
        Some(1.0),
    ),
    (
        LeaseMemory,
        "proxy memory per lease, with 50,000 leases in 4 sessions",
        "bytes",
        Lower,
        Some(400.0),
        None,
    ),
    (
        SessionMemory,
        "proxy memory with 100,000 sessions that hold one lease each",
        "MB",
        Lower,
        Some(2000.0),
        None,
    ),
    (
        LeasesEnd,
        "slowdown of another client's median cycle while 4 sessions with 100,000 leases close",
        "",
        Lower,
        Some(3.0),
        None,
    ),
    (
        SessionsEnd,
        "slowdown of another client's median cycle while 100,000 sessions close",
        "",
        Lower,
        Some(3.0),
        None,
    ),
    (
        WaiterCommands,
        "Redis commands per second for 10,000 idle waiters, one node",
        "",
        Lower,
        Some(7_000.0),
        None,
    ),
    (WaiterMemory, "proxy memory with 10,000 idle waiters", "MB", Lower, None, Some(250.0)),
    (
        WaiterSingleGrant,
        "median time from a single release to its grant, with 10,000 waiters",
        "ms",
        Lower,
        None,
        Some(10.0),
    ),
    (
        WaiterAllGrants,
        "time to release 10,000 locks and grant them to their waiters",
        "s",
        Lower,
        None,
        Some(5.0),
    ),
    (IdleMemory, "idle proxy memory", "MB", Lower, Some(25.0), None),
    (
        HungMemory,
        "proxy memory growth under load with a hung node, after the first minute",
        "MB",
        Lower,
        None,
        Some(1.0),
    ),
    (
        NodesUnary,
        "proxy CPU per cycle for each added node, unary (scaled to 73 us per rslock cycle)",
        "us",
        Lower,
        Some(2.0),
        None,
    ),
    (
        NodesStream,
        "proxy CPU per cycle for each added node, stream (scaled to 73 us per rslock cycle)",
        "us",
        Lower,
        Some(2.0),
        None,
    ),
    (
        ProxiesRate,
        "throughput ratio, with vs. without waiters on the other 2 of 3 proxies, unary",
        "",
        Higher,
        None,
        Some(0.95),
    ),
    (
        ProxiesCpu,
        "CPU per cycle ratio, with vs. without waiters on the other 2 of 3 proxies, unary",
        "",
        Lower,
        None,
        Some(1.05),
    ),
    (
        Rate5000,
        "acquire p99 from the scheduled start, unary, at 5000 cycles/s",
        "ms",
        Lower,
        Some(20.0),
        None,
    ),
    (
        OverUnary,
        "throughput ratio, at twice the saturation rate vs. at that rate, unary",
        "",
        Higher,
        Some(0.9),
        Some(0.95),
    ),
    (
        AfterUnary,
        "throughput ratio at the saturation rate, 5 s after vs. before an overload, unary",
        "",
        Higher,
        Some(0.9),
        Some(1.0),
    ),
    (
        OverStream,
        "throughput ratio, at twice the saturation rate vs. at that rate, stream",
        "",
        Higher,
        Some(0.9),
        Some(0.95),
    ),
    (
        AfterStream,
        "throughput ratio at the saturation rate, 5 s after vs. before an overload, stream",
        "",
        Higher,
        Some(0.9),
        Some(1.0),
    ),
    (
        RoundTripsDesignated,
        "round trips per acquire, 8 clients, servers 10 ms away, designated counter",
        "",
        Lower,
        Some(2.3),
        Some(2.1),
    ),
    (
        RoundTripsQuorum,
        "round trips per acquire, 8 clients, servers 10 ms away, quorum counter",
        "",
        Lower,
        Some(1.3),
        Some(1.1),
    ),
    (
        QuorumCounterInstructions,
        "Redis instructions per cycle in batches of 32, quorum counter",
        "",
        Lower,
        Some(35_000.0),
        Some(28_000.0),
    ),
    (
        QuorumUnaryRslock1,
        "throughput ratio, unary vs. rslock, 1 client, quorum counter",
        "",
        Higher,
        Some(0.65),
        Some(0.8),
    ),
    (
        QuorumStreamRslock64,
        "throughput ratio, stream vs. rslock, 64 clients, quorum counter",
        "",
        Higher,
        Some(1.4),
        Some(2.0),
    ),
    (
        QuorumNewNames64,
        "throughput ratio, stream vs. rslock, 64 clients, new names, quorum counter",
        "",
        Higher,
        None,
        Some(1.0),
    ),
    (
        QuorumCommands,
        "Redis commands per cycle on five nodes, 1 client, quorum counter",
        "",
        Lower,
        Some(45.0),
        Some(30.0),
    ),
    (
        QuorumBytes,
        "Redis traffic per cycle on five nodes, 1 client, quorum counter",
        "bytes",
        Lower,
        Some(4_000.0),
        Some(2_500.0),
    ),
    (
        EqualDistances1,
        "throughput ratio, stream vs. rslock, 1 client, nodes 1 ms away",
        "",
        Higher,
        None,
        Some(0.9),
    ),
    (
        EqualDistances64,
        "throughput ratio, stream vs. rslock, 64 clients, nodes 1 ms away",
        "",
        Higher,
        None,
        Some(1.0),
    ),
    (
        UnequalDistances1,
        "throughput ratio, stream vs. rslock, 1 client, nodes 0.3, 1 and 2 ms away",
        "",
        Higher,
        None,
        Some(1.3),
    ),
    (
        UnequalDistances64,
        "throughput ratio, stream vs. rslock, 64 clients, nodes 0.3, 1 and 2 ms away",
        "",
        Higher,
        None,
        Some(1.0),
    ),
];

/// All performance goals, with the values measured so far.
#[derive(Debug)]
pub struct GoalTable(Vec<(GoalId, PerformanceGoal)>);

impl Default for GoalTable {
    fn default() -> Self {
        let mut goals = Vec::new();
        for (key, what, unit, better, floor, aim) in GOALS {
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
