//! Inspects and prepares processes in ways that work on both Linux and macOS.

use std::fs;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use nix::libc;
use nix::sys::signal::{SigHandler, Signal, signal};
use redlockd_cli::platform::is_portable;

use super::toolchains::is_on_path;

/// Returns the name of the installed Redis or Valkey server.
pub fn redis_server_program() -> &'static str {
    installed_or("redis-server", "valkey-server")
}

/// Returns a command for the installed Redis or Valkey client.
pub fn redis_cli_command() -> Command {
    Command::new(installed_or("redis-cli", "valkey-cli"))
}

fn installed_or(program: &'static str, alternative: &'static str) -> &'static str {
    if is_on_path(program) || !is_on_path(alternative) { program } else { alternative }
}

/// Returns the state letter of a process, with `+` if it is in the foreground, as `ps` prints it.
/// The result is empty if the process is gone.
pub fn process_state(pid: u32) -> String {
    if is_portable() {
        return ps(&["-p", &pid.to_string(), "-o", "stat="]);
    }

    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The process name may contain spaces.
    let Some((_, fields)) = stat.rsplit_once(") ") else { return String::new() };
    let fields: Vec<&str> = fields.split(' ').collect();
    let [state, _parent, group, _session, _terminal, foreground_group, ..] = fields[..] else {
        panic!("too few fields: {stat}")
    };
    if group == foreground_group { format!("{state}+") } else { state.to_owned() }
}

/// Returns the resident memory of a process in KiB.
pub fn process_resident_kib(pid: u32) -> u64 {
    if is_portable() {
        return ps(&["-p", &pid.to_string(), "-o", "rss="]).parse().unwrap();
    }

    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let (_, rest) = status.split_once("VmRSS:").unwrap();
    rest.split_whitespace().next().unwrap().parse().unwrap()
}

/// Returns whether any process has `path` on its command line.
pub fn is_on_a_command_line(path: &Path) -> bool {
    let path = path.to_str().unwrap();
    if is_portable() {
        return ps(&["-A", "-ww", "-o", "args="]).contains(path);
    }

    let entries = fs::read_dir("/proc").unwrap().flatten();
    let mut command_lines = entries.filter_map(|entry| fs::read(entry.path().join("cmdline")).ok());
    command_lines.any(|line| String::from_utf8_lossy(&line).contains(path))
}

/// Runs `ps`, which a minimal Linux system lacks.
fn ps(args: &[&str]) -> String {
    let output = Command::new("ps").args(args).output().expect("ps");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

/// Keeps `command` from inheriting the signals that a background test run ignores.
pub fn reset_signals(command: &mut Command) -> &mut Command {
    // SAFETY: the closure makes only system calls, and installs no handler.
    unsafe {
        command.pre_exec(|| {
            for kind in Signal::iterator() {
                // This fails for SIGKILL and SIGSTOP.
                let _ = signal(kind, SigHandler::SigDfl);
            }
            Ok(())
        })
    }
}

/// Makes `command` lead a new session, with its standard input as the controlling terminal.
pub fn start_terminal_session(command: &mut Command) -> &mut Command {
    // SAFETY: the closure makes only system calls, and passes no pointer.
    unsafe {
        command.pre_exec(|| {
            nix::unistd::setsid()?;
            match libc::ioctl(0, libc::TIOCSCTTY as _, 0) {
                0 => Ok(()),
                _ => Err(io::Error::last_os_error()),
            }
        })
    }
}
