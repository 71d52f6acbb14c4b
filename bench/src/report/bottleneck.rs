//! Names the process that limited each target's rate, as far as the measured CPU use shows it.

use std::collections::BTreeMap;

use super::labels;
use super::paragraph::Paragraph;
use crate::results::{BenchResults, CpuUse, RunInfo, ServerSetup};

/// The share of its available CPU time from which a process or a machine counts as the limit.
const SATURATED: f64 = 0.9;

/// The resource that limited a rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Bottleneck {
    Redis,
    Proxy,
    Generator,
    /// All cores of the load generator's machine were busy, mostly with this run.
    Machine,
    /// All cores were busy, mostly with other programs. The run may have had another limit.
    OtherPrograms,
    /// Every process was measured, and none was short of CPU time.
    NotCpu,
    /// No measured process was short of CPU time, but the proxy or Redis was not measured.
    Unknown,
}

impl Bottleneck {
    fn find(cpu: &CpuUse, setup: &ServerSetup, run: &RunInfo) -> Self {
        let is_saturated =
            |cores: f64, available: u32| available > 0 && cores >= SATURATED * f64::from(available);

        // A container can have fewer cores than its machine, so check the run's own use too.
        let is_machine_saturated = cpu.machine_busy.is_some_and(|share| share >= SATURATED)
            || is_saturated(cpu.local_cores, run.machine.cores);

        // Redis executes all commands on one thread.
        if cpu.redis_cores.is_some_and(|cores| is_saturated(cores, 1)) {
            Self::Redis
        } else if cpu.proxy_cores.is_some_and(|cores| is_saturated(cores, cpu.proxy_threads)) {
            Self::Proxy
        } else if is_saturated(cpu.generator_cores, run.threads) {
            Self::Generator
        } else if is_machine_saturated && cpu.local_cores < f64::from(run.machine.cores) / 2.0 {
            Self::OtherPrograms
        } else if is_machine_saturated {
            Self::Machine
        } else if cpu.redis_cores.is_none() || (setup.proxies > 0 && cpu.proxy_cores.is_none()) {
            Self::Unknown
        } else {
            Self::NotCpu
        }
    }

    fn explanation(self) -> &'static str {
        match self {
            Self::Redis => "Limit: the CPU of a Redis server.",
            Self::Proxy => {
                "Limit: the proxy. For Redis, the rate is only a lower bound. To raise the load, \
                 run more proxies on free cores, with --start-proxies or --server."
            }
            Self::Generator => {
                "Limit: the load generator. For the servers, the rate is only a lower bound. To \
                 raise the load, raise --threads, or run the load generator on several machines."
            }
            Self::Machine => {
                "Limit: this machine's cores, which all its programs share. For Redis, the rate is \
                 only a lower bound. To raise the load, stop other programs, or run the proxies \
                 (--server) and Redis on other machines."
            }
            Self::OtherPrograms => {
                "Limit: unknown, so the rate is only a lower bound. Other programs kept this \
                 machine's cores busy. To raise the load, stop them, or raise --clients."
            }
            Self::NotCpu => {
                "Limit: no single process's CPU, so the rate is only a lower bound. To raise the \
                 load, raise --clients. If that does not help, the limit can be --hold, contended \
                 locks, the network or a disk."
            }
            Self::Unknown => {
                "Limit: unknown, so the rate is only a lower bound. No measured process was \
                 CPU-bound. To raise the load, raise --clients, and watch the CPU use of the \
                 servers that were not measured."
            }
        }
    }
}

/// A measurement in which a target ran as fast as it could.
struct PeakLoad<'a> {
    label: String,
    setup: &'a ServerSetup,
    cpu: &'a CpuUse,
}

/// Returns one paragraph for each type of limit, which lists the targets that reached it.
pub fn paragraphs(results: &BenchResults) -> Vec<Paragraph> {
    let mut lines = BTreeMap::<Bottleneck, Vec<String>>::new();
    for peak in fastest_rows(results).chain(first_missed_rates(results)) {
        let bottleneck = Bottleneck::find(peak.cpu, peak.setup, &results.run);
        lines.entry(bottleneck).or_default().push(peak.describe());
    }

    let paragraph = |(bottleneck, items): (Bottleneck, _)| Paragraph {
        text: format!("{} CPU use, where 100% is one core:", bottleneck.explanation()),
        items,
    };
    lines.into_iter().map(paragraph).collect()
}

/// Returns the fastest closed-loop measurement of each target.
fn fastest_rows(results: &BenchResults) -> impl Iterator<Item = PeakLoad<'_>> {
    results.rows.iter().filter_map(|row| {
        let mut of_target = results.rows.iter().filter(|other| other.target == row.target);
        if row.pairs == 0 || of_target.any(|other| other.pairs_per_s > row.pairs_per_s) {
            return None;
        }
        Some(PeakLoad { label: labels::row(row), setup: &row.setup, cpu: row.cpu_use.as_ref()? })
    })
}

/// Returns the lowest rate above all sustained ones, for each open-loop test that has such a rate.
fn first_missed_rates(results: &BenchResults) -> impl Iterator<Item = PeakLoad<'_>> {
    results.open_loop.iter().filter_map(|open| {
        let missed = open.steps.iter().rev().take_while(|step| step.saturated.is_some());
        let step = missed.filter(|step| !step.disrupted && step.achieved_per_s > 0.0).last()?;
        let label = labels::step(open, step);
        Some(PeakLoad { label, setup: &open.setup, cpu: step.cpu_use.as_ref()? })
    })
}

