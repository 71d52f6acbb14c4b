//! Generates and injects the faults of a simulated run, based on its seed.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use crate::oracle::Assumptions;
use crate::oracle::history::{ClockStep, RunTime};
use crate::world::{SharedWorld, World};

/// The data that a server still has after a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SurvivingData {
    Everything,
    Nothing,
    /// A random half of the keys.
    Some,
    /// The data from an earlier snapshot.
    Snapshot,
}

#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// A server is killed with SIGKILL and restarted later.
    Crash {
        site: usize,
        down: Duration,
        keeps: SurvivingData,
    },
    /// A server is paused with SIGSTOP and resumed later.
    Stop {
        site: usize,
        span: Duration,
    },
    /// A snapshot of a server's data is saved for a later restart.
    Save {
        site: usize,
    },
    /// The route from a proxy to a server holds back requests, replies or both for a while.
    Blackhole {
        proxy: usize,
        site: usize,
        requests: bool,
        replies: bool,
        span: Duration,
    },
    Slow {
        proxy: usize,
        site: usize,
        by: Duration,
        span: Duration,
    },
    /// A server's script cache is flushed repeatedly.
    Flushes {
        site: usize,
        span: Duration,
    },
    /// Connections break before or after the server has executed a request.
    Cuts {
        proxy: usize,
        site: usize,
        span: Duration,
    },
    /// Scripts fail partway through and keep their writes.
    Fails {
        proxy: usize,
        site: usize,
        span: Duration,
    },
    StopProxy {
        proxy: usize,
        span: Duration,
    },
    KillProxy {
        proxy: usize,
        span: Duration,
    },
    /// All lock keys on a server are deleted.
    Delete {
        site: usize,
    },
    /// A server's wall clock steps forward or backward.
    ClockStep {
        site: usize,
        by: Duration,
        back: bool,
    },
}

/// A fault that goes beyond the baseline: data loss, a clock step or deleted keys on lock nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SevereFault {
    Forgets,
    ForgetsSome,
    HasOldData,
    MajorityForgets,
    ClockAhead,
    ClockBack,
    MajorityAhead,
    LosesKeys,
    MajorityLosesKeys,
}

impl SevereFault {
    /// All severe faults, each with a description for the results table.
    pub const ALL: [(Self, &str); 9] = [
        (Self::Forgets, "a node restarts without its data"),
        (Self::ForgetsSome, "a node restarts with half of its keys"),
        (Self::HasOldData, "a node restarts with an old copy of its data"),
        (Self::MajorityForgets, "a majority restarts without its data"),
        (Self::ClockAhead, "a node's clock steps forward by 0.1 to 20 s"),
        (Self::ClockBack, "a node's clock steps back by 0.1 to 20 s"),
        (Self::MajorityAhead, "the clocks of a majority step forward by 0.1 to 20 s"),
        (Self::LosesKeys, "somebody deletes the locks on a node"),
        (Self::MajorityLosesKeys, "somebody deletes the locks on a majority"),
    ];

    /// Returns the class of guarantees that must hold despite this fault.
    pub fn assumptions(self) -> Assumptions {
        match self {
            Self::LosesKeys | Self::MajorityLosesKeys => Assumptions::Broken,
            _ => Assumptions::Guarded,
        }
    }
}

/// The faults of one run with their start times.
#[derive(Clone, Debug, Default)]
pub struct FaultPlan(pub Vec<(RunTime, Fault)>);

