//! Test fixtures that run real Redis servers and redlockd proxies on free loopback ports.
//!
//! Every process is killed when its handle is dropped, including when a test panics.
//! The test binaries include `fake_redis` and `oracle` directly, because not all need real servers.
#![allow(clippy::unwrap_used, dead_code, missing_docs, unsafe_code)]

use std::future::Future;
use std::io::{BufRead, BufReader, Read};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use redlockd::dev::child_process::ChildGuard;
use redlockd::proto;
use redlockd::proto::acquire_response::Outcome;
use redlockd::proto::granted::Fencing;
use redlockd::proto::lock_service_client::LockServiceClient;
use redlockd::proto::operator_service_client::OperatorServiceClient;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_types::StatusExt;

pub mod certificates;
pub mod clock;
pub mod fault_gate;
pub mod old_version;

/// Default timeout for waits in tests. It is generous so that a slow machine does not cause
/// failures.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Polls `condition` until it returns `Some`. Panics after `TEST_TIMEOUT`, naming `what`.
pub async fn until<T, F: Future<Output = Option<T>>>(
    what: &str,
    condition: impl FnMut() -> F,
) -> T {
    until_within(TEST_TIMEOUT, what, condition).await
}

/// Polls `condition` every 10 ms until it returns `Some`. Panics after `timeout`, naming `what`.
pub async fn until_within<T, F: Future<Output = Option<T>>>(
    timeout: Duration,
    what: &str,
    mut condition: impl FnMut() -> F,
) -> T {
    let started = Instant::now();
    loop {
        if let Some(value) = condition().await {
            return value;
        }
        assert!(started.elapsed() < timeout, "timed out after {timeout:?} waiting for: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Ports for test servers. They lie below the ephemeral range, so that the OS does not reassign the
/// port of a restarting server.
const PORTS: std::ops::Range<u16> = 12_000..32_000;

/// Returns an unused loopback port. No port is returned twice until the range is exhausted.
pub fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    // Start at an offset derived from the PID, to avoid collisions with other test processes.
    let begin = std::process::id() as u16;
    loop {
        let next = begin.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)) % PORTS.len() as u16;
        if TcpListener::bind((Ipv4Addr::LOCALHOST, PORTS.start + next)).is_ok() {
            return PORTS.start + next;
        }
    }
}

/// A child process that is killed when dropped.
pub struct Process(ChildGuard);

impl Process {
    pub fn spawn(command: &mut Command) -> Self {
        Self(ChildGuard::spawn(command).unwrap_or_else(|error| panic!("{command:?}: {error}")))
    }

