//! Child processes and temporary directories that do not outlive this process, even if it is
//! killed.
//!
//! `redlockd dev`, the benchmarks and the tests share these guards. They are not a stable API.

use std::io;
use std::ops::{Deref, DerefMut};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use redlockd_cli::platform::{self, Watchdog};

/// A child process that is killed on drop, or when this process dies.
///
/// On Linux, it is already killed when the *thread* that spawned it exits.
#[derive(Debug)]
pub struct ChildGuard {
    child: Child,
    watchdog: Option<Watchdog>,
}

impl ChildGuard {
    /// Spawns the command as a child process that is killed on drop.
    ///
    /// The command keeps its configured standard streams and process group.
    pub fn spawn(command: &mut Command) -> io::Result<Self> {
        let (child, watchdog) = platform::spawn_dependent(command).map_err(|error| {
            failed(format!("cannot start {}", command.get_program().display()), &error)
        })?;
        Ok(Self { child, watchdog })
    }

    /// Spawns a server process in its own process group, without standard input.
    ///
    /// Ctrl-C then reaches only the parent, which can finish its work before the server stops.
    pub fn spawn_server(command: &mut Command) -> io::Result<Self> {
        Self::spawn(command.stdin(Stdio::null()).process_group(0))
    }

    /// Returns whether the child has exited, and reaps it if so.
    pub fn has_exited(&mut self) -> bool {
        let has_exited = matches!(self.child.try_wait(), Ok(Some(_)));
        if has_exited {
            self.watchdog = None;
        }
        has_exited
    }

    /// Kills the child and waits for it to exit.
    pub fn terminate(&mut self) {
        // Both calls fail only if the child has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
        self.watchdog = None;
    }
}

impl Deref for ChildGuard {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.child
    }
}

impl DerefMut for ChildGuard {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.child
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        self.terminate();
    }
}

/// A temporary directory that is removed on drop, or shortly after this process is killed.
///
/// To cover a kill, a helper shell waits on a pipe from this process, and removes the directory
/// when the pipe closes.
#[derive(Debug)]
pub struct TempDirectory(PathBuf);

impl TempDirectory {
    /// Creates the directory `PREFIX-PID-N` in `parent`.
    pub fn create(parent: &Path, prefix: &str) -> io::Result<Self> {
        let directory = Self::create_unused(parent, prefix)?;

        // The one-second sleep leaves time to kill the servers that write to the directory.
        let cleaner = Command::new("sh")
            .args(["-c", "cat > /dev/null; sleep 1; rm -rf -- \"$0\""])
            .arg(&directory.0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .map_err(|error| {
                failed("cannot start the shell that removes the temporary directory".into(), &error)
            })?;

        // Keep the pipe open until this process exits.
        std::mem::forget(cleaner.stdin);
        Ok(directory)
    }

    fn create_unused(parent: &Path, prefix: &str) -> io::Result<Self> {
        static NEXT_NUMBER: AtomicU32 = AtomicU32::new(1);

        loop {
            let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
            let path = parent.join(format!("{prefix}-{}-{number}", std::process::id()));
            match std::fs::create_dir(&path) {
                Ok(()) => return Ok(Self(path)),
                // A killed container can leave its directory behind, and the next one reuses the
                // PID.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => {
                    let message = format!("cannot create directory {}", path.display());
                    return Err(failed(message, &error));
                }
            }
        }
    }

    /// Returns the directory's path.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TempDirectory {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn failed(message: String, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{message}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leftover_directory_is_skipped() {
        let parent = tempfile::tempdir().unwrap();
        for number in 1..=10 {
            std::fs::create_dir(
                parent.path().join(format!("test-{}-{number}", std::process::id())),
            )
            .unwrap();
        }
        let _directory = TempDirectory::create(parent.path(), "test").unwrap();
        assert_eq!(std::fs::read_dir(parent.path()).unwrap().count(), 11);
    }

    #[test]
    fn drop_kills_the_process_and_removes_the_directory() {
        let directory = TempDirectory::create(&std::env::temp_dir(), "redlockd-test").unwrap();
        let path = directory.path().to_owned();
        std::fs::write(path.join("file"), "x").unwrap();
        let process = ChildGuard::spawn_server(Command::new("sleep").arg("60")).unwrap();
        let pid = process.id();
        assert!(path.exists() && platform::is_running(pid));
        drop((process, directory));
        assert!(!path.exists() && !platform::is_running(pid));
    }
}
