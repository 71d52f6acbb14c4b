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
        let mut next = || Some(Pid::from_raw(fields.next()?.parse().ok()?));
        let (parent, group) = (next()?, next()?);
        Some((
            Self {
                pid: Pid::from_raw(pid.parse().ok()?),
                parent,
                group,
                program: program.to_owned(),
            },
            has_ended,
        ))
    }
}

/// Returns the running descendants of `ancestor`, except those in `excluded` and their descendants.
pub(super) fn descendants(ancestor: Pid, excluded: &[Pid]) -> Vec<ProcessInfo> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let read = entries
        .filter(|entry| entry.file_name().as_encoded_bytes()[0].is_ascii_digit())
        .filter_map(|entry| {
            // Skip processes that have exited since the directory was read.
            ProcessInfo::parse_stat(&String::from_utf8_lossy(
                &fs::read(entry.path().join("stat")).ok()?,
            ))
        });
    let mut left: Vec<(ProcessInfo, bool)> =
        read.filter(|(process, _)| !excluded.contains(&process.pid)).collect();
    let (mut known, mut found) = (HashSet::from([ancestor]), Vec::new());
    loop {
        let (ours, rest): (Vec<_>, Vec<_>) =
            left.into_iter().partition(|(process, _)| known.contains(&process.parent));
        if ours.is_empty() {
            return found;
        }
        known.extend(ours.iter().map(|(process, _)| process.pid));
        found.extend(
            ours.into_iter().filter(|(_, has_ended)| !has_ended).map(|(process, _)| process),
        );
        left = rest;
    }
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
