//! Makes each common mistake of a first setup, and follows only the message that it causes.
//!
//! `bench/tests/deployments/setup_mistakes.rs` has the mistakes with the load generator.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use redlockd::dev::redis_cluster::RedisCluster;
use redlockd::proto::AcquireRequest;

use super::{DONE, UNAVAILABLE, USAGE};
use crate::support::fault_gate::{FaultGate, in_front_of_all};
use crate::support::*;

const STARTING_OVER: &str = "docs/troubleshooting.md#starting-over";

/// Keys of other programs, which every remedy must keep.
const OTHER_KEYS: [&str; 3] = ["cart:1", "lock:library", "redlockd-notes"];

/// Defines one test per row: a mistake, a part of its message, and what that message asks for.
macro_rules! mistakes {
    ($($mistake:ident, $advice:expr, $remedy:ident;)*) => {$(
        #[tokio::test(flavor = "multi_thread")]
        async fn $mistake() {
            let mut setup = Setup::new();
            setup.message = setup.$mistake().await;
            assert_contains(&setup.message, &[$advice]);

            setup.$remedy().await;
            setup.assert_every_node_votes().await;
        }
    )*};
}

mistakes! {
    bootstrap_with_a_typo,          "correct its URL",           bootstrap;
    bootstrap_with_a_counter_typo,  "correct its URL",           bootstrap;
    bootstrap_with_a_bad_password,  "user name or password",     bootstrap;
    tls_on_a_plain_port,            "needs redis://",            bootstrap;
    sentinels_behind_one_address,   "needs its own address",     bootstrap;
    run_before_the_bootstrap,       "run `redlockd bootstrap`",  bootstrap;
    serve_with_a_typo,              STARTING_OVER,               start_over;
    bootstrap_each_server,          STARTING_OVER,               start_over;
    one_server_before_three,        STARTING_OVER,               start_over;
    one_slot_before_three,          STARTING_OVER,               start_over;
    bootstrap_through_forwards,     "`--nodes-names ",           pass_quoted_flag;
    forwards_with_one_server_down,  "`--nodes-names ",           pass_quoted_flag;
    scrape_the_api_port,            "port of --metrics-listen",  scrape_the_metrics_port;
    guess_a_status_command,         "run `redlockd nodes`",      run_quoted_command;
}

/// Three new Redis servers, and whatever else a mistake has started.
struct Setup {
    servers: [Redis; 3],
    redis_cluster: Option<RedisCluster>,
    sentinels: Vec<Process>,
    /// The URLs that the operator intends.
    urls: Vec<String>,
    proxy: Option<Proxy>,
    /// The message that the mistake has caused.
    message: String,
}

/// Runs a command that must exit with `code`, and returns its error output.
fn failure(code: i32, args: &[&str]) -> String {
    let output = CommandOutput::from(redlockd().args(args).output().unwrap());
    assert_eq!(output.code, code, "{}", output.stderr);
    output.stderr
}

fn failed_bootstrap(urls: &[String], flags: &[&str]) -> String {
    let args = ["bootstrap", "--wait", "1s", "--nodes-urls", &urls.join(",")];
    let message = failure(UNAVAILABLE, &[&args[..], flags].concat());
    assert!(!message.contains("run `redlockd bootstrap`"), "{message}");
    message
}

fn proxy_on(urls: &[String]) -> ProxyBuilder {
    Proxy::builder().urls(urls).patient()
}

pub(super) fn unused_url() -> String {
    format!("redis://127.0.0.1:{}", free_port())
}

/// The mistakes. Each returns the message that the operator sees.
impl Setup {
    async fn bootstrap_with_a_typo(&self) -> String {
        failed_bootstrap(&self.with_last_url(unused_url()), &[])
    }

    async fn bootstrap_with_a_counter_typo(&self) -> String {
        failed_bootstrap(&self.urls, &["--fencing-url", &unused_url()])
    }

    async fn bootstrap_with_a_bad_password(&mut self) -> String {
        self.servers[2].cli(&["ACL", "SETUSER", "proxy", "on", ">right", "~*", "&*", "+@all"]);
        self.urls[2] = self.urls[2].replace("//", "//proxy:right@");

        let urls = self.with_last_url(self.urls[2].replace("right", "s3cret"));
        let message = failed_bootstrap(&urls, &[]);
        assert!(!message.contains("s3cret"), "{message}");
        message
    }

