//! The schema of `results.json`, which stores all measurements of a benchmark run.
//!
//! Field names end in their unit, and a `pair` is one acquire/release cycle. A value that was not
//! measured is absent or `null`, never zero. Examples are the CPU time of a remote proxy and the
//! ratio to a target that did not run.
//!
//! A rate is the median over all measurement windows, and its `least` and `most` fields are the
//! minimum and maximum. A ratio is the median of the ratios between adjacent windows. All other
//! values aggregate all windows.

use serde::de::{Deserialize, Deserializer};
use serde_derive::{Deserialize, Serialize};

/// The format version of `results.json`. Increase it if an older reader would misinterpret the
/// file. Adding fields does not require a new version.
pub const VERSION: u32 = 1;

/// All measurements and safety checks of one benchmark run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct BenchResults {
    /// The format version of the file. See [`VERSION`].
    pub version: u32,
    /// The command, machine and workload of the run.
    pub run: RunInfo,
    /// The project's performance goals, in display order. Only the `suite` command fills this list.
    #[serde(default)]
    pub aims: Vec<PerformanceGoal>,
    /// The closed-loop results, with one row per target, client count and setup.
    #[serde(default)]
    pub rows: Vec<ClosedLoopResult>,
    /// The results of open-loop tests, which start requests at a fixed average rate.
    #[serde(default)]
    pub open_loop: Vec<OpenLoopResult>,
    /// The results of fault injection tests.
    #[serde(default)]
    pub faults: Vec<FaultResult>,
    /// The throughput and latency samples over time.
    #[serde(default)]
    pub timelines: Vec<Timeline>,
    /// The work and the faults of each shard. Empty unless the run used a Redis Cluster.
    #[serde(default)]
    pub shards: Vec<ShardResult>,
    /// The periods in which a target was unavailable.
    #[serde(default)]
    pub outages: Vec<Outage>,
    /// One sentence for each requirement that the run has missed.
    #[serde(default)]
    pub problems: Vec<String>,
    /// The counts of safety checks and of the violations that they found.
    pub checks: SafetyChecks,
}

impl BenchResults {
    /// Returns whether the results contain at least one measurement.
    pub fn has_measurements(&self) -> bool {
        let aims = self.aims.iter().any(|aim| aim.measured.is_some());
        aims || !(self.rows.is_empty() && self.open_loop.is_empty() && self.faults.is_empty())
    }
}

/// The command line, timing, machine and workload of a benchmark run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RunInfo {
    /// The command line, with passwords masked.
    pub command: String,
    /// The start time in RFC 3339 format and UTC, such as `2026-11-23T14:02:11Z`.
    pub started: String,
    /// The total duration of the run in seconds.
    pub took_s: f64,
    /// The reason why the run ended early, or `None` if it completed.
    #[serde(default)]
    pub ended_early: Option<String>,
    /// Whether the load generator was an optimized build. Results from a debug build are not
    /// meaningful.
    pub optimized: bool,
    /// Whether a proxy under test reported an unoptimized build.
    #[serde(default)]
    pub unoptimized_proxy: bool,
    /// The number of load generator threads that ran the clients.
    pub threads: u32,
    pub machine: MachineInfo,
    /// The versions of the programs and libraries under test.
    pub versions: Vec<SoftwareVersion>,
    pub load: WorkloadInfo,
}

/// The machine that ran the load generator and the servers that it started.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MachineInfo {
    pub cores: u32,
    /// The CPU model name, or an empty string if the system does not report it.
    pub cpu_model: String,
    pub memory_mib: u64,
    pub kernel: String,
    /// The one-minute load average at the start of the run, which indicates unrelated load.
    pub load_average: f64,
}

/// The name and version of a program or library under test.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SoftwareVersion {
    /// The software's name, such as `redlockd`, `redis`, `etcd` or `rslock`.
    pub name: String,
    pub version: String,
}

/// The default workload of a run. Individual measurements can deviate from it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct WorkloadInfo {
    /// A description of the lock name distribution, such as `distinct`, `one` or
    /// `zipf over 1000, exponent 1`.
    pub names: String,
    pub ttl_ms: u64,
    /// The time between a grant and its release, in milliseconds.
    pub hold_ms: f64,
    /// The acquire's wait timeout in milliseconds. Zero means a single attempt.
    pub wait_ms: u64,
    /// The length of each measurement window in seconds.
    pub window_s: f64,
    /// The number of measurement windows per result row.
    pub rounds: u32,
    /// The length of the unmeasured warm-up before each row's first window, in seconds.
    pub warm_up_s: f64,
}

