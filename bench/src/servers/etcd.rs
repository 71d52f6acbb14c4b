//! Runs a temporary single-member etcd server with default settings on loopback.

use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use api::{LeaseGrantRequest, LeaseGrantResponse};
use clap::Args;
use redlockd::dev::child_process::{ChildGuard, TempDirectory};

use super::STARTUP_TIMEOUT;
use super::ports::free_addresses;
use crate::Error;
use crate::rpc_client::{H2Client, RpcClient};
use crate::transport::ServerAddress;

/// The subset of etcd's gRPC messages that the benchmark uses, with etcd's field numbers. Unused
/// fields are omitted.
pub mod api {
    /// A request for an etcd lease, which every etcd lock requires.
    #[derive(Clone, PartialEq, prost::Message)]
    pub struct LeaseGrantRequest {
        /// The lease's time to live in seconds.
        #[prost(int64, tag = "1")]
        pub ttl: i64,
    }

    /// The response to a request for an etcd lease.
    #[derive(Clone, PartialEq, prost::Message)]
    pub struct LeaseGrantResponse {
        /// The ID of the granted lease.
        #[prost(int64, tag = "2")]
        pub id: i64,
        /// The reason why no lease was granted. Empty on success.
        #[prost(string, tag = "4")]
        pub error: String,
    }

    /// A request that blocks until the caller holds the etcd lock.
    #[derive(Clone, PartialEq, prost::Message)]
    pub struct LockRequest {
        /// The name of the lock to acquire.
        #[prost(bytes = "vec", tag = "1")]
        pub name: Vec<u8>,
        /// The ID of the etcd lease whose expiry releases the lock.
        #[prost(int64, tag = "2")]
        pub lease: i64,
    }

    /// The response that etcd sends once the caller holds the lock.
    #[derive(Clone, PartialEq, prost::Message)]
    pub struct LockResponse {
        /// The response header, which contains the store revision.
        #[prost(message, optional, tag = "1")]
        pub header: Option<ResponseHeader>,
        /// The etcd key that exists while the lock is held. Required to release the lock.
        #[prost(bytes = "vec", tag = "2")]
        pub key: Vec<u8>,
    }

    /// The fields of `etcdserverpb.ResponseHeader` that the benchmark reads.
    #[derive(Clone, PartialEq, prost::Message)]
    pub struct ResponseHeader {
        /// The etcd store revision at the time of the grant.
        #[prost(int64, tag = "3")]
        pub revision: i64,
    }

    /// A request to release an etcd lock.
    #[derive(Clone, PartialEq, prost::Message)]
    pub struct UnlockRequest {
        /// The lock's key, as returned in `LockResponse.key`.
        #[prost(bytes = "vec", tag = "1")]
        pub key: Vec<u8>,
    }

    /// The empty response that confirms the release of an etcd lock.
    #[derive(Clone, PartialEq, prost::Message)]
    pub struct UnlockResponse {}
}

const DEFAULT_PROGRAM: &str = "etcd";

const LEASE_GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";

/// The maximum number of times to start etcd. Another process can take a free port before etcd
/// binds it.
const MAX_PORT_ATTEMPTS: usize = 10;

/// The text that etcd logs after it has bound its ports and started.
const READY_MESSAGE: &str = "ready to serve client requests";

/// The text that etcd logs before it exits because one of its ports is taken.
const PORT_TAKEN_MESSAGE: &str = "address already in use";

/// The command-line options for the temporary etcd server.
#[derive(Args, Debug)]
pub struct EtcdArgs {
    /// Path or name of the etcd server executable
    #[arg(long, value_name = "PROGRAM", default_value = DEFAULT_PROGRAM)]
    etcd: PathBuf,
    /// Store etcd's data below this directory. etcd waits for disk writes, so an in-memory file
    /// system can change its results [default: the system's temporary directory]
    #[arg(long, value_name = "DIRECTORY")]
    etcd_data: Option<PathBuf>,
}

impl EtcdArgs {
    /// Returns whether etcd is neither installed nor named with `--etcd`.
    pub fn is_missing(&self) -> bool {
        self.etcd == Path::new(DEFAULT_PROGRAM) && version(self).is_none()
    }
}

/// A temporary etcd server. The server and its data are removed when this value is dropped or the
/// load generator exits.
pub struct EtcdServer {
    /// The etcd process. Declared first so that it is killed before its data directory is removed.
    process: ChildGuard,
    directory: TempDirectory,
    address: SocketAddr,
}

