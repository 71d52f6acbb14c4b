//! Starts real Redis servers for `redlockd dev`, as child processes on free loopback ports.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

#[doc(hidden)]
pub mod child_process;
#[doc(hidden)]
pub mod redis_cluster;
mod redis_command;

use child_process::{ChildGuard, TempDirectory};

/// How long a new server may take to answer its first command.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of ports to try when starting a Redis server.
///
/// Another process can take a free port before the server binds it.
const MAX_PORT_ATTEMPTS: usize = 10;

/// Maximum number of lines that an error quotes from each output of a server.
const MAX_QUOTED_LINES: usize = 5;

/// An error that prevented the development servers from starting.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct DevError(String);

fn failed(what: impl Into<String>) -> DevError {
    DevError(what.into())
}

/// A Redis child process. It is killed on drop, or if this process dies.
#[derive(Debug)]
pub struct Server {
    child: ChildGuard,
    address: SocketAddr,
    /// The server's working directory.
    home: PathBuf,
    options: Vec<String>,
    reported: bool,
}

impl Server {
    /// Returns the address that the server listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the server's process ID.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the server's `redis://` URL.
    pub fn url(&self) -> String {
        format!("redis://{}", self.address)
    }

    /// Returns whether the server process has exited since the previous call, and reaps it if so.
    pub fn has_just_died(&mut self) -> bool {
        let died = !self.reported && self.child.has_exited();
        self.reported |= died;
        died
    }
}

/// The Redis servers started by `redlockd dev`, and their temporary directory.
#[derive(Debug)]
pub struct Cluster {
    /// The Redis servers that store locks. They run without persistence.
    pub nodes: Vec<Server>,
    /// The dedicated Redis server that issues fencing tokens, or `None` if the lock nodes do.
    ///
    /// It needs no persistence, because the lock nodes store an upper bound on the tokens issued so
    /// far.
    pub fence: Option<Server>,
    _directory: TempDirectory,
}

/// Starts `count` Redis servers that store locks.
///
/// If `designated` is set, this also starts a dedicated server that issues fencing tokens.
///
/// Call this from the main thread: the servers are killed when the *thread* that started them
/// exits.
pub fn start(count: u8, designated: bool, program: Option<&Path>) -> Result<Cluster, DevError> {
    let program = find_program(program)?;
    let directory = TempDirectory::create(&std::env::temp_dir(), "redlockd-dev")
        .map_err(|error| failed(error.to_string()))?;

    let mut nodes = Vec::new();
    for number in 1..=count {
        let name = format!("node-{number}");
        nodes.push(start_server(&program, directory.path(), &name, &no_persistence)?);
    }

    let fence = if designated {
        Some(start_server(&program, directory.path(), "fence", &no_persistence)?)
    } else {
        None
    };
    Ok(Cluster { nodes, fence, _directory: directory })
}

fn no_persistence() -> Result<Vec<String>, DevError> {
    Ok(["--save", "", "--appendonly", "no"].map(str::to_owned).into())
}

fn find_program(given: Option<&Path>) -> Result<PathBuf, DevError> {
    if let Some(program) = given {
        // A bare name is looked up on PATH when the server starts.
        let has_directory = program.components().count() > 1;
        if has_directory && !program.exists() {
            return Err(failed(format!("--redis-server {}: no such file", program.display())));
        }
        return Ok(program.to_owned());
    }

    let path = std::env::var_os("PATH").unwrap_or_default();
    for name in ["redis-server", "valkey-server"] {
        for directory in std::env::split_paths(&path) {
            let program = directory.join(name);
            if program.is_file() {
                return Ok(program);
            }
        }
    }

    Err(failed(
        "neither redis-server nor valkey-server is on PATH. Install one with `apt-get install \
         redis-server` (Debian, Ubuntu) or `brew install redis` (macOS), or pass its path with \
         --redis-server",
    ))
}

/// Starts a Redis server on a free port, and retries on another port if it exits.
///
/// `options` returns the extra command-line arguments, and is called for each attempt.
fn start_server(
    program: &Path,
    directory: &Path,
    name: &str,
    options: &dyn Fn() -> Result<Vec<String>, DevError>,
) -> Result<Server, DevError> {
    let home = directory.join(name);
    std::fs::create_dir(&home)
        .map_err(|error| failed(format!("cannot create directory {}: {error}", home.display())))?;

    for _ in 0..MAX_PORT_ATTEMPTS {
        let address = free_address()?;
        let mut server = spawn(program, &home, address, options()?)?;
        if wait_until_ready(&mut server)? {
            return Ok(server);
        }
    }

    Err(failed(format!("{} failed to start{}", program.display(), quote_output(&home))))
}

