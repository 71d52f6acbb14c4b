//! Finds the descendants of a process by scanning `/proc`.

use std::collections::HashSet;
use std::{fmt, fs};

use nix::unistd::Pid;

/// A process as listed in `/proc`.
#[derive(Clone, Debug)]
pub(super) struct ProcessInfo {
    pub pid: Pid,
    pub parent: Pid,
    pub group: Pid,
    /// Executable name (the `comm` field).
    pub program: String,
}

impl fmt::Display for ProcessInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (process {})", self.program, self.pid)
    }
}

impl ProcessInfo {
    /// Parses the contents of `/proc/PID/stat`. Returns the process and whether it has exited, or
    /// `None` for malformed input.
    ///
    /// The executable name may contain any character, including parentheses.
    fn parse_stat(stat: &str) -> Option<(Self, bool)> {
        let (pid, rest) = stat.split_once(" (")?;
        let (program, rest) = rest.rsplit_once(") ")?;

        let mut fields = rest.split(' ');
        let has_ended = matches!(fields.next()?, "Z" | "X");
        let parent = Pid::from_raw(fields.next()?.parse().ok()?);
        let group = Pid::from_raw(fields.next()?.parse().ok()?);
        let pid = Pid::from_raw(pid.parse().ok()?);

        Some((Self { pid, parent, group, program: program.to_owned() }, has_ended))
    }
}

/// Returns the running descendants of `ancestor`, except those in `excluded` and their descendants.
pub(super) fn descendants(ancestor: Pid, excluded: &[Pid]) -> Vec<ProcessInfo> {
    let mut remaining = all_processes();
    remaining.retain(|(process, _)| !excluded.contains(&process.pid));

    let mut parents = HashSet::from([ancestor]);
    let mut running = Vec::new();
    loop {
        let (children, others): (Vec<_>, Vec<_>) =
            remaining.into_iter().partition(|(process, _)| parents.contains(&process.parent));
        if children.is_empty() {
            return running;
        }

        for (process, has_ended) in children {
            parents.insert(process.pid);
            if !has_ended {
                running.push(process);
            }
        }
        remaining = others;
    }
}

/// Returns each process in `/proc`, and whether it has exited.
fn all_processes() -> Vec<(ProcessInfo, bool)> {
    let Ok(entries) = fs::read_dir("/proc") else { return Vec::new() };

    let mut processes = Vec::new();
    for entry in entries.flatten() {
        let is_process = entry.file_name().as_encoded_bytes()[0].is_ascii_digit();
        // Skip processes that have exited since the directory was read.
        if is_process && let Ok(stat) = fs::read(entry.path().join("stat")) {
            processes.extend(ProcessInfo::parse_stat(&String::from_utf8_lossy(&stat)));
        }
    }
    processes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_names_may_contain_parentheses() {
        let (process, has_ended) = ProcessInfo::parse_stat("12 (a) R (b) S 3 4 5 0 -1\n").unwrap();
        assert_eq!(
            (process.pid.as_raw(), process.parent.as_raw(), process.group.as_raw()),
            (12, 3, 4)
        );
        assert_eq!((process.program.as_str(), has_ended), ("a) R (b", false));
        assert!(ProcessInfo::parse_stat("12 (a) Z 3 4 5").unwrap().1);
        assert!(
            ProcessInfo::parse_stat("").is_none() && ProcessInfo::parse_stat("12 (a) S").is_none()
        );
    }
}
