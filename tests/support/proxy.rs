//! Runs `redlockd serve`, and reads its status and metrics.

use std::io::{BufRead, BufReader, Read};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use redlockd::proto;
use redlockd::proto::lock_service_client::LockServiceClient;
use redlockd::proto::operator_service_client::OperatorServiceClient;
use tonic::transport::Channel;

use super::commands::command;
use super::ports::MAX_START_ATTEMPTS;
use super::{Process, TEST_TIMEOUT, free_port, until};

/// A running `redlockd serve` process.
pub struct Proxy {
    pub process: Process,
    /// Address of the gRPC and JSON APIs.
    pub grpc: SocketAddr,
    /// Address of the status page, metrics and health probes.
    pub http: SocketAddr,
    /// The binary that `restart` runs.
    pub program: PathBuf,
    /// Additional environment variables for restarts.
    pub environment: Vec<(String, String)>,
    /// Command-line arguments for restarts, excluding the default listen addresses.
    args: Vec<String>,
    log: PathBuf,
    _directory: tempfile::TempDir,
}

/// Starts `command serve` on the given addresses, unless `args` overrides them, and returns the
/// process and its bound addresses.
///
/// Returns `None` if the process exits before listening. The reason is in `log`.
async fn serve(
    mut command: std::process::Command,
    args: &[String],
    [grpc, http]: [SocketAddr; 2],
    log: &Path,
) -> Option<(Process, SocketAddr, SocketAddr)> {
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

impl Proxy {
    pub(super) async fn spawn(program: &Path, args: Vec<String>) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("log");
        let mut attempts = 1..MAX_START_ATTEMPTS;
        let (process, grpc, http) = loop {
            // With port 0, the OS could give the address of a stopped proxy to another server.
            let addresses = [(); 2].map(|()| SocketAddr::from((Ipv4Addr::LOCALHOST, free_port())));
            if let Some(serving) = serve(command(program), &args, addresses, &log).await {
                break serving;
            }
            let error = std::fs::read_to_string(&log).unwrap();
            assert!(error.contains("already in use") && attempts.next().is_some(), "{error}");
        };

        let program = program.into();
        let environment = Vec::new();
        Self { process, grpc, http, program, environment, args, log, _directory: directory }
    }

    /// Restarts a proxy that has exited, on the same addresses. Its log is truncated.
    pub async fn restart(&mut self) {
        assert!(self.process.exit_status().is_some(), "the proxy at {} has not ended", self.grpc);

        let started = Instant::now();
        loop {
            let mut command = command(&self.program);
            command.envs(self.environment.clone());
            if let Some((process, _, _)) =
                serve(command, &self.args, [self.grpc, self.http], &self.log).await
            {
                self.process = process;
                return;
            }

            // A port that the OS assigned may briefly be in use by an outgoing connection.
            assert!(
                started.elapsed() < TEST_TIMEOUT,
                "the proxy failed to restart: {}",
                self.log()
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Kills the proxy, and starts `command serve` with its flags and addresses in its place. The
    /// caller chooses the standard streams.
    pub async fn replace_with(&mut self, command: &mut std::process::Command) {
        self.process.kill();
        self.process.wait_for_exit().await;
        let [grpc, http] = [self.grpc, self.http].map(|address| address.to_string());
        command.args(["serve", "--listen", &grpc, "--metrics-listen", &http]).args(&self.args);
        self.process = Process::spawn(command);
    }

    /// Waits until `/readyz` succeeds, which works whether or not the gRPC port uses TLS.
    pub async fn ready(&self) {
        until("the proxy to be ready", || async {
            (self.http_get("/readyz").await.0 == 200).then_some(())
        })
        .await;
    }

    /// Waits until every node can vote. It reads the metrics, so the API may require credentials.
    pub async fn wait_for_all_nodes(&self) {
        until("every node to vote", || async {
            let text = self.scrape().await;
            let nodes =
                Vec::from_iter(text.lines().filter(|line| line.starts_with("redlock_node_up{")));
            (!nodes.is_empty() && nodes.iter().all(|line| line.ends_with(" 1"))).then_some(())
        })
        .await;
    }

    /// Waits until exactly `count` nodes can vote.
    pub async fn wait_for_voting(&self, count: u32) {
        let what = format!("{count} nodes to vote");
        until(&what, || async { (self.nodes().await.voting == count).then_some(()) }).await;
    }

    /// Waits until [`Self::metric`] returns `value` for `series`.
    pub async fn wait_for_metric(&self, series: &str, value: u32) {
        let what = format!("{series} to be {value}");
        until(&what, || async { (self.metric(series).await == f64::from(value)).then_some(()) })
            .await;
    }

    /// Waits until the log contains `text`.
    pub async fn wait_for_log(&self, text: &str) {
        let what = format!("{text:?} in the log");
        until(&what, || async { self.log().contains(text).then_some(()) }).await;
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
        let address = self.http;
        let request = format!("GET {path} HTTP/1.0\r\n\r\n");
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

    /// Returns the text of `/metrics`. Panics if the scrape fails.
    pub async fn scrape(&self) -> String {
        let (status, text) = self.http_get("/metrics").await;
        assert_eq!(status, 200, "cannot scrape {}: {text}\n{}", self.http, self.log());
        text
    }

    /// Returns the value of a metric series, and panics if it is absent. `series` is the name and
    /// labels exactly as `/metrics` prints them.
    pub async fn metric(&self, series: &str) -> f64 {
        let text = self.scrape().await;
        let value = text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        value.unwrap_or_else(|| panic!("/metrics has no series {series}")).parse().unwrap()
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

    /// Returns the sum of all series of metric `name` whose line contains `label`. Panics if there
    /// is none.
    pub async fn metric_sum(&self, name: &str, label: &str) -> f64 {
        let text = self.scrape().await;
        let series = text.lines().filter(|line| {
            line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' ']))
        });
        series
            .filter(|line| line.contains(label))
            .map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap())
            .reduce(|sum, value| sum + value)
            .unwrap_or_else(|| panic!("/metrics has no series of {name} with {label:?}"))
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
        super::process_resident_kib(self.process.id())
    }

    /// Returns the CPU time (user and system) that the proxy has used so far.
    pub fn cpu(&self) -> Duration {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.process.id())).unwrap();
        // The process name may contain spaces.
        let fields: Vec<&str> = stat.rsplit_once(") ").unwrap().1.split(' ').collect();
        let ticks: u64 = fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap();
        Duration::from_millis(10 * ticks)
    }

    /// Returns the log, including the lines that the proxy has queued so far.
    pub fn log(&self) -> String {
        // The writer thread sleeps only when its queue is empty.
        let threads = std::fs::read_dir(format!("/proc/{}/task", self.process.id()));
        for thread in threads.into_iter().flatten().flatten() {
            while std::fs::read_to_string(thread.path().join("stat"))
                .is_ok_and(|stat| stat.contains("(stderr) R") || stat.contains("(stderr) D"))
            {
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        std::fs::read_to_string(&self.log).unwrap()
    }
}