impl FaultPlan {
    /// Generates up to nine baseline faults before `until`, plus one to three instances of
    /// `breakage`.
    pub fn generate(
        rng: &mut StdRng,
        nodes: usize,
        proxies: usize,
        until: RunTime,
        breakage: Option<SevereFault>,
    ) -> Self {
        let count = rng.random_range(0..10);
        let at = |rng: &mut StdRng| millis(rng, 100, until.as_millis() as u64);
        let mut plan: Vec<(RunTime, Fault)> = Vec::new();

        for _ in 0..count {
            let at = at(rng);
            let fault = tolerated_fault(rng, nodes, proxies);
            if let Fault::Crash { site, keeps: SurvivingData::Snapshot, .. } = fault {
                plan.push((at.saturating_sub(millis(rng, 50, 3_000)), Fault::Save { site }));
            }
            plan.push((at, fault));

            // Empty the counter repeatedly, faster than restarting from the current time could
            // compensate for.
            if matches!(fault, Fault::Crash { keeps: SurvivingData::Nothing, .. })
                && rng.random_bool(0.5)
            {
                let down = Duration::from_millis(5);
                let again = |n: u32| {
                    (
                        at + n * Duration::from_millis(150),
                        Fault::Crash { site: nodes, down, keeps: SurvivingData::Nothing },
                    )
                };
                plan.extend((1..8).map(again));

                // Meanwhile, let writes reach only some of the nodes.
                for (proxy, site) in
                    (0..proxies).flat_map(|proxy| (0..nodes).map(move |site| (proxy, site)))
                {
                    if rng.random_bool(0.5) {
                        plan.push((
                            at,
                            Fault::Cuts { proxy, site, span: Duration::from_millis(1_200) },
                        ));
                    }
                }
            }

            // Model a correlated failure, such as a bad switch, that hits other nodes at the same
            // instant.
            if rng.random_bool(0.2) {
                plan.extend(
                    (0..nodes)
                        .filter(|_| rng.random_bool(0.6))
                        .map(|site| (at, fault.on_node(site))),
                );
            }
        }

        if let Some(breakage) = breakage {
            for _ in 0..rng.random_range(1..4) {
                let happens = at(rng);
                // Real snapshots may be half an hour old. One second has the same effect here.
                let saved = happens.saturating_sub(millis(rng, 50, 1_000));
                plan.extend((0..nodes).map(|site| (saved, Fault::Save { site })));
                plan.extend(
                    breakage.generate(rng, nodes).into_iter().map(|fault| (happens, fault)),
                );
            }
        }

        plan.sort_by_key(|(at, _)| *at);
        Self(plan)
    }

    /// Adds permanent latency between some proxies and the designated counter, whose index is
    /// `nodes`.
    pub fn slow_down_counter(&mut self, rng: &mut StdRng, nodes: usize, proxies: usize) {
        let far: Vec<usize> = (0..proxies).filter(|_| rng.random_bool(0.5)).collect();
        for proxy in far {
            let far = Fault::Slow {
                proxy,
                site: nodes,
                by: millis(rng, 5, 40),
                span: Duration::from_secs(60),
            };
            self.0.insert(0, (RunTime::ZERO, far));
        }
    }

    /// Injects each fault at its start time, and returns when the last one has ended.
    pub async fn inject(self, world: Arc<World>) {
        let mut tasks = tokio::task::JoinSet::new();
        for (at, fault) in self.0 {
            let world = world.clone();
            tasks.spawn(async move {
                world.shared.time.until(at).await;
                fault.inject(&world).await;
            });
        }

        while tasks.join_next().await.is_some() {}
    }
}

fn millis(rng: &mut StdRng, from: u64, to: u64) -> Duration {
    Duration::from_micros(rng.random_range(from * 1_000..=to * 1_000))
}

/// Returns a random baseline fault, under which all guarantees must hold.
fn tolerated_fault(rng: &mut StdRng, nodes: usize, proxies: usize) -> Fault {
    let site = rng.random_range(0..=nodes);
    let proxy = rng.random_range(0..proxies);
    let span = if rng.random_bool(0.7) { millis(rng, 5, 400) } else { millis(rng, 400, 4_000) };

    match rng.random_range(0..12) {
        // After any data loss, the counter must restart above all tokens that it has issued.
        0 if site == nodes && rng.random_bool(0.5) => {
            Fault::Crash { site, down: span, keeps: SurvivingData::Nothing }
        }
        0 if site == nodes => Fault::Crash { site, down: span, keeps: SurvivingData::Snapshot },
        0 | 1 => Fault::Crash { site, down: span, keeps: SurvivingData::Everything },
        2 | 3 => Fault::Stop { site, span },
        4 => Fault::Blackhole { proxy, site, requests: true, replies: rng.random_bool(0.5), span },
        5 => Fault::Blackhole { proxy, site, requests: false, replies: true, span },
        6 => Fault::Slow { proxy, site, by: millis(rng, 1, 120), span },
        7 => Fault::Cuts { proxy, site, span },
        11 => Fault::Flushes { site, span },
        8 => Fault::Fails { proxy, site: rng.random_range(0..nodes), span },
        9 => Fault::StopProxy { proxy, span },
        _ => Fault::KillProxy { proxy, span },
    }
}