    pub fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(i32::try_from(self.0.id()).unwrap()), signal).unwrap();
    }

    pub fn id(&self) -> u32 {
        self.0.id()
    }

    pub fn kill(&mut self) {
        self.0.terminate();
    }

    /// Returns the exit status, or `None` if the process is still running.
    pub fn exit_status(&mut self) -> Option<std::process::ExitStatus> {
        self.0.try_wait().unwrap()
    }

    /// Takes the process's standard output. Panics unless it is piped.
    pub fn stdout(&mut self) -> std::process::ChildStdout {
        self.0.stdout.take().unwrap()
    }

    /// Takes the process's standard input. Panics unless it is piped.
    pub fn stdin(&mut self) -> std::process::ChildStdin {
        self.0.stdin.take().unwrap()
    }

    /// Waits for the process to exit. Panics after `TEST_TIMEOUT`.
    pub async fn wait_for_exit(&mut self) -> std::process::ExitStatus {
        let started = Instant::now();
        loop {
            if let Some(status) = self.exit_status() {
                return status;
            }
            assert!(
                started.elapsed() < TEST_TIMEOUT,
                "timed out waiting for process {} to exit",
                self.id()
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

/// A Redis server running as a child process, with its own temporary data directory.
pub struct Redis {
    process: Process,
    pub port: u16,
    program: PathBuf,
    options: Vec<String>,
    /// Additional environment variables for the server process.
    environment: Vec<(String, String)>,
    directory: tempfile::TempDir,
    /// Additional `redis-cli` options needed to connect, such as a password.
    client: Vec<String>,
}

impl Redis {
    /// Starts `redis-server` with additional command-line options. Persistence is off by default.
    pub fn start(options: &[&str]) -> Self {
        Self::start_with_client(options, &[])
    }

    /// Starts a server that needs additional `redis-cli` options, such as `-a PASSWORD`.
    pub fn start_with_client(options: &[&str], client: &[&str]) -> Self {
        Self::start_custom(Path::new("redis-server"), options, client, Vec::new())
    }

    /// Starts the given server binary, such as Valkey or another Redis version.
    pub fn start_program(program: &Path, options: &[&str], client: &[&str]) -> Self {
        Self::start_custom(program, options, client, Vec::new())
    }

    /// Starts a server with additional environment variables.
    pub fn start_with_env(
        options: &[&str],
        client: &[&str],
        environment: Vec<(String, String)>,
    ) -> Self {
        Self::start_custom(Path::new("redis-server"), options, client, environment)
    }

    fn start_custom(
        program: &Path,
        options: &[&str],
        client: &[&str],
        environment: Vec<(String, String)>,
    ) -> Self {
        let mut directory = tempfile::tempdir().unwrap();
        let options: Vec<String> = options.iter().map(ToString::to_string).collect();
        loop {
            let port = free_port();
            let process = launch(program, port, directory.path(), &options, &environment);
            let client = client.iter().map(ToString::to_string).collect();
            let (program, options, environment) =
                (program.to_owned(), options.clone(), environment.clone());
            let mut redis =
                Self { process, port, program, options, environment, directory, client };
            if redis.wait_until_started() {
                return redis;
            }
            // Another process took the port. Retry with a different one.
            directory = redis.directory;
        }
    }

    /// Waits for the server to respond. Returns `false` if it exited or another server has its
    /// port.
    fn wait_until_started(&mut self) -> bool {
        let started = Instant::now();
        while started.elapsed() < TEST_TIMEOUT {
            if self.process.exit_status().is_some() {
                return false;
            }
            if self.try_cli(&["PING"]).is_some_and(|answer| answer == "PONG") {
                // Another test's server may have taken the port, and answer before ours has ended.
                let ours = format!("process_id:{}", self.process.id());
                return self
                    .try_cli(&["INFO", "server"])
                    .is_some_and(|info| info.lines().any(|line| line.trim() == ours));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        panic!("the Redis server on port {} did not respond to PING", self.port);
    }

    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    pub fn url(&self) -> String {
        format!("redis://{}", self.address())
    }

    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    fn try_cli(&self, args: &[&str]) -> Option<String> {
        let output = Command::new("redis-cli")
            .args(["-h", "127.0.0.1", "-p", &self.port.to_string(), "--no-auth-warning"])
            .args(&self.client)
            .args(args)
            .output()
            .expect("redis-cli");
        output
            .status
            .success()
            .then(|| String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
    }

    /// Runs a command with `redis-cli` and returns its output.
    pub fn cli(&self, args: &[&str]) -> String {
        self.try_cli(args)
            .unwrap_or_else(|| panic!("redis-cli {args:?} failed on port {}", self.port))
    }

    /// Writes a membership record for a cluster of `nodes` nodes, so that the node can vote without
    /// bootstrap or recovery.
    pub fn seed_membership(&self, nodes: usize) {
        self.seed_membership_with_max_ttl(nodes, 300_000);
    }

    /// Writes a membership record for a cluster of `nodes` nodes with the given `max_ttl_ms`.
    pub fn seed_membership_with_max_ttl(&self, nodes: usize, max_ttl_ms: u64) {
        let record = format!(
            "redlockd/1 run_id={} max_ttl_ms={max_ttl_ms} counter=designated listed_ms=0 id=0 seats={} replid={} \
             prefixes=lock:@{} nodes={}",
            self.info("run_id"),
            vec!["0"; nodes].join(","),
            self.info("master_replid"),
            self.cli(&["TIME"]).lines().next().unwrap(),
            node_names(nodes)
        );
        assert_eq!(self.cli(&["SET", "redlockd:member", &record]), "OK");
    }

    /// Returns the value of a field of the server's `INFO` reply.
    pub fn info(&self, name: &str) -> String {
        let info = self.cli(&["INFO"]);
        let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        value.unwrap_or_else(|| panic!("no {name} in {info}")).trim().to_owned()
    }

    /// Returns all lock keys stored on the server, including their `lock:` prefix.
    pub fn keys(&self) -> Vec<String> {
        self.cli(&["KEYS", "lock:*"])
            .lines()
            .filter(|line| !line.is_empty())
            .map(str::to_owned)
            .collect()
    }

    /// Returns the remaining TTL of a lock's key in milliseconds, or `None` if the key does not
    /// exist.
    pub fn pttl(&self, name: &str) -> Option<i64> {
        let left: i64 = self.cli(&["PTTL", &format!("lock:{name}")]).parse().unwrap();
        (left != -2).then_some(left)
    }

    /// Returns the value of a lock's key, or an empty string if the key does not exist.
    pub fn value(&self, name: &str) -> String {
        self.cli(&["GET", &format!("lock:{name}")])
    }

    /// Returns how many `SET` commands the server has run on lock keys.
    ///
    /// Writes of lease metadata are subtracted. The proxy writes that metadata when a lease is a
    /// second old, and at most once a minute.
    pub fn lock_set_count(&self) -> u64 {
        let notes = || {
            self.cli(&["KEYS", "redlockd:about:*"]).lines().filter(|line| !line.is_empty()).count()
                as u64
        };
        loop {
            let (before, sets) = (notes(), self.command_count("set"));
            if notes() == before {
                return sets - before;
            }
        }
    }

    /// Returns how often the server has run `command` (in lower case) since it started, including
    /// calls from scripts.
    pub fn command_count(&self, command: &str) -> u64 {
        let stats = self.cli(&["INFO", "commandstats"]);
        let head = format!("cmdstat_{command}:calls=");
        let calls = stats
            .lines()
            .find_map(|line| line.strip_prefix(&head)?.split(',').next()?.parse().ok());
        calls.unwrap_or_default()
    }

    /// Suspends the server with SIGSTOP. Its connections stay open, but it does not reply.
    pub fn pause(&self) {
        self.process.signal(Signal::SIGSTOP);
    }

    pub fn resume(&self) {
        self.process.signal(Signal::SIGCONT);
    }

    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// Shuts the server down with SIGTERM and waits for it to exit.
    pub async fn shut_down(&mut self) {
        self.process.signal(Signal::SIGTERM);
        self.process.wait_for_exit().await;
    }

    /// Kills the server and restarts it on the same port, keeping its data directory.
    pub fn restart(&mut self) {
        self.process.kill();
        let started = Instant::now();
        loop {
            self.process = launch(
                &self.program,
                self.port,
                self.directory.path(),
                &self.options,
                &self.environment,
            );
            if self.wait_until_started() {
                return;
            }
            assert!(
                started.elapsed() < TEST_TIMEOUT,
                "cannot restart the server: port {} is still in use",
                self.port
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Kills the server and restarts it on the same port with an empty data directory.
    pub fn restart_empty(&mut self) {
        self.process.kill();
        for entry in std::fs::read_dir(self.directory.path()).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) }
                .unwrap();
        }
        self.restart();
    }
}

fn launch(
    program: &Path,
    port: u16,
    directory: &Path,
    options: &[String],
    environment: &[(String, String)],
) -> Process {
    let mut command = Command::new(program);
    command.envs(environment.iter().map(|(name, value)| (name, value)));
    command
        .args([
            "--bind",
            "127.0.0.1",
            "--daemonize",
            "no",
            "--maxmemory-policy",
            "noeviction",
            "--dir",
        ])
        .arg(directory);
    if !options.iter().any(|option| option == "--port") {
        command.args(["--port", &port.to_string()]);
    }
    if !options.iter().any(|option| option == "--appendonly") {
        command.args(["--save", "", "--appendonly", "no"]);
    }
    let port = port.to_string();
    command.args(options.iter().map(|option| option.replace("{port}", &port)));
    Process::spawn(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()))
}

/// A set of Redis lock nodes and the server of the designated fencing counter.
pub struct Cluster {
    pub nodes: Vec<Redis>,
    /// The server that stores the designated counter.
    pub fence: Redis,
}

/// Redis options that fsync every write before replying, as used for the designated counter.
pub const DURABLE: [&str; 4] = ["--appendonly", "yes", "--appendfsync", "always"];

/// Proxy flags that limit leases to ten seconds.
pub const SHORT_TTL_FLAGS: [&str; 4] = ["--limits-max-ttl", "10s", "--limits-default-ttl", "10s"];

/// Returns a `--nodes-names` value (`n1,n2,...`). Fixed names let proxies reach the same nodes at
/// different addresses.
pub fn node_names(count: usize) -> String {
    (1..=count).map(|number| format!("n{number}")).collect::<Vec<_>>().join(",")
}

impl Cluster {
    /// Starts nodes without persistence that already have membership records, with a `max_ttl` of
    /// five minutes.
    pub fn start(nodes: usize) -> Self {
        Self::start_with_max_ttl(nodes, 300_000)
    }

    /// Starts a cluster for proxies that use `SHORT_TTL_FLAGS`. Its quarantine after a majority
    /// loses data lasts only ten seconds.
    pub fn start_short(nodes: usize) -> Self {
        Self::start_with_max_ttl(nodes, 10_000)
    }

    fn start_with_max_ttl(nodes: usize, max_ttl_ms: u64) -> Self {
        let cluster = Self {
            nodes: (0..nodes).map(|_| Redis::start(&[])).collect(),
            fence: Redis::start(&DURABLE),
        };
        cluster.nodes.iter().for_each(|node| node.seed_membership_with_max_ttl(nodes, max_ttl_ms));
        cluster
    }

    pub fn urls(&self) -> Vec<String> {
        self.nodes.iter().map(Redis::url).collect()
    }

    /// Returns the lock keys on the nodes with these indices, with one entry per copy.
    pub fn keys_on(&self, nodes: &[usize]) -> Vec<String> {
        nodes.iter().flat_map(|node| self.nodes[*node].keys()).collect()
    }

    /// Waits until no node stores a lock key.
    pub async fn wait_for_no_keys(&self) {
        let all: Vec<usize> = (0..self.nodes.len()).collect();
        until("no key on any node", || async { self.keys_on(&all).is_empty().then_some(()) }).await;
    }
}

/// Returns a command for the `redlockd` binary under test, without inherited `REDLOCK*` or `OTEL_*`
/// variables.
pub fn redlockd() -> Command {
    command(Path::new(PROGRAM))
}

const PROGRAM: &str = env!("CARGO_BIN_EXE_redlockd");

fn command(program: &Path) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars()
        .filter(|(name, _)| name.starts_with("REDLOCK") || name.starts_with("OTEL_"))
    {
        command.env_remove(name);
    }
    command
}

/// A running `redlockd serve` process.
pub struct Proxy {
    pub process: Process,
    /// Address of the gRPC and JSON APIs.
    pub grpc: SocketAddr,
    /// Address of the status page, metrics and health probes.
    pub http: SocketAddr,
    program: PathBuf,
    /// Command-line arguments for restarts, excluding the default listen addresses.
    args: Vec<String>,
    log: PathBuf,
    _directory: tempfile::TempDir,
}

/// Starts `program serve` on the given addresses, unless `args` overrides them, and returns the
/// process and its bound addresses.
///
/// Returns `None` if the process exits before listening. The reason is in `log`.
async fn serve(
    program: &Path,
    args: &[String],
    [grpc, http]: [SocketAddr; 2],
    log: &Path,
) -> Option<(Process, SocketAddr, SocketAddr)> {
    let mut command = command(program);
    command.arg("serve");
    for (flag, address) in [("--listen", grpc), ("--metrics-listen", http)] {
        if !args.iter().any(|arg| arg == flag) {
            command.args([flag, &address.to_string()]);
        }
    }
    command
        .args(args)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(std::fs::File::create(log).unwrap());
    let mut process = Process::spawn(&mut command);
    let mut lines = BufReader::new(process.stdout()).lines();
    // Read on another thread: this one may run the gates that the proxy's startup checks go
    // through.
    let line = tokio::task::spawn_blocking(move || lines.next()).await.unwrap()?.unwrap();
    let mut addresses = line.split_whitespace().filter_map(|word| word.parse().ok());
    Some((process, addresses.next().unwrap(), addresses.next().unwrap()))
}

/// Default node and counter timeout, long enough for tests that are not about timeouts.
const NODES_TIMEOUT: &str = "1s";

impl Proxy {
    /// Starts a proxy for `cluster` and waits until it can grant locks.
    pub async fn start(cluster: &Cluster, flags: &[&str]) -> Self {
        let proxy = Self::start_unready(&cluster.urls(), &cluster.fence.url(), flags).await;
        proxy.ready().await;
        proxy
    }

    /// Starts a proxy and waits until every node can vote.
    ///
    /// Use this in tests that inspect individual nodes, because a node that is not yet connected
    /// does not store a granted lock.
    pub async fn start_all_voting(cluster: &Cluster, flags: &[&str]) -> Self {
        let proxy = Self::start(cluster, flags).await;
        let all = u32::try_from(cluster.nodes.len()).unwrap();
        until("every node to vote", || async { (proxy.nodes().await.voting == all).then_some(()) })
            .await;
        proxy
    }

    /// Starts a proxy for these node and counter URLs, without waiting for it to become ready.
    pub async fn start_unready(urls: &[String], fence: &str, flags: &[&str]) -> Self {
        Self::launch(Path::new(PROGRAM), urls, &[&["--fencing-url", fence], flags].concat()).await
    }

    /// Starts a proxy without a default `--fencing-url`. `flags` must configure the fencing
    /// counter.
    pub async fn start_without_counter_server(urls: &[String], flags: &[&str]) -> Self {
        Self::launch(Path::new(PROGRAM), urls, flags).await
    }

    /// Starts a proxy from another binary. A restart switches it to the binary under test.
    pub async fn start_version(program: &Path, cluster: &Cluster) -> Self {
        Self::start_version_with(program, &cluster.urls(), &["--fencing-url", &cluster.fence.url()])
            .await
    }

    /// Starts another version like [`Self::start_version`], with these node URLs and flags.
    pub async fn start_version_with(program: &Path, urls: &[String], flags: &[&str]) -> Self {
        let proxy = Self::launch(program, urls, flags).await;
        Self { program: PROGRAM.into(), ..proxy }
    }

    /// Starts a proxy for a benchmark from `program`, or from the binary under test if `None`, and
    /// waits until it is ready.
    pub async fn start_measured(program: Option<&Path>, cluster: &Cluster, flags: &[&str]) -> Self {
        let fence = cluster.fence.url();
        let flags = [&["--fencing-url", &fence], flags].concat();
        let proxy =
            Self::launch(program.unwrap_or(Path::new(PROGRAM)), &cluster.urls(), &flags).await;
        proxy.wait_for_readyz().await;
        proxy
    }

    /// Waits until `/readyz` succeeds, which works whether or not the gRPC port uses TLS.
    async fn wait_for_readyz(&self) {
        until("the proxy to be ready", || async {
            (self.http_get("/readyz").await.0 == 200).then_some(())
        })
        .await;
    }

    async fn launch(program: &Path, urls: &[String], flags: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("log");
        let mut args = vec!["--nodes-urls".to_owned(), urls.join(",")];
        for (flag, value) in [
            ("--nodes-timeout", NODES_TIMEOUT),
            ("--fencing-timeout", NODES_TIMEOUT),
            ("--nodes-bootstrap", "now"),
            // Tests use these unsafe setups deliberately.
            ("--allow-unsafe", "replica,cluster-mode,same-server"),
            ("--nodes-names", &node_names(urls.len())),
        ] {
            if !flags.contains(&flag) {
                args.extend([flag.to_owned(), value.to_owned()]);
            }
        }
        args.extend(flags.iter().map(ToString::to_string));
        let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let serving = serve(program, &args, [any, any], &log).await;
        let (process, grpc, http) =
            serving.unwrap_or_else(|| panic!("{}", std::fs::read_to_string(&log).unwrap()));
        Self { process, grpc, http, program: program.into(), args, log, _directory: directory }
    }

    /// Restarts a proxy that has exited, on the same addresses. Its log is truncated.
    pub async fn restart(&mut self) {
        assert!(self.process.exit_status().is_some(), "the proxy at {} has not ended", self.grpc);
        let started = Instant::now();
        loop {
            if let Some((process, _, _)) =
                serve(&self.program, &self.args, [self.grpc, self.http], &self.log).await
            {
                self.process = process;
                return;
            }
            // An unrelated outgoing connection may briefly occupy the port.
            assert!(
                started.elapsed() < TEST_TIMEOUT,
                "the proxy failed to restart: {}",
                self.log()
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    pub async fn ready(&self) {
        until("the proxy to be ready", || async {
            (self.http_get("/readyz").await.0 == 200).then_some(())
        })
        .await;
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.grpc)
    }

    pub async fn channel(&self) -> Channel {
        Channel::from_shared(self.url()).unwrap().connect().await.unwrap()
    }

    pub async fn client(&self) -> LockServiceClient<Channel> {
        LockServiceClient::new(self.channel().await)
    }

    pub async fn nodes(&self) -> proto::ListNodesResponse {
        let mut client = OperatorServiceClient::new(self.channel().await);
        client.list_nodes(proto::ListNodesRequest {}).await.unwrap().into_inner()
    }

    /// Sends a GET request to the admin port and returns the status and body. The status is 0 if
    /// there is no HTTP response.
    pub async fn http_get(&self, path: &str) -> (u16, String) {
        let (address, request) = (self.http, format!("GET {path} HTTP/1.0\r\n\r\n"));
        let answer = tokio::task::spawn_blocking(move || {
            use std::io::Write;
            let mut stream = std::net::TcpStream::connect(address)?;
            stream.write_all(request.as_bytes())?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer).map(|_| answer)
        });
        let answer = answer.await.unwrap().unwrap_or_default();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_default();
        let status = head.split(' ').nth(1).and_then(|code| code.parse().ok()).unwrap_or_default();
        (status, body.to_owned())
    }

    /// Returns the value of a metric series, or 0 if it is absent. `series` is the name and labels
    /// exactly as `/metrics` prints them.
    pub async fn metric(&self, series: &str) -> f64 {
        let (_, text) = self.http_get("/metrics").await;
        let line = text
            .lines()
            .find(|line| line.strip_prefix(series).is_some_and(|rest| rest.starts_with(' ')));
        line.and_then(|line| line.rsplit(' ').next()?.parse().ok()).unwrap_or_default()
    }

    /// Waits until the proxy has no running tasks, in-flight requests or pending node operations.
    pub async fn idle(&self) {
        until("the proxy to be idle", || async {
            let busy =
                self.metric("redlock_tasks").await + self.metric("redlock_inflight_requests").await;
            let pending: u32 =
                self.nodes().await.nodes.iter().map(|node| node.queued + node.in_flight).sum();
            (busy == 0.0 && pending == 0).then_some(())
        })
        .await;
    }

    /// Returns the sum of all series of metric `name` whose line contains `label`.
    pub async fn metric_sum(&self, name: &str, label: &str) -> f64 {
        let (_, text) = self.http_get("/metrics").await;
        let series = text
            .lines()
            .filter(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with('{')));
        series
            .filter(|line| line.contains(label))
            .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
            .sum()
    }

    /// Returns the proxy's status for the node at `index`.
    pub async fn node(&self, index: usize) -> proto::NodeStatus {
        self.nodes().await.nodes.swap_remove(index)
    }

    /// Returns the number of file descriptors that the proxy has open.
    pub fn descriptors(&self) -> usize {
        std::fs::read_dir(format!("/proc/{}/fd", self.process.id())).unwrap().count()
    }

    /// Returns the proxy's resident memory in KiB.
    pub fn resident_kib(&self) -> u64 {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", self.process.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
        line.trim().trim_end_matches(" kB").parse().unwrap()
    }

    /// Returns the CPU time (user and system) that the proxy has used so far.
    pub fn cpu(&self) -> Duration {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.process.id())).unwrap();
        // The process name may contain spaces.
        let fields: Vec<&str> = stat.rsplit_once(") ").unwrap().1.split(' ').collect();
        let ticks: u64 = fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap();
        Duration::from_millis(10 * ticks)
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }
}

pub fn seconds(seconds: u64) -> Option<prost_types::Duration> {
    millis(seconds * 1000)
}

pub fn millis(ms: u64) -> Option<prost_types::Duration> {
    prost_types::Duration::try_from(Duration::from_millis(ms)).ok()
}

pub fn std_duration(duration: Option<prost_types::Duration>) -> Duration {
    duration.unwrap().try_into().unwrap()
}

/// Builds an acquire request for `name` with a TTL of 10 s and the owner `test`.
pub fn request_for(name: &str) -> proto::AcquireRequest {
    proto::AcquireRequest {
        name: name.to_owned(),
        ttl: seconds(10),
        owner: "test".to_owned(),
        ..Default::default()
    }
}

/// Calls `Acquire` and returns its outcome. Panics on a gRPC error.
pub async fn acquire(
    client: &mut LockServiceClient<Channel>,
    request: proto::AcquireRequest,
) -> Outcome {
    client.acquire(request).await.unwrap().into_inner().outcome.unwrap()
}

/// Calls `Acquire` and returns the grant. Panics on any other outcome.
pub async fn granted(
    client: &mut LockServiceClient<Channel>,
    request: proto::AcquireRequest,
) -> proto::Granted {
    match acquire(client, request).await {
        Outcome::Granted(granted) => granted,
        Outcome::Contended(contended) => panic!("contended: {contended:?}"),
    }
}

/// Calls `Acquire` and returns the `Contended` response. Panics on any other outcome.
pub async fn contended(
    client: &mut LockServiceClient<Channel>,
    request: proto::AcquireRequest,
) -> proto::Contended {
    match acquire(client, request).await {
        Outcome::Contended(contended) => contended,
        Outcome::Granted(_) => panic!("granted"),
    }
}

pub fn token(granted: &proto::Granted) -> u64 {
    match granted.fencing {
        Some(Fencing::FencingToken(token)) => token,
        ref other => panic!("expected a fencing token, got {other:?}"),
    }
}

pub async fn release(
    client: &mut LockServiceClient<Channel>,
    lock_id: &str,
) -> proto::ReleaseOutcome {
    let request = proto::ReleaseRequest { lock_id: lock_id.to_owned(), ..Default::default() };
    client.release(request).await.unwrap().into_inner().outcome()
}

/// Calls `Acquire` and returns its error status. Panics if the call succeeds.
pub async fn acquire_error(
    client: &mut LockServiceClient<Channel>,
    request: proto::AcquireRequest,
) -> Status {
    match client.acquire(request).await {
        Err(status) => status,
        Ok(answer) => panic!("expected an error, got {:?}", answer.into_inner()),
    }
}

pub async fn renew(
    client: &mut LockServiceClient<Channel>,
    lock_id: &str,
    ttl: Option<prost_types::Duration>,
) -> proto::renew_response::Outcome {
    let request = proto::RenewRequest { lock_id: lock_id.to_owned(), ttl, ..Default::default() };
    client.renew(request).await.unwrap().into_inner().outcome.unwrap()
}

pub async fn check(
    client: &mut LockServiceClient<Channel>,
    lock_id: &str,
) -> proto::check_response::Outcome {
    let request = proto::CheckRequest { lock_id: lock_id.to_owned() };
    client.check(request).await.unwrap().into_inner().outcome.unwrap()
}

pub async fn is_held(client: &mut LockServiceClient<Channel>, lock_id: &str) -> bool {
    matches!(check(client, lock_id).await, proto::check_response::Outcome::Held(_))
}

pub async fn get(client: &mut LockServiceClient<Channel>, name: &str) -> proto::GetResponse {
    client
        .get(proto::GetRequest { name: name.to_owned(), ..Default::default() })
        .await
        .unwrap()
        .into_inner()
}

/// Asserts that `text` contains every one of `fragments`.
#[track_caller]
pub fn assert_contains(text: &str, fragments: &[&str]) {
    for fragment in fragments {
        assert!(text.contains(fragment), "expected {fragment:?} in: {text}");
    }
}

/// Asserts that `status` is `UNAVAILABLE`, has a non-zero retry delay, and contains all `fragments`
/// in its message.
#[track_caller]
pub fn assert_unavailable(status: &Status, fragments: &[&str]) {
    assert_eq!(status.code(), Code::Unavailable, "{status:?}");
    let delay = status.get_details_retry_info().and_then(|info| info.retry_delay);
    assert!(delay.is_some_and(|delay| delay > Duration::ZERO), "no RetryInfo in {status:?}");
    assert_contains(status.message(), fragments);
}

/// Exit code and captured output of a finished command.
pub struct CommandOutput {
    /// The exit code, or -1 if a signal killed the process.
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl From<Output> for CommandOutput {
    fn from(output: Output) -> Self {
        Self {
            code: output.status.code().unwrap_or(-1),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}

/// Runs a `redlockd` client command against `proxy` and captures its output.
pub fn run(proxy: &Proxy, args: &[&str]) -> CommandOutput {
    redlockd()
        .args(args)
        .args(["--server", &proxy.url()])
        .stdin(Stdio::null())
        .output()
        .unwrap()
        .into()
}