/// A performance metric with its thresholds and its measured value.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PerformanceGoal {
    /// A human-readable description of the metric.
    pub what: String,
    /// The metric's unit, such as `ms`, `us` or `MB`. Empty for ratios.
    #[serde(default)]
    pub unit: String,
    pub better: GoalDirection,
    /// The required value, if any. A maximum for metrics where lower is better.
    pub floor: Option<f64>,
    /// The goal, if any, which is at least as strict as the required value.
    pub aim: Option<f64>,
    /// The measured value, or `None` if this run did not measure the metric.
    pub measured: Option<f64>,
    pub least: Option<f64>,
    pub most: Option<f64>,
}

/// Whether higher or lower values of a metric are better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GoalDirection {
    #[default]
    Higher,
    Lower,
}

/// The outcome of comparing a measured value with the thresholds of an [`PerformanceGoal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GoalStatus {
    GoalMet,
    RequiredMet,
    Missed,
    NotMeasured,
}

impl PerformanceGoal {
    /// Returns the strictest threshold that the measured value meets.
    pub fn verdict(&self) -> GoalStatus {
        let Some(measured) = self.measured.filter(|measured| !measured.is_nan()) else {
            return GoalStatus::NotMeasured;
        };

        if self.meets(measured, self.aim) {
            GoalStatus::GoalMet
        } else if self.meets(measured, self.floor) {
            GoalStatus::RequiredMet
        } else {
            GoalStatus::Missed
        }
    }

    fn meets(&self, measured: f64, bound: Option<f64>) -> bool {
        bound.is_some_and(|bound| match self.better {
            GoalDirection::Higher => measured >= bound,
            GoalDirection::Lower => measured <= bound,
        })
    }
}

/// The server configuration and background load of a measurement.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ServerSetup {
    /// The number of Redis lock nodes. Zero for etcd, or if only external proxies were specified.
    pub nodes: u32,
    /// The number of proxies. Zero for targets that use none.
    pub proxies: u32,
    /// The number of unrelated locks held during the measurement.
    pub held: u64,
    /// The number of clients that wait for an unrelated lock at each of the other proxies.
    #[serde(default)]
    pub waiters: u32,
    /// The proxy's thread count in a thread comparison, and zero otherwise.
    #[serde(default)]
    pub threads: u32,
    /// Whether access control, lease auditing and tracing were enabled.
    #[serde(default)]
    pub all_on: bool,
    /// Whether the nodes were hash slots of a Redis Cluster.
    #[serde(default)]
    pub redis_cluster: bool,
}

/// The closed-loop results for one target, client count and setup.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ClosedLoopResult {
    /// The target's name: `unary`, `json`, `tonic`, `stream`, `direct`, `bare`, `rslock`,
    /// `set-nx` or `etcd`.
    pub target: String,
    /// The number of concurrent clients, each with one acquire/release cycle in flight.
    pub clients: u32,
    pub setup: ServerSetup,
    pub windows: u32,
    pub pairs: u64,
    pub pairs_per_s: f64,
    pub pairs_per_s_least: f64,
    pub pairs_per_s_most: f64,
    /// The median ratio of this target's throughput to that of rslock in the same round.
    pub ratio_to_rslock: Option<f64>,
    pub ratio_to_rslock_least: Option<f64>,
    pub ratio_to_rslock_most: Option<f64>,
    /// The latency of a full cycle: acquire, hold and release.
    #[serde(flatten)]
    pub latency: LatencySummary,
    /// The latency of the acquires that were granted or contended.
    pub acquire: LatencySummary,
    /// The CPU time of all the target's processes per cycle, in microseconds. `None` if any of them
    /// runs externally.
    pub cpu_us_per_pair: Option<f64>,
    #[serde(flatten)]
    pub cpu: CpuBreakdown,
    /// How busy the processes were. `None` for etcd.
    #[serde(default)]
    pub cpu_use: Option<CpuUse>,
    /// The work per cycle, summed over all lock nodes and the token counter.
    pub redis: Option<RedisUsage>,
    /// The resident memory of the largest proxy after the last window, in KiB.
    pub proxy_rss_kib: Option<u64>,
    pub fairness: Option<ClientFairness>,
    /// The number of acquires, renewals and releases, including failed ones.
    #[serde(default)]
    pub requests: u64,
    /// The number of acquires that found the lock held. They are neither cycles nor errors.
    #[serde(default)]
    pub contended: u64,
    pub errors: Vec<ErrorCount>,
}

