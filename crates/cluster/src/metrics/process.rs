//! The standard `process_*` metrics on Linux.
//!
//! Other systems use `metrics-process`. On Linux, that crate compiles a parser for all of `/proc`,
//! which lengthens every first build.

use std::fs;

use metrics::{Unit, counter, describe_counter, describe_gauge, gauge};
use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit};
use nix::unistd::{SysconfVar, sysconf};

const CPU_TIME: &str = "process_cpu_seconds_total";
const OPEN_FILES: &str = "process_open_fds";
const MAX_FILES: &str = "process_max_fds";
const VIRTUAL_MEMORY: &str = "process_virtual_memory_bytes";
const MAX_VIRTUAL_MEMORY: &str = "process_virtual_memory_max_bytes";
const RESIDENT_MEMORY: &str = "process_resident_memory_bytes";
const START_TIME: &str = "process_start_time_seconds";
const THREADS: &str = "process_threads";

/// The source of the metrics of this process.
pub(super) struct Collector {
    /// The Unix time of the boot in seconds, or `None` if `/proc/stat` is hidden. It is read only
    /// once, because a clock step changes it, which would look like a restart.
    boot_time: Option<u64>,
}

impl Default for Collector {
    fn default() -> Self {
        let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
        Self { boot_time: stat.lines().find_map(|line| line.strip_prefix("btime ")?.parse().ok()) }
    }
}

impl Collector {
    /// Registers the help texts with the current recorder.
    pub(super) fn describe(&self) {
        let help = "Total user and system CPU time spent in seconds.";
        describe_counter!(CPU_TIME, Unit::Seconds, help);
        for (name, unit, help) in [
            (OPEN_FILES, Unit::Count, "Number of open file descriptors."),
            (MAX_FILES, Unit::Count, "Maximum number of open file descriptors."),
            (VIRTUAL_MEMORY, Unit::Bytes, "Virtual memory size in bytes."),
            (
                MAX_VIRTUAL_MEMORY,
                Unit::Bytes,
                "Maximum amount of virtual memory available in bytes.",
            ),
            (RESIDENT_MEMORY, Unit::Bytes, "Resident memory size in bytes."),
            (START_TIME, Unit::Seconds, "Start time of the process since unix epoch in seconds."),
            (THREADS, Unit::Count, "Number of OS threads in the process."),
        ] {
            describe_gauge!(name, unit, help);
        }
    }

    /// Records the current values, and skips those that cannot be read.
    pub(super) fn collect(&self) {
        let usage = Usage::read();
        if let Some(usage) = usage {
            counter!(CPU_TIME).absolute(usage.cpu_seconds);
        }
        for (name, value) in [
            (OPEN_FILES, count_open_files()),
            (MAX_FILES, soft_limit(Resource::RLIMIT_NOFILE)),
            (VIRTUAL_MEMORY, usage.map(|usage| usage.virtual_bytes)),
            (MAX_VIRTUAL_MEMORY, soft_limit(Resource::RLIMIT_AS)),
            (RESIDENT_MEMORY, usage.map(|usage| usage.resident_bytes)),
            (START_TIME, usage.and_then(|usage| Some(self.boot_time? + usage.start_seconds))),
            (THREADS, usage.map(|usage| usage.threads)),
        ] {
            if let Some(value) = value {
                gauge!(name).set(value as f64);
            }
        }
    }
}

/// The values from `/proc/self/stat`.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Usage {
    cpu_seconds: u64,
    threads: u64,
    /// The time from the boot to the start of the process.
    start_seconds: u64,
    virtual_bytes: u64,
    resident_bytes: u64,
}

impl Usage {
    fn read() -> Option<Self> {
        let setting = |name| u64::try_from(sysconf(name).ok()??).ok();
        Self::parse(
            &String::from_utf8_lossy(&fs::read("/proc/self/stat").ok()?),
            setting(SysconfVar::CLK_TCK)?,
            setting(SysconfVar::PAGE_SIZE)?,
        )
    }

    fn parse(stat: &str, ticks_per_second: u64, page_bytes: u64) -> Option<Self> {
        // The numbers are those of proc_pid_stat(5). Field 2 is the program name in parentheses,
        // which can contain any character.
        let (_, after_name) = stat.rsplit_once(')')?;
        let field =
            |number: usize| after_name.split_whitespace().nth(number - 3)?.parse::<u64>().ok();
        Some(Self {
            cpu_seconds: (field(14)? + field(15)?) / ticks_per_second,
            threads: field(20)?,
            start_seconds: field(22)? / ticks_per_second,
            virtual_bytes: field(23)?,
            resident_bytes: field(24)? * page_bytes,
        })
    }
}

fn count_open_files() -> Option<u64> {
    // Since Linux 6.2, the size of the directory is its number of entries.
    match fs::metadata("/proc/self/fd").ok()?.len() {
        0 => Some(fs::read_dir("/proc/self/fd").ok()?.count() as u64),
        count => Some(count),
    }
}

/// Returns the soft limit of `resource`, or zero if it is unlimited.
fn soft_limit(resource: Resource) -> Option<u64> {
    let (soft, _) = getrlimit(resource).ok()?;
    Some(if soft == RLIM_INFINITY { 0 } else { soft as _ })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_program_name_does_not_shift_the_fields() {
        let stat =
            "7 (a) b) S 1 7 7 0 -1 4194304 90 0 0 0 250 160 0 0 20 0 3 0 6100 8192000 25 0\n";
        let expected = Usage {
            cpu_seconds: 4,
            threads: 3,
            start_seconds: 61,
            virtual_bytes: 8_192_000,
            resident_bytes: 102_400,
        };
        assert_eq!(Usage::parse(stat, 100, 4_096), Some(expected));
        assert_eq!(Usage::parse("7 (a) S 1", 100, 4_096), None);
    }

    #[test]
    fn every_process_metric_is_rendered_with_its_help() {
        let text = crate::metrics::Registry::new().unwrap().render();
        for prefix in ["process_", "# HELP process_"] {
            assert_eq!(text.lines().filter(|line| line.starts_with(prefix)).count(), 8, "{text}");
        }
    }
}
