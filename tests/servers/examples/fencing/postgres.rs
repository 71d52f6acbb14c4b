//! Runs a PostgreSQL server for one test, in a temporary directory and on a Unix socket.

use std::env;
use std::fs::{self, File};
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use nix::sys::signal::Signal;
use nix::unistd::{Uid, User};

use crate::support::{Process, TEST_TIMEOUT, toolchains};

/// The user that runs the server if the tests run as root, which PostgreSQL refuses. Debian's
/// package creates this user.
const UNPRIVILEGED: &str = "postgres";

pub struct Postgres {
    process: Process,
    pub programs: PathBuf,
    directory: tempfile::TempDir,
}

impl Postgres {
    /// Calls [`toolchains::check`] for the programs that `start` runs.
    pub fn is_installed() -> bool {
        toolchains::check("PostgreSQL", programs().is_some()) && toolchains::has_program("setpriv")
    }

    pub fn start() -> Self {
        let programs = programs().expect("PostgreSQL's initdb");
        let directory = tempfile::tempdir().unwrap();
        if Uid::effective().is_root() {
            let user = User::from_name(UNPRIVILEGED)
                .unwrap()
                .expect("the user postgres, which Debian's package makes");
            chown(directory.path(), Some(user.uid.as_raw()), Some(user.gid.as_raw())).unwrap();
        }

        let data = directory.path().join("data");
        let mut initdb = unprivileged(&programs.join("initdb"), directory.path());
        initdb
            .args([
                "--username=postgres",
                "--auth=trust",
                "--encoding=UTF8",
                "--locale=C",
                "--no-sync",
                "-D",
            ])
            .arg(&data);
        let output = initdb.output().unwrap();
        assert!(output.status.success(), "{initdb:?}: {}", String::from_utf8_lossy(&output.stderr));

        let mut command = unprivileged(&programs.join("postgres"), directory.path());
        command.arg("-D").arg(&data).arg("-k").arg(directory.path()).args(["-p", "5432"]);
        for option in [
            "listen_addresses=",
            "fsync=off",
            "shared_buffers=16MB",
            "dynamic_shared_memory_type=mmap",
        ] {
            command.args(["-c", option]);
        }

        let log = File::create(directory.path().join("log")).unwrap();
        let process =
            Process::spawn(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log));
        let mut postgres = Self { process, programs, directory };
        postgres.wait_until_ready();
        postgres
    }

    fn wait_until_ready(&mut self) {
        let started = Instant::now();
        while !self.psql().args(["-c", "SELECT 1"]).output().unwrap().status.success() {
            let alive = self.process.exit_status().is_none() && started.elapsed() < TEST_TIMEOUT;
            assert!(alive, "{}", fs::read_to_string(self.socket().join("log")).unwrap());
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
    }

    /// Returns the directory that contains the server's Unix socket.
    pub fn socket(&self) -> &Path {
        self.directory.path()
    }

    pub fn psql(&self) -> Command {
        psql(&self.programs, self.socket())
    }

    /// Runs an SQL statement and returns the output of `psql`.
    pub fn sql(&self, statement: &str) -> String {
        let output = self.psql().args(["-c", statement]).output().unwrap();
        assert!(
            output.status.success(),
            "{statement}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
    }
}

impl Drop for Postgres {
    /// Stops the server with SIGQUIT, so that it ends its child processes and frees its shared
    /// memory.
    fn drop(&mut self) {
        let started = Instant::now();
        if self.process.exit_status().is_none() {
            self.process.signal(Signal::SIGQUIT);
        }
        while self.process.exit_status().is_none() && started.elapsed() < TEST_TIMEOUT {
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
    }
}

/// Returns a `psql` command that prints only unformatted rows and exits at the first error.
pub fn psql(programs: &Path, socket: &Path) -> Command {
    let mut command = Command::new(programs.join("psql"));
    for (name, _) in env::vars().filter(|(name, _)| name.starts_with("PG")) {
        command.env_remove(name);
    }
    command
        .args([
            "--no-psqlrc",
            "-qAt",
            "-v",
            "ON_ERROR_STOP=1",
            "-U",
            "postgres",
            "-p",
            "5432",
            "-h",
        ])
        .arg(socket);

    // Suppress the notice that the table already exists.
    command.env("PGOPTIONS", "-c client_min_messages=warning").stdin(Stdio::null());
    command
}

/// Returns a command that never runs as root and receives SIGQUIT when this thread exits. SIGQUIT
/// stops PostgreSQL immediately and cleanly.
fn unprivileged(program: &Path, directory: &Path) -> Command {
    let mut command = Command::new("setpriv");
    if Uid::effective().is_root() {
        command.args(["--reuid", UNPRIVILEGED, "--regid", UNPRIVILEGED, "--init-groups"]);
    }
    command.args(["--pdeathsig", "QUIT"]).arg(program).current_dir(directory);
    command
}

/// Finds the directory of the PostgreSQL programs, on `PATH` or in Debian's newest installed
/// version.
fn programs() -> Option<PathBuf> {
    let on_path = env::split_paths(&env::var_os("PATH").unwrap())
        .map(|folder| folder.join("initdb"))
        .find(|file| file.exists());

    let version = |bin: &PathBuf| {
        bin.parent().and_then(|folder| folder.file_name()?.to_str()?.parse::<u32>().ok())
    };
    let debian = || {
        let versions = fs::read_dir("/usr/lib/postgresql").ok()?;
        let bins = versions
            .map(|entry| entry.unwrap().path().join("bin"))
            .filter(|bin| bin.join("initdb").exists());
        bins.max_by_key(version)
    };

    // Resolve symlinks, because the other programs are next to the real `initdb`.
    let real_directory =
        |initdb: PathBuf| fs::canonicalize(initdb).unwrap().parent().unwrap().to_owned();
    on_path.map(real_directory).or_else(debian)
}