/// Returns the last lines of a server's log and standard error, as the end of an error message.
///
/// A server reports an invalid configuration on standard error, before it opens its log.
fn quote_output(home: &Path) -> String {
    let mut quoted = String::new();
    for name in ["log", "stderr"] {
        let text = std::fs::read_to_string(home.join(name)).unwrap_or_default();
        let lines = Vec::from_iter(text.lines().filter(|line| !line.trim().is_empty()));
        for line in &lines[lines.len().saturating_sub(MAX_QUOTED_LINES)..] {
            quoted += &format!("\n  {name}: {line}");
        }
    }

    if quoted.is_empty() { ", and printed nothing".to_owned() } else { format!(":{quoted}") }
}

fn free_address() -> Result<SocketAddr, DevError> {
    let listener =
        TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|listener| listener.local_addr());
    listener.map_err(|error| {
        failed(format!("cannot find a free loopback port for a Redis server: {error}"))
    })
}

fn spawn(
    program: &Path,
    home: &Path,
    address: SocketAddr,
    options: Vec<String>,
) -> Result<Server, DevError> {
    let stderr = File::create(home.join("stderr"))
        .map_err(|error| failed(format!("cannot create a file in {}: {error}", home.display())))?;

    let mut command = Command::new(program);
    command
        // The bus of a cluster member listens on this address too.
        .args(["--bind", &address.ip().to_string(), "--port", &address.port().to_string()])
        .args(["--maxmemory-policy", "noeviction", "--daemonize", "no"])
        .arg("--dir")
        .arg(home)
        .arg("--logfile")
        .arg(home.join("log"))
        .args(&options)
        .stdout(Stdio::null())
        .stderr(stderr);

    let child =
        ChildGuard::spawn_server(&mut command).map_err(|error| failed(error.to_string()))?;
    Ok(Server { child, address, home: home.to_owned(), options, reported: false })
}

/// Waits until the server answers. Returns `false` if it exits first, for example because another
/// process took its port.
#[expect(clippy::disallowed_methods, reason = "this timeout does not measure a lease")]
fn wait_until_ready(server: &mut Server) -> Result<bool, DevError> {
    let started = Instant::now();
    loop {
        if server.child.has_exited() {
            return Ok(false);
        }
        if is_served_from(server.address, &server.home) {
            return Ok(true);
        }

        if started.elapsed() > STARTUP_TIMEOUT {
            return Err(failed(format!(
                "the Redis server at {} did not respond to CONFIG GET after starting",
                server.address
            )));
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Returns whether the Redis server at `address` was started in the directory `home`.
///
/// This detects an unrelated server that took the port first.
fn is_served_from(address: SocketAddr, home: &Path) -> bool {
    let reply = redis_command::send(address, &["CONFIG", "GET", "logfile"], Duration::from_secs(1));
    reply.is_ok_and(|words| {
        words.last().is_some_and(|log| *log == home.join("log").to_string_lossy())
    })
}

/// Logs a warning whenever one of the cluster's servers exits. Servers are not restarted.
pub async fn watch(mut cluster: Cluster, shutdown: CancellationToken) {
    let Ok(mut child_ended) = signal(SignalKind::child()) else { return };
    loop {
        for server in cluster.nodes.iter_mut().chain(&mut cluster.fence) {
            if server.has_just_died() {
                tracing::warn!(
                    address = %server.address(),
                    pid = server.pid(),
                    "a Redis server has exited and will not be restarted"
                );
            }
        }

        if child_ended.recv().await.is_none() {
            return shutdown.cancelled().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_took_the_port_is_not_mistaken_for_ours() {
        let (program, directory) = (find_program(None).unwrap(), tempfile::tempdir().unwrap());
        let other = start_server(&program, directory.path(), "other", &no_persistence).unwrap();
        let home = directory.path().join("ours");
        std::fs::create_dir(&home).unwrap();
        let mut ours = spawn(&program, &home, other.address(), Vec::new()).unwrap();
        assert!(!wait_until_ready(&mut ours).unwrap());
    }
}
