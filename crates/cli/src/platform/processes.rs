//! Lists processes, from `/proc` or on the portable path from `ps`.

use std::collections::{HashSet, VecDeque};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::{fmt, fs};

use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{Pid, getpgid, getpid};
#[cfg(target_os = "linux")]
use procfs::{ProcResult, process::Process};

use super::is_portable;

/// The columns to request from `ps`. Each has this name on macOS, the BSDs and Linux.
const PS_COLUMNS: &str = "pid,ppid,pgid,stat,ucomm";

/// An entry of the process table.
#[derive(Clone, Debug)]
pub(crate) struct ProcessInfo {
    pub pid: Pid,
    pub parent: Pid,
    pub group: Pid,
    /// Executable name (the `comm` field).
    pub program: String,
    /// False if the state is unknown.
    pub is_stopped: bool,
    /// The start time in clock ticks since boot, or `None` if it is unknown.
    started: Option<u64>,
}

impl fmt::Display for ProcessInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (process {})", self.program, self.pid)
    }
}

impl ProcessInfo {
    /// Reads `/proc/PID/stat`. Returns the process and whether it has exited, or `None` if it is
    /// gone or hidden.
    #[cfg(target_os = "linux")]
    fn read(process: ProcResult<Process>) -> Option<(Self, bool)> {
        let stat = process.ok()?.stat().ok()?;
        let [pid, parent, group] = [stat.pid, stat.ppid, stat.pgrp].map(Pid::from_raw);
        let (is_stopped, started) = (stat.state == 'T', Some(stat.starttime));

        // The state is that of the main thread, which can exit before the others.
        let has_ended = matches!(stat.state, 'Z' | 'X') && stat.num_threads <= 1;
        Some((Self { pid, parent, group, program: stat.comm, is_stopped, started }, has_ended))
    }

    /// Parses a line of `ps` with the [`PS_COLUMNS`]. Returns the process and whether it has exited.
    fn parse_ps(line: &str) -> Option<(Self, bool)> {
        let mut fields = line.split_whitespace();
        let pid = Pid::from_raw(fields.next()?.parse().ok()?);
        let parent = Pid::from_raw(fields.next()?.parse().ok()?);
        let group = Pid::from_raw(fields.next()?.parse().ok()?);
        let state = fields.next()?;
        let has_ended = state.starts_with(['Z', 'X']);
        let is_stopped = state.starts_with('T');
        let program = Vec::from_iter(fields).join(" ");

        Some((Self { pid, parent, group, program, is_stopped, started: None }, has_ended))
    }

    /// Describes a process whose entry in `/proc` is unreadable, or returns `None` if it is gone.
    ///
    /// The mount option `hidepid` hides setuid programs and those that disable core dumps.
    fn hidden(pid: Pid, parent: Pid) -> Option<Self> {
        let group = getpgid(Some(pid)).ok()?;
        let program = "a hidden program".to_owned();
        Some(Self { pid, parent, group, program, is_stopped: false, started: None })
    }

    /// Returns whether the start time proves that no other process has received this one's PID.
    pub(super) fn still_has_its_pid(&self) -> bool {
        let current = find(self.pid).and_then(|(process, _)| process.started);
        current.is_some() && current == self.started
    }
}

/// Returns whether the process exists and is not a zombie.
pub fn is_running(pid: u32) -> bool {
    find(Pid::from_raw(pid.cast_signed())).is_some_and(|(_, has_ended)| !has_ended)
}

pub(crate) fn parent_of(pid: Pid) -> Option<Pid> {
    find(pid).map(|(process, _)| process.parent)
}

/// Returns whether `ancestor` has started the running process `pid`, directly or through others.
pub(crate) fn descends_from(pid: Pid, ancestor: Pid) -> bool {
    // Without a subreaper, only the process group connects an orphan to its ancestors.
    let stand_in = if is_portable() { getpgid(Some(pid)).unwrap_or(pid) } else { pid };
    descendants(ancestor, &[]).iter().any(|process| [pid, stand_in].contains(&process.pid))
}