impl SevereFault {
    /// Picks random nodes and returns the faults to inject on them.
    fn generate(self, rng: &mut StdRng, nodes: usize) -> Vec<Fault> {
        let mut sites: Vec<usize> = (0..nodes).collect();
        sites.shuffle(rng);

        let crash =
            |rng: &mut StdRng, site, keeps| Fault::Crash { site, down: millis(rng, 1, 50), keeps };
        let leap = |rng: &mut StdRng, site, back| Fault::ClockStep {
            site,
            by: millis(rng, 100, 20_000),
            back,
        };

        match self {
            Self::Forgets => vec![crash(rng, sites[0], SurvivingData::Nothing)],
            Self::ForgetsSome => vec![crash(rng, sites[0], SurvivingData::Some)],
            Self::HasOldData => vec![crash(rng, sites[0], SurvivingData::Snapshot)],
            Self::MajorityForgets => sites[..nodes / 2 + 1]
                .iter()
                .map(|site| crash(rng, *site, SurvivingData::Nothing))
                .collect(),
            Self::ClockAhead => vec![leap(rng, sites[0], false)],
            Self::ClockBack => vec![leap(rng, sites[0], true)],
            Self::MajorityAhead => {
                sites[..nodes / 2 + 1].iter().map(|site| leap(rng, *site, false)).collect()
            }
            Self::LosesKeys => vec![Fault::Delete { site: sites[0] }],
            Self::MajorityLosesKeys => {
                sites[..nodes / 2 + 1].iter().map(|site| Fault::Delete { site: *site }).collect()
            }
        }
    }
}

impl Fault {
    /// Returns this fault applied to the lock node `other`. A crash there loses no data.
    fn on_node(self, other: usize) -> Self {
        let mut fault = self;
        if let Self::Crash { keeps, .. } = &mut fault {
            *keeps = SurvivingData::Everything;
        }

        match &mut fault {
            Self::Crash { site, .. }
            | Self::Stop { site, .. }
            | Self::Save { site }
            | Self::Delete { site }
            | Self::Blackhole { site, .. }
            | Self::Slow { site, .. }
            | Self::Flushes { site, .. }
            | Self::Cuts { site, .. }
            | Self::Fails { site, .. }
            | Self::ClockStep { site, .. } => *site = other,
            Self::StopProxy { .. } | Self::KillProxy { .. } => {}
        }
        fault
    }

