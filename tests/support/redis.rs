//! Runs real Redis servers.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use redlockd::dev::redis_cluster::plain_bus_options;

use super::platform::{redis_cli_command, redis_server_program};
use super::ports::MAX_START_ATTEMPTS;
use super::preload::REDIS_LIBRARIES;
use super::{Process, TEST_TIMEOUT, free_port, node_names, redis_cli, slow_node};

/// Redis options that fsync every write before replying, as used for the designated counter.
pub const DURABLE: [&str; 4] = ["--appendonly", "yes", "--appendfsync", "always"];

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
        Self::start_custom(Path::new(redis_server_program()), options, client, Vec::new())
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
        Self::start_custom(Path::new(redis_server_program()), options, client, environment)
    }

    fn start_custom(
        program: &Path,
        options: &[&str],
        client: &[&str],
        environment: Vec<(String, String)>,
    ) -> Self {
        let mut directory = tempfile::tempdir().unwrap();
        let options: Vec<String> = options.iter().map(ToString::to_string).collect();

        for _ in 0..MAX_START_ATTEMPTS {
            let port = free_port();
            let process = launch(program, port, directory.path(), &options, &environment);
            let client = client.iter().map(ToString::to_string).collect();
            let program = program.to_owned();
            let options = options.clone();
            let environment = environment.clone();
            let mut redis =
                Self { process, port, program, options, environment, directory, client };

            if redis.wait_until_started() {
                return redis;
            }
            // Another process took the port. Retry with a different one.
            directory = redis.directory;
        }

        panic!("{} does not start with the options {options:?}", program.display());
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

    pub fn try_cli(&self, args: &[&str]) -> Option<String> {
        if self.client.is_empty() && !args[0].starts_with('-') {
            return Some(redis_cli::run(self.port, args).ok()?.trim_end().to_owned());
        }
        let output = redis_cli_command()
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

    /// Returns the output of `redis-cli` for `args`: a command, after any options.
    pub fn cli(&self, args: &[&str]) -> String {
        self.try_cli(args)
            .unwrap_or_else(|| panic!("redis-cli {args:?} failed on port {}", self.port))
    }

    /// Writes a membership record for a cluster of `nodes` nodes, without a cluster ID. Use it only
    /// for a state that `bootstrap` cannot create.
    pub fn seed_membership(&self, nodes: usize) {
        let record = format!(
            "redlockd/1 run_id={} max_ttl_ms=300000 counter=quorum listed_ms=0 id=0 seats={} replid={} \
             prefixes=lock:@{} nodes={}",
            self.info("run_id"),
            vec!["0"; nodes].join(","),
            self.info("master_replid"),
            self.cli(&["TIME"]).lines().next().unwrap(),
            node_names(nodes)
        );
        assert_eq!(self.cli(&["SET", "redlockd:member", &record]), "OK");
        self.cli(&["HSET", "redlockd:fence:buckets", "base", "1700000000000000"]);
    }

    /// Changes a seeded membership record to that of a cluster with a counter server.
    pub fn seed_counter_server(&self) {
        let record = self.cli(&["GET", "redlockd:member"]);
        let record = record.replace("counter=quorum", "counter=designated");
        self.cli(&["SET", "redlockd:member", &record, "XX"]);
        self.cli(&["DEL", "redlockd:fence:buckets"]);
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

    /// Returns how many `SET` commands the server has run on lock keys since the first call.
    ///
    /// The command statistics would include the proxy's own keys, so this uses the slow log. It
    /// omits the proxy's periodic test writes, whose reserved names also have the key prefix.
    pub fn lock_set_count(&self) -> u64 {
        self.cli(&["CONFIG", "SET", "slowlog-max-len", "1000000"]);
        self.cli(&["CONFIG", "SET", "slowlog-log-slower-than", "0"]);
        let log = self.cli(&["SLOWLOG", "GET", "1000000"]);
        log.split("\nSET\nlock:").skip(1).filter(|name| !name.starts_with("redlockd:")).count()
            as u64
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
            if path.ends_with(slow_node::MARKER) {
                continue;
            }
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
    if cfg!(target_os = "linux") {
        command.env("LD_PRELOAD", &*REDIS_LIBRARIES);
    }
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
    } else {
        command.args(["--stop-writes-on-bgsave-error", "no"]);
    }
    if options.iter().any(|option| option == "--cluster-enabled") {
        command.args(plain_bus_options(program));
    }

    let port = port.to_string();
    command.args(options.iter().map(|option| option.replace("{port}", &port)));
    Process::spawn(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()))
}

/// Writes `count` ten-minute locks owned by `ann` directly to the nodes, as if another proxy had
/// granted them.
///
/// Blocks the calling thread, so connections need another thread to answer the proxy's keep-alives.
pub fn seed_locks(nodes: &[Redis], prefix: &str, count: u32) {
    let script = "for i = 1, ARGV[2] do redis.call('SET', ARGV[1] .. i, string.format('%032x;ann', 4096 + i), 'PX', 600000) end";
    for node in nodes {
        node.cli(&["EVAL", script, "0", &format!("lock:{prefix}"), &count.to_string()]);
    }
}