/// Returns whether `/proc` belongs to the PID namespace of this process.
pub(super) fn proc_shows_own_pids() -> bool {
    fs::read_link("/proc/self").is_ok_and(|target| target == Path::new(&getpid().to_string()))
}

/// Returns the running processes of a process group.
pub(super) fn group_members(group: Pid) -> Vec<ProcessInfo> {
    let running = all_processes().into_iter().filter(|(_, has_ended)| !has_ended);
    running.map(|(process, _)| process).filter(|process| process.group == group).collect()
}

/// Returns the running descendants of this process, which must be a subreaper. Parents come before
/// their children. Omits those in `excluded` and their descendants. `keeper` is a child that adopts
/// orphans too.
///
/// Reading the whole process table of a busy machine would delay SIGKILL beyond the end of a lease.
/// This function does that only if the kernel lacks `CONFIG_PROC_CHILDREN`.
pub(super) fn own_descendants(excluded: &[Pid], keeper: Option<Pid>) -> Vec<ProcessInfo> {
    if !Path::new("/proc/thread-self/children").exists() {
        return descendants(getpid(), excluded);
    }

    let mut visited: HashSet<Pid> = excluded.iter().copied().collect();
    let mut unvisited_children_of = |parent| {
        let unvisited = children_of(parent).into_iter().filter(|child| visited.insert(*child));
        VecDeque::from_iter(unvisited.map(|child| (child, parent)))
    };

    let mut running: Vec<ProcessInfo> = Vec::new();
    let mut has_read_orphans = false;
    let mut pending = unvisited_children_of(getpid());
    while let Some((pid, parent)) = pending.pop_front() {
        pending.extend(unvisited_children_of(pid));
        running.extend(match find(pid) {
            Some((process, has_ended)) => (!has_ended).then_some(process),
            None => ProcessInfo::hidden(pid, parent),
        });

        // A process that has exited meanwhile has left its children to a subreaper. Only an empty
        // result must be certain, so a stream of new orphans cannot keep this loop running.
        let has_found_none = running.iter().all(|process| Some(process.pid) == keeper);
        if pending.is_empty() && (!has_read_orphans || has_found_none) {
            has_read_orphans = true;
            for subreaper in keeper.into_iter().chain([getpid()]) {
                pending.extend(unvisited_children_of(subreaper));
            }
        }
    }
    running
}

/// Returns the children of all threads of a process, including zombies.
#[cfg(target_os = "linux")]
fn children_of(parent: Pid) -> Vec<Pid> {
    let threads = Process::new(parent.as_raw()).and_then(|process| process.tasks());
    let lists = threads.into_iter().flatten().flat_map(|thread| thread?.children());
    lists.flatten().map(|child| Pid::from_raw(child.cast_signed())).collect()
}

#[cfg(not(target_os = "linux"))]
fn children_of(_: Pid) -> Vec<Pid> {
    Vec::new()
}