/// The count, mean and percentiles of a latency distribution, accurate to three significant digits.
/// All values are zero if there are no samples.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LatencySummary {
    pub count: u64,
    pub mean_ms: f64,
    pub p50_ms: f64,
    pub p90_ms: f64,
    pub p99_ms: f64,
    #[serde(rename = "p99.9_ms")]
    pub p999_ms: f64,
    #[serde(rename = "p99.99_ms")]
    pub p9999_ms: f64,
    pub max_ms: f64,
    /// Points for plotting the distribution, from percentile 0 to 100 and denser in the tail.
    #[serde(default)]
    pub curve: Vec<PercentilePoint>,
}

/// A percentile and its latency in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PercentilePoint {
    pub percentile: f64,
    pub ms: f64,
}

/// The user and system CPU time per acquire/release cycle for each type of process, in
/// microseconds.
///
/// A value is `None` if the process runs externally or the target does not use it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct CpuBreakdown {
    /// The CPU time of the load generator, including the target's client library.
    pub client_us_per_pair: Option<f64>,
    /// The combined CPU time of all proxies.
    pub proxy_us_per_pair: Option<f64>,
    /// The combined CPU time of all Redis servers.
    pub redis_us_per_pair: Option<f64>,
    pub etcd_us_per_pair: Option<f64>,
    /// The CPU time of each individual server process.
    pub processes: Vec<ProcessCpu>,
}

/// The mean CPU use of the processes during a measurement. A value of 1 is one fully used core.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct CpuUse {
    pub generator_cores: f64,
    /// The use of the busiest proxy, or `None` if the target uses none or an external one.
    pub proxy_cores: Option<f64>,
    /// The number of serving threads of each temporary proxy.
    pub proxy_threads: u32,
    /// The use of the busiest Redis server's main thread, including the work for other clients.
    /// `None` unless every server reported it.
    pub redis_cores: Option<f64>,
    /// The combined use of the load generator and the servers that it started.
    pub local_cores: f64,
    /// The mean use of one core of this machine by all programs, or `None` outside Linux.
    pub machine_busy: Option<f64>,
}

/// The CPU time that one server process used per acquire/release cycle.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ProcessCpu {
    /// The process label, such as `proxy 1`, `node 1`, `fence` or `etcd`.
    pub name: String,
    pub us_per_pair: f64,
}

/// The Redis commands and network traffic per acquire/release cycle, as reported by `INFO`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RedisUsage {
    /// The number of commands per cycle, including commands inside Lua scripts.
    pub commands_per_pair: f64,
    /// The number of `EVAL` and `EVALSHA` calls per cycle. One call processes a batch of
    /// operations.
    pub script_calls_per_pair: f64,
    pub bytes_in_per_pair: f64,
    pub bytes_out_per_pair: f64,
}

/// The distribution of completed acquire/release cycles among the clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ClientFairness {
    pub least_pairs: u64,
    pub most_pairs: u64,
    /// Jain's fairness index: 1 if all clients completed equally many cycles, and 1/n if one of n
    /// clients completed all.
    pub jain: f64,
}

/// The number of failed operations in one error category.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ErrorCount {
    /// The error category, such as `acquire: unavailable` or `release: not held`.
    pub kind: String,
    pub count: u64,
    /// The full message of the first error in this category.
    pub example: String,
}

impl ErrorCount {
    /// Returns the number of failed operations in all categories.
    pub fn total(errors: &[Self]) -> u64 {
        errors.iter().map(|error| error.count).sum()
    }
}

/// The results of an open-loop test, in which cycles start at scheduled times whether or not
/// earlier ones have finished.
///
/// Latency is measured from the scheduled start, so it includes the wait for a free client.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct OpenLoopResult {
    pub target: String,
    pub setup: ServerSetup,
    /// The arrival process: `steady` or `poisson`.
    pub arrivals: String,
    /// The maximum number of cycles in flight. Further cycles wait, which adds to their latency.
    pub clients: u32,
    /// The results for each tested rate, in ascending order of rate.
    pub steps: Vec<RateStepResult>,
    /// The saturation point, or `None` if the test did not search for one or sustained no rate.
    pub knee: Option<SaturationPoint>,
}

