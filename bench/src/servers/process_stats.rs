//! Reads the CPU time and memory use of processes.
//!
//! The kernel reports CPU time in 10 ms ticks. That is too coarse for a single request, but
//! accurate to about 1% over a window of several seconds.

use std::io;
use std::time::Duration;

use super::platform;

/// The role of a server process in a benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerKind {
    Proxy,
    /// A Redis server: a lock node or the designated token counter.
    Redis,
    Etcd,
}

/// A local server process whose resource use is measured.
#[derive(Clone, Debug)]
pub struct ServerProcess {
    /// The label used in results, such as `proxy 1`, `node 3`, `fence` or `etcd`.
    pub name: String,
    pub kind: ServerKind,
    pub pid: u32,
}

/// The user and system CPU time of the load generator and of each server process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CpuTime {
    /// The CPU time of the load generator.
    pub client: Duration,
    /// The CPU time of each server, in the order of the process list. `None` if the process has
    /// exited.
    pub servers: Vec<Option<Duration>>,
}

impl CpuTime {
    /// Reads the CPU time that the load generator and `processes` have used since they started.
    pub fn read(processes: &[ServerProcess]) -> io::Result<Self> {
        let servers =
            processes.iter().map(|process| platform::cpu_time(process.pid).ok()).collect();
        let client = platform::cpu_time(std::process::id())?;
        Ok(Self { client, servers })
    }

    /// Returns the CPU time used between the `earlier` snapshot and this one.
    pub fn since(&self, earlier: &Self) -> Self {
        let readings = self.servers.iter().zip(&earlier.servers);
        Self {
            client: self.client.saturating_sub(earlier.client),
            servers: readings.map(|(&now, &then)| Some(now?.saturating_sub(then?))).collect(),
        }
    }

    /// Returns the total CPU time of all servers of `kind`. Returns `None` if there are no such
    /// servers or one has exited.
    pub fn total_for_kind(
        &self,
        kind: ServerKind,
        processes: &[ServerProcess],
    ) -> Option<Duration> {
        let of_kind =
            processes.iter().zip(&self.servers).filter(|(process, _)| process.kind == kind);
        let times: Vec<Duration> = of_kind.map(|(_, time)| *time).collect::<Option<_>>()?;
        if times.is_empty() { None } else { Some(times.iter().sum()) }
    }
}

/// Returns the resident memory of the largest local proxy in KiB, or `None` if no proxy runs
/// locally.
pub fn proxy_resident_kib(processes: &[ServerProcess]) -> Option<u64> {
    processes
        .iter()
        .filter(|process| process.kind == ServerKind::Proxy)
        .filter_map(|process| platform::resident_kib(process.pid))
        .max()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(kind: ServerKind, pid: u32) -> ServerProcess {
        ServerProcess { name: "x".to_owned(), kind, pid }
    }

    #[test]
    fn resident_memory_is_in_kib() {
        let ourselves = process(ServerKind::Proxy, std::process::id());
        assert!(proxy_resident_kib(&[ourselves]).unwrap() > 100);
        assert_eq!(proxy_resident_kib(&[process(ServerKind::Etcd, 1)]), None);
    }

    #[test]
    fn cpu_time_is_attributed_to_the_busy_process() {
        let processes =
            [process(ServerKind::Proxy, std::process::id()), process(ServerKind::Redis, 1)];
        let before = CpuTime::read(&processes).unwrap();
        let started = std::time::Instant::now();
        // Spin until this process has used 50 ms of CPU, regardless of other load on the machine.
        while CpuTime::read(&processes).unwrap().since(&before).client < Duration::from_millis(50) {
            assert!(started.elapsed() < Duration::from_secs(60));
        }
        let used = CpuTime::read(&processes).unwrap().since(&before);
        assert!(
            used.total_for_kind(ServerKind::Proxy, &processes).unwrap()
                >= Duration::from_millis(50),
            "{used:?}"
        );
    }

    #[test]
    fn totals_by_kind_are_none_for_exited_processes() {
        let ms = Duration::from_millis;
        let time = |client, servers: [Option<u64>; 4]| CpuTime {
            client: ms(client),
            servers: servers.map(|time| time.map(ms)).into(),
        };
        let processes = [ServerKind::Proxy, ServerKind::Redis, ServerKind::Redis, ServerKind::Etcd]
            .map(|kind| process(kind, 1));
        let used = time(11, [Some(22), Some(33), Some(44), None])
            .since(&time(1, [Some(2), Some(3), Some(4), Some(5)]));
        assert_eq!(used, time(10, [Some(20), Some(30), Some(40), None]));
        assert_eq!(used.total_for_kind(ServerKind::Redis, &processes), Some(ms(70)));
        assert_eq!(used.total_for_kind(ServerKind::Etcd, &processes), None);
        assert_eq!(used.total_for_kind(ServerKind::Proxy, &[]), None);
    }
}
