//! Reads the resource use of a process: from `/proc` on Linux, and from `ps` elsewhere.

#[cfg(target_os = "linux")]
pub use linux::{cpu_time, resident_kib};
#[cfg(not(target_os = "linux"))]
pub use portable::{cpu_time, resident_kib};

#[cfg(target_os = "linux")]
mod linux {
    use std::io;
    use std::time::Duration;

    use procfs::process::Process;

    pub fn resident_kib(pid: u32) -> Option<u64> {
        let process = Process::new(pid.cast_signed()).ok()?;
        process.status().ok()?.vmrss
    }

    /// Returns the user plus system time of all threads, without that of child processes.
    pub fn cpu_time(pid: u32) -> io::Result<Duration> {
        let process = Process::new(pid.cast_signed()).map_err(io::Error::other)?;
        let stat = process.stat().map_err(io::Error::other)?;

        let ticks = stat.utime + stat.stime;
        Ok(Duration::from_micros(ticks * 1_000_000 / procfs::ticks_per_second()))
    }
}

#[cfg(any(not(target_os = "linux"), test))]
mod portable {
    use std::io;
    use std::process::Command;
    use std::time::Duration;

    pub fn resident_kib(pid: u32) -> Option<u64> {
        column(pid, "rss=").ok()?.parse().ok()
    }

    /// Returns the user plus system time of all threads, without that of child processes.
    pub fn cpu_time(pid: u32) -> io::Result<Duration> {
        let text = column(pid, "time=")?;
        parse_time(&text).ok_or_else(|| {
            io::Error::other(format!("ps reports no CPU time for process {pid}: {text:?}"))
        })
    }

    fn column(pid: u32, name: &str) -> io::Result<String> {
        let mut ps = Command::new("/bin/ps");
        let output = ps.env_clear().args(["-o", name, "-p", &pid.to_string()]).output()?;
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    /// Parses `[HOURS:]MINUTES:SECONDS`, where the seconds may have a fraction.
    fn parse_time(text: &str) -> Option<Duration> {
        let mut seconds = 0.0;
        for part in text.split(':') {
            seconds = 60.0 * seconds + part.parse::<f64>().ok()?;
        }
        Duration::try_from_secs_f64(seconds).ok()
    }

    #[test]
    fn ps_reports_memory_and_cpu_time() {
        assert!(resident_kib(std::process::id()).unwrap() > 100);
        assert!(cpu_time(std::process::id()).is_ok());

        assert_eq!(parse_time("61:02.25"), Some(Duration::from_millis(3_662_250)));
        assert_eq!(parse_time("01:01:02"), Some(Duration::from_secs(3_662)));
        assert_eq!(parse_time(""), None);
    }
}