    async fn tls_on_a_plain_port(&self) -> String {
        let url = format!("rediss://{}?ssl_cert_reqs=none", self.servers[2].address());
        failed_bootstrap(&self.with_last_url(url), &[])
    }

    async fn sentinels_behind_one_address(&mut self) -> String {
        let primary = &self.servers[2];
        let ports = [(); 3].map(|()| free_port());
        for port in ports {
            let file = primary.directory().join(format!("{port}.conf"));
            let service = format!("sentinel monitor main 127.0.0.1 {} 2", primary.port);
            std::fs::write(&file, format!("bind 127.0.0.1\nport {port}\n{service}\n")).unwrap();

            let mut command = Command::new(redis_server_program());
            command.arg(file).arg("--sentinel").stdout(Stdio::null());
            self.sentinels.push(Process::spawn(&mut command));
        }

        let hosts = ports.map(|port| format!("127.0.0.1:{port}"));
        self.urls[2] = format!("redis+sentinel://{}/main", hosts.join(","));
        failure(
            USAGE,
            &["bootstrap", "--nodes-urls", &format!("redis+sentinel://{}/main", hosts[0])],
        )
    }

    async fn run_before_the_bootstrap(&mut self) -> String {
        let proxy = self.proxy.insert(proxy_on(&self.urls).spawn().await);
        proxy.wait_for_log("run `redlockd bootstrap`").await;

        let (reader, writer) = std::io::pipe().unwrap();
        let args = ["run", "early", "--server", &proxy.url(), "--", "true"];
        let _run = Process::spawn(redlockd().args(args).stderr(writer));

        let mut lines = BufReader::new(reader).lines().map(Result::unwrap);
        let read = tokio::task::spawn_blocking(move || {
            lines.find(|line| line.contains("bootstrap")).unwrap_or_default()
        });
        tokio::time::timeout(TEST_TIMEOUT, read).await.unwrap().unwrap()
    }

    async fn serve_with_a_typo(&self) -> String {
        let proxy = proxy_on(&self.with_last_url(unused_url())).spawn().await;
        for server in &self.servers[..2] {
            until("the typo to be stored", || async {
                (server.cli(&["EXISTS", "redlockd:member"]) == "1").then_some(())
            })
            .await;
        }
        drop(proxy);

        failed_bootstrap(&self.urls, &[])
    }

    async fn bootstrap_each_server(&self) -> String {
        for url in self.urls.chunks(1) {
            proxy_on(url).bootstrap().await;
        }
        self.refused_start()
    }

    async fn one_server_before_three(&self) -> String {
        self.try_another_setup(self.urls[0].clone()).await
    }

    async fn one_slot_before_three(&mut self) -> String {
        let cluster = RedisCluster::start(None, 3, 0, |_| Vec::new()).unwrap();
        let single_slot = format!("{}?slots=5000", cluster.url());
        self.urls = vec![cluster.url()];
        self.redis_cluster = Some(cluster);
        self.try_another_setup(single_slot).await
    }

    async fn bootstrap_through_forwards(&self) -> String {
        // The stored order of the names must not matter.
        let forwards = in_front_of_all(self.servers.iter().rev().map(|server| server.port)).await;
        proxy_on(&Vec::from_iter(forwards.iter().map(FaultGate::url))).bootstrap().await;
        self.refused_start()
    }

    async fn forwards_with_one_server_down(&mut self) -> String {
        self.bootstrap_through_forwards().await;
        self.servers[0].cli(&["SAVE"]);
        self.servers[0].kill();

        let message = self.refused_start();
        self.servers[0].restart();
        message
    }

    async fn scrape_the_api_port(&mut self) -> String {
        self.bootstrap().await;
        let url = format!("{}/metrics", self.proxy().url());
        let output = Command::new("curl").args(["--silent", "--noproxy", "*", &url]).output();
        CommandOutput::from(output.unwrap()).stdout
    }

    async fn guess_a_status_command(&mut self) -> String {
        self.bootstrap().await;
        failure(USAGE, &["status"])
    }
}

/// The remedies. Each leaves a proxy running.
impl Setup {
    async fn bootstrap(&mut self) {
        proxy_on(&self.urls).bootstrap().await;
        if self.proxy.is_none() {
            self.proxy = Some(proxy_on(&self.urls).start().await);
        }
    }

