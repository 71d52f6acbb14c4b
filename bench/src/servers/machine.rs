//! Collects the hardware details, machine load and library versions that are recorded with the
//! results.

use std::fs::read_to_string;

use nix::sys::utsname::uname;

use crate::results::MachineInfo;

/// Returns the CPU, memory, kernel and load average of the local machine.
///
/// Outside Linux, only the cores and the kernel are known.
pub fn describe_host() -> MachineInfo {
    let read = |path: &str| read_to_string(path).unwrap_or_default();
    let kernel = uname()
        .map(|name| format!("{} {}", name.sysname().display(), name.release().display()))
        .unwrap_or_default();

    MachineInfo {
        cores: std::thread::available_parallelism().map_or(0, |count| count.get() as u32),
        cpu_model: field(&read("/proc/cpuinfo"), "model name").unwrap_or_default(),
        memory_mib: field(&read("/proc/meminfo"), "MemTotal")
            .and_then(|total| kib(&total))
            .unwrap_or_default()
            / 1024,
        kernel,
        load_average: read("/proc/loadavg")
            .split(' ')
            .next()
            .and_then(|load| load.parse().ok())
            .unwrap_or_default(),
    }
}

/// The time that all cores have spent since the machine started, in clock ticks.
#[derive(Clone, Copy, Debug)]
pub struct CoreTicks {
    idle: u64,
    total: u64,
}

impl CoreTicks {
    /// Reads the current counts. Returns `None` outside Linux.
    pub fn read() -> Option<Self> {
        Self::parse(&read_to_string("/proc/stat").ok()?)
    }

    fn parse(stat: &str) -> Option<Self> {
        let words = stat.lines().next()?.strip_prefix("cpu ")?.split_whitespace();
        // The columns after the eighth repeat time that earlier ones include.
        let ticks: Vec<u64> = words.take(8).map(|word| word.parse().ok()).collect::<Option<_>>()?;
        let [_user, _nice, _system, idle, io_wait, ..] = ticks[..] else { return None };
        Some(Self { idle: idle + io_wait, total: ticks.iter().sum() })
    }

    /// Returns the share of the time since `earlier` in which the cores were busy, from 0 to 1.
    pub fn busy_share_since(self, earlier: Self) -> Option<f64> {
        let total = self.total.checked_sub(earlier.total).filter(|total| *total > 0)?;
        let busy = total.saturating_sub(self.idle.saturating_sub(earlier.idle));
        Some(busy as f64 / total as f64)
    }
}

/// Returns the value of the first `name: value` line with the given name.
fn field(text: &str, name: &str) -> Option<String> {
    let fields = text.lines().filter_map(|line| line.split_once(':'));
    fields
        .into_iter()
        .find(|(field, _)| field.trim() == name)
        .map(|(_, value)| value.trim().to_owned())
}

fn kib(text: &str) -> Option<u64> {
    text.strip_suffix("kB")?.trim().parse().ok()
}

/// Returns the version of `library` from the `Cargo.lock` that this binary was built with.
pub fn dependency_version(library: &str) -> Option<String> {
    version_in(include_str!("../../../Cargo.lock"), library)
}

fn version_in(lock_file: &str, library: &str) -> Option<String> {
    let package = lock_file.split_once(&format!("name = \"{library}\"\nversion = \""))?.1;
    package.split_once('"').map(|(version, _)| version.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_found_by_their_names() {
        let text = "processor\t: 0\nmodel name\t: X Y\n\
                    processor\t: 1\nmodel name\t: Z\nMemTotal:       2048 kB\n";
        assert_eq!(field(text, "model name").as_deref(), Some("X Y"));
        assert_eq!(field(text, "MemTotal").and_then(|total| kib(&total)), Some(2048));
        assert_eq!(field(text, "flags"), None);
        let machine = describe_host();
        assert!(
            machine.cores > 0 && machine.memory_mib > 0 && machine.kernel.starts_with("Linux"),
            "{machine:?}"
        );
    }

    #[test]
    fn waiting_for_a_disk_is_idle_time() {
        let before = CoreTicks::parse("cpu  10 0 10 10 10 0 0 0 0 0\ncpu0 1").unwrap();
        let after = CoreTicks::parse("cpu  60 0 30 25 20 0 5 0 40 0\ncpu0 1").unwrap();
        assert_eq!(after.busy_share_since(before), Some(0.75));
        assert_eq!(after.busy_share_since(after), None);
    }

    #[test]
    fn versions_are_those_of_the_lock_file() {
        assert!(dependency_version("rslock").is_some_and(|version| version.starts_with("0.")));
        assert_eq!(dependency_version("no-such-library"), None);
    }
}