/// The results of one open-loop window at one offered request rate.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RateStepResult {
    pub offered_per_s: f64,
    /// The number of completed cycles per second.
    pub achieved_per_s: f64,
    pub window_s: f64,
    /// The latency of the scheduled cycles, from the scheduled start to the end of the release.
    #[serde(flatten)]
    pub latency: LatencySummary,
    /// The latency from the scheduled start until the acquire was granted or contended.
    pub acquire: LatencySummary,
    /// The number of scheduled cycles that had not started when the window ended.
    pub backlog: u64,
    /// The number of scheduled cycles, including the backlog.
    #[serde(default)]
    pub scheduled: u64,
    pub cpu_us_per_pair: Option<f64>,
    /// How busy the processes were. `None` for etcd.
    #[serde(default)]
    pub cpu_use: Option<CpuUse>,
    /// The reason why the target did not sustain this rate, or `None` if it did.
    pub saturated: Option<String>,
    /// True if the window had an outage or a failover, which can explain `saturated`.
    #[serde(default)]
    pub disrupted: bool,
    /// The number of acquires, renewals and releases, including failed ones.
    #[serde(default)]
    pub requests: u64,
    /// The number of acquires that found the lock held. They are neither cycles nor errors.
    #[serde(default)]
    pub contended: u64,
    pub errors: Vec<ErrorCount>,
}

/// The highest request rate that a target sustained in an open-loop search.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SaturationPoint {
    pub pairs_per_s: f64,
    /// The lowest rate that the target did not sustain, in cycles per second.
    pub not_carried_per_s: Option<f64>,
    /// The p99 acquire latency at the highest sustained rate, in milliseconds.
    pub p99_ms: f64,
    /// A human-readable description of the criteria for a sustained rate.
    pub rule: String,
}

/// The results of a fault injection test, split into the phases before, during and after the fault.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct FaultResult {
    pub kind: FaultKind,
    /// The number of nodes that the fault affected.
    pub nodes: u32,
    /// A description of the fault, such as `1 node of 5 dead (SIGKILL)`.
    pub what: String,
    pub target: String,
    pub clients: u32,
    pub setup: ServerSetup,
    /// The offered rate in cycles per second, or `None` for closed-loop load.
    pub offered_per_s: Option<f64>,
    /// The start of the fault in seconds since the start of the run, as in the timelines.
    pub began_s: f64,
    /// The end of the fault in seconds since the start of the run, or `None` if it was permanent.
    pub ended_s: Option<f64>,
    pub before: FaultPhaseResult,
    pub during: FaultPhaseResult,
    /// The phase after the fault, or `None` if the fault was permanent.
    pub after: Option<FaultPhaseResult>,
    /// The throughput during the fault divided by the mean throughput before and after it. NaN
    /// (`null` in JSON) if no cycle completed outside the fault.
    #[serde(deserialize_with = "null_is_nan")]
    pub throughput_ratio: f64,
    /// The p99 acquire latency during the fault divided by its mean before and after the fault. NaN
    /// (`null` in JSON) if there is no baseline.
    #[serde(deserialize_with = "null_is_nan")]
    pub p99_ratio: f64,
    /// The number of this target's grants that overlapped another valid lease, in all phases.
    #[serde(default)]
    pub double_grants: Option<u64>,
}

/// The work and the faults of one shard of a Redis Cluster during the whole run.
///
/// The work is reported by `INFO`, so it includes that of other clients. A value is `None` if no
/// member in that role could be queried.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ShardResult {
    /// The shard's number, from 1 in the order of the slots.
    pub shard: u32,
    /// The address of the primary at the end of the run.
    pub primary: String,
    /// The slots that redlockd used as nodes on this shard at the end of the run.
    pub lock_slots: Vec<u16>,
    /// The number of commands that the shard's successive primaries processed.
    pub commands: Option<u64>,
    /// The CPU time of the shard's successive primaries.
    pub cpu_s: Option<f64>,
    pub replica_cpu_s: Option<f64>,
    pub faults: Vec<ShardFault>,
}

/// A period in which the acquires of a target failed as unavailable. Times are in seconds since the
/// start of the run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Outage {
    pub target: String,
    pub began_s: f64,
    /// The time of the first response after the outage, or else of the last failure.
    pub ended_s: f64,
    /// True if the target responded again before its window ended.
    pub recovered: bool,
    pub failed_acquires: u64,
    /// The full message of the first failure.
    pub cause: String,
}