/// Returns the running descendants of `ancestor`, except those in `excluded` and their descendants.
fn descendants(ancestor: Pid, excluded: &[Pid]) -> Vec<ProcessInfo> {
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

/// Returns a process and whether it has exited, or `None` if it does not exist.
fn find(pid: Pid) -> Option<(ProcessInfo, bool)> {
    #[cfg(target_os = "linux")]
    if !is_portable() {
        return ProcessInfo::read(Process::new(pid.as_raw()));
    }
    run_ps(&["-p", &pid.to_string()]).pop()
}

/// Returns the processes that the options in `selection` choose, or none if `ps` cannot run.
fn run_ps(selection: &[&str]) -> Vec<(ProcessInfo, bool)> {
    let mut ps = Command::new("/bin/ps");
    // Variables such as `COLUMNS` change the output.
    ps.env_clear().args(selection).args(["-ww", "-o", PS_COLUMNS]);

    // `run` cannot supervise its command while it waits here, so Ctrl-Z must not stop `ps`. The
    // mask covers a signal that arrives before `ps` has left this process group.
    ps.process_group(0);
    // SAFETY: the closure runs between fork and exec. It neither allocates nor takes a lock.
    #[allow(unsafe_code)]
    unsafe {
        ps.pre_exec(|| Ok(SigSet::from(Signal::SIGTSTP).thread_block()?));
    }

    let Ok(output) = ps.output() else { return Vec::new() };
    String::from_utf8_lossy(&output.stdout).lines().filter_map(ProcessInfo::parse_ps).collect()
}

/// Returns each process, and whether it has exited.
fn all_processes() -> Vec<(ProcessInfo, bool)> {
    #[cfg(target_os = "linux")]
    if !is_portable() {
        let processes = procfs::process::all_processes().into_iter().flatten();
        return processes.filter_map(ProcessInfo::read).collect();
    }
    run_ps(&["-A"])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ps_lines_may_have_padding_state_flags_and_spaces_in_the_name() {
        let (process, has_ended) = ProcessInfo::parse_ps("  12  3  4 Ss+  Web Content  ").unwrap();
        assert_eq!(process.to_string(), "Web Content (process 12)");
        assert_eq!((process.parent.as_raw(), process.group.as_raw(), has_ended), (3, 4, false));

        assert!(ProcessInfo::parse_ps("12 3 4 Z+ sh").unwrap().1);
        assert!(ProcessInfo::parse_ps("  PID  PPID  PGID STAT UCOMM").is_none());
    }

    #[test]
    fn ps_receives_no_signal_from_the_terminal() {
        let mut processes = run_ps(&["-A"]).into_iter().map(|(process, _)| process);
        let ps = processes.find(|it| it.parent == getpid() && it.program == "ps").unwrap();

        assert_ne!(ps.group, nix::unistd::getpgrp());
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn listing_own_descendants_reads_no_other_processes() {
        use std::io::Read;
        use std::process::Stdio;

        const OTHERS: usize = 500;
        let read_calls = || -> usize {
            let counters = fs::read_to_string("/proc/thread-self/io").unwrap();
            counters.lines().find_map(|line| line.strip_prefix("syscr: ")).unwrap().parse().unwrap()
        };

        // The subshells exit when the pipe to their standard input closes.
        let script =
            format!("exec 3<&0; for _ in $(seq {OTHERS}); do read _ <&3 & done; echo; wait");
        let mut command = Command::new("sh");
        command.args(["-c", &script]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut shell = command.spawn().unwrap();
        let shell_pid = Pid::from_raw(shell.id().cast_signed());
        shell.stdout.take().unwrap().read_exact(&mut [0]).unwrap();

        let before = read_calls();
        let without_shell = own_descendants(&[shell_pid], None);
        let reads = read_calls() - before;
        let with_shell = own_descendants(&[], None);
        shell.wait().unwrap();

        let subshells =
            |all: &[ProcessInfo]| all.iter().filter(|it| it.parent == shell_pid).count();
        assert_eq!(subshells(&with_shell), OTHERS);
        assert_eq!(subshells(&without_shell), 0);
        assert!(reads < OTHERS, "{reads} reads");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_process_with_an_odd_name_is_found_until_it_ends() {
        use std::io::Read;
        use std::process::Stdio;

        let mut command = Command::new("sh");
        command.args(["-c", r"printf 'a) R (\377\nb' > /proc/self/comm; echo; read _"]);
        let mut shell = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let pid = Pid::from_raw(shell.id().cast_signed());
        shell.stdout.take().unwrap().read_exact(&mut [0]).unwrap();

        for listed in [own_descendants(&[], None), descendants(getpid(), &[])] {
            let process = listed.iter().find(|process| process.pid == pid).unwrap();
            assert_eq!((&*process.program, process.parent), ("a) R (\u{fffd}\nb", getpid()));
        }

        shell.wait().unwrap();
        assert!(find(pid).is_none() && children_of(pid).is_empty());
    }
}