impl PeakLoad<'_> {
    /// Lists the CPU use of the target's processes, starting with the busiest.
    fn describe(&self) -> String {
        let mut processes = vec![
            ("load generator", Some(self.cpu.generator_cores)),
            ("busiest Redis server", self.cpu.redis_cores),
        ];
        match self.setup.proxies {
            0 => {}
            1 => processes.push(("proxy", self.cpu.proxy_cores)),
            _ => processes.push(("busiest proxy", self.cpu.proxy_cores)),
        }
        processes.sort_by(|one, other| other.1.unwrap_or(-1.0).total_cmp(&one.1.unwrap_or(-1.0)));

        let uses = processes.into_iter().map(|(name, cores)| match cores {
            Some(cores) => format!("{name} {:.0}%", 100.0 * cores),
            None => format!("{name} not measured"),
        });
        format!("{}: {}", self.label, Vec::from_iter(uses).join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::{ClosedLoopResult, MachineInfo, OpenLoopResult, RateStepResult};

    /// The CPU use of a run in which every process has time to spare.
    const IDLE: CpuUse = CpuUse {
        generator_cores: 0.3,
        proxy_cores: Some(0.5),
        proxy_threads: 1,
        redis_cores: Some(0.07),
        local_cores: 1.0,
        machine_busy: Some(0.5),
    };

    fn with_proxy() -> ServerSetup {
        ServerSetup { proxies: 1, ..Default::default() }
    }

    fn on_two_cores() -> RunInfo {
        let machine = MachineInfo { cores: 2, ..Default::default() };
        RunInfo { threads: 1, machine, ..Default::default() }
    }

    #[test]
    fn only_a_measured_and_saturated_process_is_named() {
        for (cpu, expected) in [
            (IDLE, Bottleneck::NotCpu),
            (CpuUse { redis_cores: Some(0.9), proxy_cores: Some(1.0), ..IDLE }, Bottleneck::Redis),
            (CpuUse { proxy_cores: Some(0.9), local_cores: 2.0, ..IDLE }, Bottleneck::Proxy),
            (CpuUse { proxy_cores: Some(1.2), proxy_threads: 2, ..IDLE }, Bottleneck::NotCpu),
            (CpuUse { generator_cores: 0.9, proxy_cores: None, ..IDLE }, Bottleneck::Generator),
            (CpuUse { local_cores: 1.8, ..IDLE }, Bottleneck::Machine),
            (CpuUse { machine_busy: Some(0.9), ..IDLE }, Bottleneck::Machine),
            (
                CpuUse { machine_busy: Some(0.9), local_cores: 0.1, ..IDLE },
                Bottleneck::OtherPrograms,
            ),
            (CpuUse { proxy_cores: None, ..IDLE }, Bottleneck::Unknown),
            (CpuUse { redis_cores: None, ..IDLE }, Bottleneck::Unknown),
        ] {
            assert_eq!(Bottleneck::find(&cpu, &with_proxy(), &on_two_cores()), expected, "{cpu:?}");
        }

        let library = CpuUse { proxy_cores: None, ..IDLE };
        let found = Bottleneck::find(&library, &ServerSetup::default(), &on_two_cores());
        assert_eq!(found, Bottleneck::NotCpu, "a target without a proxy is fully measured");
    }

    #[test]
    fn each_target_is_judged_at_its_peak() {
        let row = |clients, pairs_per_s| ClosedLoopResult {
            target: "unary".to_owned(),
            clients,
            pairs: 1,
            pairs_per_s,
            setup: with_proxy(),
            cpu_use: Some(CpuUse { proxy_cores: None, ..IDLE }),
            ..Default::default()
        };
        let open = |steps: &[(f64, bool)]| {
            let step = |&(offered_per_s, is_missed): &(f64, bool)| RateStepResult {
                offered_per_s,
                achieved_per_s: 1.0,
                saturated: is_missed.then(String::new),
                cpu_use: Some(CpuUse { proxy_cores: Some(0.95), ..IDLE }),
                ..Default::default()
            };
            let steps = steps.iter().map(step).collect();
            let target = "stream".to_owned();
            OpenLoopResult { target, setup: with_proxy(), steps, ..Default::default() }
        };
        let results = BenchResults {
            run: on_two_cores(),
            rows: vec![row(1, 10.0), row(8, 30.0), row(64, 20.0)],
            open_loop: vec![
                open(&[(10.0, true), (10.0, false), (15.0, true), (20.0, true)]),
                open(&[(5.0, false)]),
            ],
            ..Default::default()
        };

        let [proxy, unknown] = &paragraphs(&results)[..] else { panic!("expected two limits") };
        assert_eq!(
            proxy.items,
            ["stream at 15 cycles/s: proxy 95%, load generator 30%, busiest Redis server 7%"]
        );
        assert_eq!(
            unknown.items,
            ["unary, 8 clients: load generator 30%, busiest Redis server 7%, proxy not measured"]
        );
        assert!(proxy.text.contains("lower bound") && unknown.text.contains("lower bound"));
    }
}