    /// Runs the commands of the manual's section.
    async fn start_over(&mut self) {
        let manual = include_str!("../../../docs/troubleshooting.md");
        let (_, section) = manual.split_once("## Starting over").unwrap();
        let mut blocks = section.split("```").filter_map(|block| block.strip_prefix("sh"));
        let list_primaries = blocks.next().unwrap();
        let mut script = blocks.next().unwrap().to_owned();

        let mut shell = Command::new("sh");
        if let Some(cluster) = &self.redis_cluster {
            shell.env("MEMBER", cluster.members()[1].url());
            script.insert_str(0, list_primaries);
            // This key is in the slot of the first node.
            cluster.command(0, &["SET", "cart:{1324}", "kept"]).unwrap();
        } else {
            shell.env("SERVERS", self.urls.join(" "));
        }

        let script =
            script.replace("redis-cli", redis_cli_command().get_program().to_str().unwrap());
        super::assert_succeeded(&shell.args(["-c", &script]).output().unwrap().into());
        self.assert_uninstalled();
        self.bootstrap().await;
    }

    async fn pass_quoted_flag(&mut self) {
        self.proxy = Some(proxy_on(&self.urls).flags(&self.quoted("--nodes")).start().await);
    }

    async fn run_quoted_command(&self) {
        assert_eq!(run(self.proxy(), &self.quoted("redlockd ")[1..]).code, DONE);
    }

    async fn scrape_the_metrics_port(&self) {
        assert_contains(&self.proxy().scrape().await, &["redlock_node_up"]);
    }
}

impl Setup {
    fn new() -> Self {
        let servers = [(); 3].map(|()| Redis::start(&[]));
        for key in OTHER_KEYS {
            servers[0].cli(&["SET", key, "kept"]);
        }

        let urls = servers.iter().map(Redis::url).collect();
        Self {
            servers,
            redis_cluster: None,
            sentinels: Vec::new(),
            urls,
            proxy: None,
            message: String::new(),
        }
    }

    fn proxy(&self) -> &Proxy {
        self.proxy.as_ref().unwrap()
    }

    fn with_last_url(&self, url: String) -> Vec<String> {
        [&self.urls[..2], &[url]].concat()
    }

    /// Returns the words of the code in the message that begins with `start`.
    fn quoted(&self, start: &str) -> Vec<&str> {
        let code = self.message.split('`').find(|code| code.starts_with(start)).unwrap();
        code.split(' ').map(|word| word.trim_matches('\'')).collect()
    }

    fn refused_start(&self) -> String {
        let ports = ["--listen", "127.0.0.1:0", "--metrics-listen", "127.0.0.1:0"];
        failure(
            UNAVAILABLE,
            &[&["serve", "--nodes-urls", &self.urls.join(",")][..], &ports].concat(),
        )
    }

    /// Leaves locks on the single node at `url`, and then attempts the intended bootstrap.
    async fn try_another_setup(&self, url: String) -> String {
        let urls = [url];
        proxy_on(&urls).bootstrap().await;
        let proxy = proxy_on(&urls).start().await;
        for (name, slots) in [(r#"Zoë's "a\b" c"#, 0), ("//tree/leaf", 0), ("pool", 2)] {
            let request = AcquireRequest { slots, wait: seconds(50), ..request_for(name) };
            granted(&mut proxy.client().await, request).await;
        }
        drop(proxy);

        failed_bootstrap(&self.urls, &[])
    }

    fn assert_uninstalled(&self) {
        for server in &self.servers {
            assert_eq!(server.cli(&["KEYS", "redlockd:*"]), "");
            for key in server.keys().iter().filter(|key| !OTHER_KEYS.contains(&key.as_str())) {
                assert_ne!(server.cli(&["PTTL", key]), "-1", "{key} must expire");
            }
        }

        if let Some(cluster) = &self.redis_cluster {
            let keys = (0..3).flat_map(|member| cluster.command(member, &["KEYS", "*"]).unwrap());
            assert_eq!(Vec::from_iter(keys), ["cart:{1324}"]);
        }
    }

    /// Fails in a quarantine too, which takes five times as long as a test waits.
    async fn assert_every_node_votes(&self) {
        self.proxy().wait_for_voting(3).await;
        let request = AcquireRequest { wait: seconds(50), ..request_for("first") };
        granted(&mut self.proxy().client().await, request).await;

        for key in OTHER_KEYS {
            assert_eq!(self.servers[0].cli(&["GET", key]), "kept");
        }
    }
}