/// One injected or observed fault of a shard. Times are in seconds since the start of the run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ShardFault {
    pub kind: FaultKind,
    /// A description of the fault, with the members involved.
    pub what: String,
    /// The target that was under load.
    pub target: String,
    pub began_s: f64,
    /// The time at which the shard had a primary again, or `None` if that did not happen. After an
    /// injected fault, the proxies must also have all nodes up.
    pub recovered_s: Option<f64>,
}

/// The type of fault injected into a Redis node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultKind {
    /// The node is paused with SIGSTOP. Its connections stay open.
    #[default]
    Stop,
    /// The node is killed with SIGKILL and is not restarted.
    Kill,
    /// The node is paused repeatedly, which delays its replies.
    Slow,
    /// A replica of a Redis Cluster is promoted with `CLUSTER FAILOVER`.
    Failover,
    /// A primary of a Redis Cluster is killed, or stops responding.
    KillPrimary,
    /// A lock slot of a Redis Cluster is moved to another shard.
    Reshard,
}

impl FaultKind {
    /// Returns whether the fault applies to a Redis Cluster instead of plain nodes.
    pub fn needs_cluster(self) -> bool {
        matches!(self, Self::Failover | Self::KillPrimary | Self::Reshard)
    }
}

/// The results of one phase of a fault test: before, during or after the fault.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct FaultPhaseResult {
    pub seconds: f64,
    pub pairs: u64,
    pub pairs_per_s: f64,
    #[serde(flatten)]
    pub latency: LatencySummary,
    pub acquire: LatencySummary,
    pub proxy_rss_kib: Option<u64>,
    /// The number of scheduled cycles that had not started when the phase ended. It includes those
    /// of earlier phases, and is zero for closed-loop load.
    #[serde(default)]
    pub backlog: u64,
    /// The number of cycles that had ended in this or an earlier phase, plus the backlog.
    #[serde(default)]
    pub scheduled: u64,
    /// The number of acquires, renewals and releases, including failed ones.
    #[serde(default)]
    pub requests: u64,
    /// The number of acquires that found the lock held. They are neither cycles nor errors.
    #[serde(default)]
    pub contended: u64,
    pub errors: Vec<ErrorCount>,
}

/// The throughput and latency of one target over time.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Timeline {
    /// The plot title. Timelines with the same title are drawn in the same plot.
    pub title: String,
    pub target: String,
    pub clients: u32,
    /// The interval between samples in seconds. Gaps occur while other targets run.
    pub interval_s: f64,
    pub samples: Vec<TimelineSample>,
    pub marks: Vec<TimelineEvent>,
}

/// The throughput, latency and errors of the cycles that ended in one sampling interval.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TimelineSample {
    /// The end of the interval, in seconds since the start of the run.
    pub at_s: f64,
    pub pairs_per_s: f64,
    /// The median cycle latency in milliseconds, or `None` if no cycle completed.
    pub p50_ms: Option<f64>,
    pub p99_ms: Option<f64>,
    pub errors: u64,
    /// The resident memory of the largest local proxy in KiB, if available.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy_rss_kib: Option<u64>,
}

/// The start or end of an injected fault on a timeline.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TimelineEvent {
    pub at_s: f64,
    pub kind: TimelineEventKind,
    /// A human-readable description of the event.
    pub what: String,
}

/// Whether a timeline event marks the start or the end of a fault.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TimelineEventKind {
    #[default]
    FaultBegins,
    FaultEnds,
}

/// The counts of safety checks and violations in a benchmark run.
///
/// Each grant is checked for overlap with another valid lease on the same lock, and for a fencing
/// token greater than the previous one. After each measurement, the nodes are scanned for leftover
/// keys.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SafetyChecks {
    /// The number of grants that were checked.
    pub grants: u64,
    /// The number of distinct locks among the checked grants, summed over all measurements.
    pub names: u64,
    /// The number of grants that overlapped another valid lease on the same lock.
    pub overlaps: u64,
    /// The number of fencing tokens that were compared with an earlier token of the same lock.
    pub tokens: u64,
    pub tokens_not_rising: u64,
    /// The number of invalid responses, such as a grant with no validity or with a validity above
    /// the TTL.
    pub senseless_answers: u64,
    /// The number of checks for leftover keys after all locks were released.
    pub sweeps: u64,
    /// The number of nodes checked for leftover keys, summed over all checks.
    pub servers_swept: u64,
    pub keys_left: u64,
    /// Human-readable descriptions of some of the violations.
    pub lies: Vec<String>,
    /// The number of checked grants of the `set-nx` target, which the other fields exclude.
    #[serde(default)]
    pub set_nx_grants: u64,
    /// The number of `set-nx` grants that overlapped another valid lease. They are a result, and
    /// do not count as violations.
    #[serde(default)]
    pub set_nx_double_grants: u64,
}

