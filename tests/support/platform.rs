//! Inspects and prepares processes in ways that work on both Linux and macOS.

use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use nix::libc;
use nix::sys::signal::{SigHandler, Signal, signal};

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

/// Returns one column of `ps` for a process, such as `stat`. It is empty if the process is gone.
pub fn process_column(pid: u32, name: &str) -> String {
    ps(&["-p", &pid.to_string(), "-o", &format!("{name}=")])
}

/// Returns whether any process has `path` on its command line.
pub fn is_on_a_command_line(path: &Path) -> bool {
    ps(&["-A", "-ww", "-o", "args="]).contains(path.to_str().unwrap())
}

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