    /// Injects the fault and, if it has a duration, schedules or awaits its end.
    pub async fn inject(self, world: &Arc<World>) {
        let shared = &world.shared;
        match self {
            Self::Crash { site, down, keeps } => crash(world, site, down, keeps).await,
            Self::Stop { site, span } => {
                let until = shared.fault(server(world, site), "stopped", span);
                let earlier_end = shared.state().sites[site].paused_until;
                shared.state().sites[site].paused_until = earlier_end.max(until);
                shared.sleep(span).await;
            }
            Self::Save { site } => {
                let mut state = shared.state();
                let copy = state.sites[site].server.snapshot();
                state.sites[site].snapshot = Some(copy);
            }
            Self::Delete { site } => {
                shared.fault(server(world, site), "locks are deleted", Duration::ZERO);
                world.delete_keys(site, "lock:");
            }

            Self::Blackhole { proxy, site, requests, replies, span } => {
                let until = shared.fault(
                    route_name(world, proxy, site),
                    format_args!("hole {requests} {replies}"),
                    span,
                );
                let line = &mut shared.state().routes[proxy][site];
                line.requests_held_until = if requests { until } else { line.requests_held_until };
                line.replies_held_until = if replies { until } else { line.replies_held_until };
            }
            Self::Slow { proxy, site, by, span } => {
                let until = shared.fault(
                    route_name(world, proxy, site),
                    format_args!("slower by {by:?}"),
                    span,
                );
                let line = &mut shared.state().routes[proxy][site];
                line.slow = by;
                line.slow_until = until;
            }

            Self::Flushes { site, span } => {
                let until = shared.fault(server(world, site), "scripts are flushed", span);
                while shared.now() < until {
                    shared.state().sites[site].server.flush_scripts();
                    shared.sleep(shared.span(1, 20)).await;
                }
            }

            Self::Cuts { proxy, site, span } => {
                shared.fault(route_name(world, proxy, site), "cuts", span);
                shared.state().routes[proxy][site].cuts_one_in = 4;
                shared.sleep(span).await;
                shared.state().routes[proxy][site].cuts_one_in = 0;
            }
            Self::Fails { proxy, site, span } => {
                shared.fault(route_name(world, proxy, site), "calls fail half way", span);
                shared.state().routes[proxy][site].fails_one_in = 4;
                shared.sleep(span).await;
                shared.state().routes[proxy][site].fails_one_in = 0;
            }

            Self::StopProxy { proxy, span } => {
                world.proxy(proxy).pause(span);
                shared.sleep(span).await;
            }
            Self::KillProxy { proxy, span } => world.replace_proxy(proxy, span).await,

            Self::ClockStep { site, by, back } => {
                let us = i64::try_from(by.as_micros()).expect("short");
                shared.fault(
                    server(world, site),
                    format_args!("clock steps by {us} us, back: {back}"),
                    Duration::ZERO,
                );
                let now = shared.now();
                let state = &mut *shared.state();
                if !back {
                    state.sites[site].unrecorded_step.get_or_insert(now);
                    let resumes = state.sites[site].stores_resume(now);
                    let step = ClockStep { at: now, by, nodes: world.size.nodes, resumes };
                    state.history.clock_steps.push(step);
                }
                state.sites[site].clock.offset_us += if back { -us } else { us };
                state.set_back += if back { by } else { Duration::ZERO };
            }
        }
    }
}

async fn crash(world: &Arc<World>, site: usize, down: Duration, keeps: SurvivingData) {
    let shared: &Arc<SharedWorld> = &world.shared;
    if !shared.state().sites[site].up {
        return;
    }

    shared.fault(server(world, site), format_args!("killed, keeps {keeps:?}"), down);
    let wires = shared.state().sites[site].crash();
    for wire in wires {
        wire.cut(shared, &world.proxy(wire.proxy).gate, "connection reset by a server that died");
    }
    shared.sleep(down).await;

    // Draw the random number first, because doing so locks the shared state.
    let luck: u64 = shared.with_rng(rand::Rng::next_u64);
    let mut state = shared.state();
    let site = &mut state.sites[site];
    site.paused_until = RunTime::ZERO;

    let mut key = 0_u32;
    site.restart(|_| {
        key += 1;
        match keeps {
            SurvivingData::Everything | SurvivingData::Snapshot => true,
            SurvivingData::Nothing => false,
            SurvivingData::Some => luck >> (key % 64) & 1 == 1,
        }
    });

    if let Some(copy) = site.snapshot.take().filter(|_| keeps == SurvivingData::Snapshot) {
        site.server.restore(copy);
    }
}

fn server(world: &World, site: usize) -> String {
    if site == world.size.nodes { "counter".to_owned() } else { format!("node {site}") }
}

fn route_name(world: &World, proxy: usize, site: usize) -> String {
    format!("proxy {proxy} to {}", server(world, site))
}