impl SafetyChecks {
    /// Returns the total number of safety violations.
    pub fn violation_count(&self) -> u64 {
        self.overlaps + self.tokens_not_rising + self.senseless_answers + self.keys_left
    }

    /// Adds the counts and violation messages from `other`.
    pub fn add(&mut self, other: &Self) {
        self.grants += other.grants;
        self.names += other.names;
        self.overlaps += other.overlaps;
        self.tokens += other.tokens;
        self.tokens_not_rising += other.tokens_not_rising;
        self.senseless_answers += other.senseless_answers;
        self.sweeps += other.sweeps;
        self.servers_swept += other.servers_swept;
        self.keys_left += other.keys_left;
        self.set_nx_grants += other.set_nx_grants;
        self.set_nx_double_grants += other.set_nx_double_grants;
        self.lies.extend(other.lies.iter().cloned());
    }
}

/// Deserializes `null` as NaN, because JSON cannot represent NaN.
fn null_is_nan<'de, D: Deserializer<'de>>(deserializer: D) -> Result<f64, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or(f64::NAN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_results_round_trip() {
        let text = include_str!("../tests/sample-results.json");
        let results: BenchResults = serde_json::from_str(text).unwrap();
        assert_eq!(results.version, VERSION);
        let targets: Vec<&str> = results.rows.iter().map(|row| row.target.as_str()).collect();
        for target in ["unary", "stream", "direct", "rslock", "etcd"] {
            assert!(targets.contains(&target), "{target}");
        }
        let again = serde_json::to_string(&results).unwrap();
        assert_eq!(serde_json::from_str::<BenchResults>(&again).unwrap(), results);
    }

    #[test]
    fn row_serializes_with_flat_field_names() {
        let row = ClosedLoopResult {
            target: "unary".to_owned(),
            ratio_to_rslock: Some(0.7),
            cpu_us_per_pair: Some(9.0),
            ..ClosedLoopResult::default()
        };
        let value = serde_json::to_value(&row).unwrap();
        for figure in
            ["pairs_per_s", "cpu_us_per_pair", "p50_ms", "p99_ms", "p99.99_ms", "ratio_to_rslock"]
        {
            assert!(value[figure].is_number(), "{figure}: {value}");
        }
        assert_eq!(serde_json::from_value::<ClosedLoopResult>(value).unwrap(), row);
    }

    #[test]
    fn non_finite_ratios_deserialize_as_nan() {
        let fault = FaultResult {
            throughput_ratio: f64::NAN,
            p99_ratio: f64::INFINITY,
            ..FaultResult::default()
        };
        let read: FaultResult =
            serde_json::from_value(serde_json::to_value(&fault).unwrap()).unwrap();
        assert!(read.throughput_ratio.is_nan() && read.p99_ratio.is_nan());
    }

    #[test]
    fn verdict_respects_the_goal_direction() {
        let aim = |better, measured| PerformanceGoal {
            better,
            floor: Some(2.0),
            aim: Some(if better == GoalDirection::Higher { 3.0 } else { 1.0 }),
            measured,
            ..PerformanceGoal::default()
        };
        let verdicts = |better| {
            [Some(0.9), Some(2.0), Some(3.1), Some(f64::NAN), None]
                .map(|measured| aim(better, measured).verdict())
        };
        use GoalStatus::{GoalMet, Missed, NotMeasured, RequiredMet};
        assert_eq!(
            verdicts(GoalDirection::Higher),
            [Missed, RequiredMet, GoalMet, NotMeasured, NotMeasured]
        );
        assert_eq!(
            verdicts(GoalDirection::Lower),
            [GoalMet, RequiredMet, Missed, NotMeasured, NotMeasured]
        );
    }
}
