//! Calculates how busy the processes of a measurement were.

use std::time::Duration;

use crate::driver::window::WindowResult;
use crate::results::CpuUse;
use crate::servers::BenchServers;
use crate::servers::process_stats::ServerKind;
use crate::targets::BenchTarget;

/// Returns the mean CPU use over the `windows` of `target`, or `None` if it does not use Redis.
pub fn cpu_use(
    windows: &[WindowResult],
    target: BenchTarget,
    servers: &BenchServers,
) -> Option<CpuUse> {
    if !target.server_kinds().contains(&ServerKind::Redis) {
        return None;
    }

    let processes = servers.processes();
    let busiest_proxy = |window: &WindowResult| {
        let times = processes.iter().zip(&window.cpu.servers);
        let of_proxies = times.filter(|(process, _)| process.kind == ServerKind::Proxy);
        of_proxies.map(|(_, time)| *time).max()?
    };
    let all_local = |window: &WindowResult| {
        Some(window.cpu.client + window.cpu.servers.iter().flatten().sum::<Duration>())
    };

    Some(CpuUse {
        generator_cores: cores(windows, |window| Some(window.cpu.client))?,
        proxy_cores: cores(windows, busiest_proxy).filter(|_| target.uses_proxy()),
        proxy_threads: servers.proxy_threads(),
        redis_cores: cores(windows, |window| window.busiest_redis_cpu),
        local_cores: cores(windows, all_local)?,
        machine_busy: cores(windows, |window| Some(window.took.mul_f64(window.machine_busy?))),
    })
}

/// Divides the total of `cpu_time` by the length of the windows. Returns `None` if a window has no
/// value.
fn cores(
    windows: &[WindowResult],
    cpu_time: impl Fn(&WindowResult) -> Option<Duration>,
) -> Option<f64> {
    let used: Duration = windows.iter().map(cpu_time).sum::<Option<_>>()?;
    let elapsed: Duration = windows.iter().map(|window| window.took).sum();
    (!elapsed.is_zero()).then(|| used.div_duration_f64(elapsed))
}