impl EtcdServer {
    /// Starts etcd and waits until it accepts requests. Must be called from the main thread; see
    /// [`ChildGuard::spawn_server`].
    pub async fn start(args: &EtcdArgs) -> Result<Self, Error> {
        let mut attempts = 0;
        loop {
            let mut etcd = Self::spawn(args)?;
            let Err(error) = etcd.wait_until_ready().await else { return Ok(etcd) };
            attempts += 1;
            if attempts == MAX_PORT_ATTEMPTS || !etcd.read_log().contains(PORT_TAKEN_MESSAGE) {
                return Err(error);
            }
        }
    }

    /// Starts the etcd process with a new data directory, on ports that are currently free.
    fn spawn(args: &EtcdArgs) -> Result<Self, Error> {
        let directory = TempDirectory::create(
            args.etcd_data.as_deref().unwrap_or(&std::env::temp_dir()),
            "redlockd-bench",
        )?;
        let addresses = free_addresses(2)?;

        let mut command = command(&args.etcd, directory.path(), addresses[0], addresses[1])?;
        let process = ChildGuard::spawn_server(&mut command).map_err(|error| {
            format!(
                "{error}. Install etcd (package etcd-server on Debian and Ubuntu), or specify its \
                 path with --etcd"
            )
        })?;
        Ok(Self { process, directory, address: addresses[0] })
    }

    /// Returns the address of etcd's client endpoint.
    pub fn address(&self) -> ServerAddress {
        ServerAddress::plain(self.address)
    }

    /// Returns the process ID of the etcd server.
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Creates an etcd lease with the given TTL and returns its ID.
    pub async fn grant_lease(&self, caller: &mut H2Client, ttl: Duration) -> Result<i64, Error> {
        let request = LeaseGrantRequest { ttl: ttl.as_secs().try_into()? };
        let response: LeaseGrantResponse = caller.call(LEASE_GRANT, request).await?;
        if response.error.is_empty() { Ok(response.id) } else { Err(response.error.into()) }
    }

    /// Polls etcd until it grants a lease. Fails if the process exits or the startup timeout
    /// elapses.
    async fn wait_until_ready(&mut self) -> Result<(), Error> {
        let started = Instant::now();
        loop {
            let Err(error) = self.probe().await else { return Ok(()) };
            if self.process.has_exited() || started.elapsed() > STARTUP_TIMEOUT {
                let log = self.read_log();
                return Err(format!(
                    "etcd did not become ready: {error}; last log line: {}",
                    log.lines().last().unwrap_or("(the log is empty)")
                )
                .into());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Requests a lease, but only after this process has logged that it serves clients. Until then,
    /// a response could come from another process that took the port.
    async fn probe(&self) -> Result<(), Error> {
        if !self.read_log().contains(READY_MESSAGE) {
            return Err(format!("its log does not contain {READY_MESSAGE:?}").into());
        }
        let mut caller = H2Client::connect(&self.address()).await?;
        self.grant_lease(&mut caller, STARTUP_TIMEOUT).await.map(drop)
    }

    fn read_log(&self) -> String {
        std::fs::read_to_string(log(self.directory.path())).unwrap_or_default()
    }
}

/// Returns the version reported by `etcd --version`, or `None` if it cannot be determined.
pub fn version(args: &EtcdArgs) -> Option<String> {
    let output = Command::new(&args.etcd).arg("--version").output().ok()?;
    String::from_utf8(output.stdout)
        .ok()?
        .lines()
        .next()?
        .strip_prefix("etcd Version:")
        .map(|version| version.trim().to_owned())
}

fn log(directory: &Path) -> PathBuf {
    directory.join("log")
}

fn command(
    program: &Path,
    directory: &Path,
    client: SocketAddr,
    peer: SocketAddr,
) -> Result<Command, Error> {
    let mut command = Command::new(program);
    // Remove etcd's environment variables, so that the benchmark measures the default
    // configuration.
    for (name, _) in
        std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("ETCD_"))
    {
        command.env_remove(name);
    }

    let [client, peer] = [client, peer].map(|address| format!("http://{address}"));
    let log = File::create(log(directory))?;
    command
        .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
        .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
        .args(["--name", "bench", "--initial-cluster", &format!("bench={peer}"), "--data-dir"])
        .arg(directory.join("data"))
        .stdout(log.try_clone()?)
        .stderr(log);
    Ok(command)
}
