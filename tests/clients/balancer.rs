//! Runs nginx or HAProxy, with the manual's settings, between a client and its proxies.

use std::fmt::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::languages::root;
use crate::support::*;

#[derive(Clone, Copy, Debug)]
pub enum BalancerKind {
    Nginx,
    Haproxy,
    /// HAProxy in TCP mode, which sends new connections to the first proxy that is ready.
    HaproxyTcp,
}

impl BalancerKind {
    /// Calls [`toolchains::check`] for the load balancer's program.
    pub fn is_installed(self) -> bool {
        let program = match self {
            Self::Nginx => "nginx",
            Self::Haproxy | Self::HaproxyTcp => "haproxy",
        };
        Path::new("/usr/sbin").join(program).exists() || toolchains::has_program(program)
    }

    /// Returns the load balancer that `BALANCER` selects for every scenario.
    pub fn from_env() -> Option<Self> {
        std::env::var("BALANCER").ok().map(|name| match name.as_str() {
            "nginx" => Self::Nginx,
            "haproxy" => Self::Haproxy,
            _ => panic!("BALANCER={name}: use nginx or haproxy"),
        })
    }
}

/// A running load balancer.
pub struct Balancer {
    /// One address for each pool of proxies.
    pub urls: Vec<String>,
    _process: Process,
    _directory: tempfile::TempDir,
}

impl Balancer {
    /// Starts a load balancer with one listener for each of `pools`.
    pub async fn start(kind: BalancerKind, uses_grpc: bool, pools: &[&[&Proxy]]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let home = directory.path().to_str().unwrap();
        let file = directory.path().join("config");

        // Another test can take a free port before the load balancer binds it.
        loop {
            let listeners: Vec<_> = pools.iter().map(|pool| (free_port(), *pool)).collect();
            let (config, program, args) = match kind {
                BalancerKind::Nginx => (
                    nginx_config(home, uses_grpc, &listeners),
                    "nginx",
                    vec!["-p", home, "-e", "errors", "-c"],
                ),
                BalancerKind::HaproxyTcp => {
                    (haproxy_tcp_config(&listeners), "haproxy", vec!["-db", "-f"])
                }
                BalancerKind::Haproxy => {
                    (haproxy_config(uses_grpc, &listeners), "haproxy", vec!["-db", "-f"])
                }
            };
            std::fs::write(&file, config).unwrap();

            let mut command = Command::new(program);
            // Debian installs both programs in a directory that only root has on PATH.
            command
                .env("PATH", format!("{}:/usr/sbin", std::env::var("PATH").unwrap()))
                .args(args)
                .arg(&file);
            let mut process = Process::spawn(
                command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()),
            );

            let is_listening = || {
                listeners
                    .iter()
                    .all(|(port, _)| std::net::TcpStream::connect(("127.0.0.1", *port)).is_ok())
            };
            let has_started = until(program, || {
                std::future::ready(if process.exit_status().is_some() {
                    Some(false)
                } else {
                    is_listening().then_some(true)
                })
            });
            if has_started.await {
                let urls =
                    listeners.iter().map(|(port, _)| format!("http://127.0.0.1:{port}")).collect();
                return Self { urls, _process: process, _directory: directory };
            }

            let is_port_taken =
                |(port, _): &(u16, _)| std::net::TcpListener::bind(("127.0.0.1", *port)).is_err();
            assert!(
                listeners.iter().any(is_port_taken),
                "{program} rejects {}",
                std::fs::read_to_string(&file).unwrap()
            );
        }
    }
}

/// Returns the manual's example for `program`.
fn documented_example(program: &str) -> String {
    let page = std::fs::read_to_string(root().join("docs/deployment.md")).unwrap();
    let (_, rest) = page.split_once(&format!("```{program}\n")).unwrap();
    rest.split_once("```").unwrap().0.to_owned()
}

/// Returns the first paragraph of the manual's example for `program`, which has its timeouts.
fn documented_settings(program: &str) -> String {
    format!("{}\n", documented_example(program).split_once("\n\n").unwrap().0)
}

/// Returns the first upstream server of the manual's nginx example, with the address of `proxy`.
fn nginx_upstream_server(proxy: &Proxy) -> String {
    let example = documented_example("nginx");
    let (_, rest) = example.split_once("server 10.0.0.1:50051").unwrap();
    format!("server {}{} ", proxy.grpc, rest.lines().next().unwrap())
}

fn nginx_config(home: &str, uses_grpc: bool, listeners: &[(u16, &[&Proxy])]) -> String {
    let mut config = format!(
        "daemon off; master_process off; pid {home}/pid; events {{ worker_connections 4096; }} http {{ access_log off;\n"
    );
    config += &documented_settings("nginx");
    for kind in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"] {
        writeln!(config, "{kind}_temp_path {home}/{kind};").unwrap();
    }

    let (protocol, pass) =
        if uses_grpc { ("http2", "grpc_pass grpc") } else { ("", "proxy_pass http") };
    for (port, pool) in listeners {
        let servers: String = pool.iter().map(|proxy| nginx_upstream_server(proxy)).collect();
        writeln!(config, "upstream pool{port} {{ {servers}}}").unwrap();
        writeln!(
            config,
            "server {{ listen 127.0.0.1:{port} {protocol}; location / {{ {pass}://pool{port}; }} }}"
        )
        .unwrap();
    }
    config + "}\n"
}

fn haproxy_defaults() -> String {
    format!("global\nnoreuseport\nmaxconn 4096\n{}", documented_settings("haproxy"))
}

/// Enables no health checks, so that a client also meets the faulty proxies.
fn haproxy_config(uses_grpc: bool, listeners: &[(u16, &[&Proxy])]) -> String {
    let mut config = haproxy_defaults();

    let protocol = if uses_grpc { "proto h2" } else { "" };
    for (port, pool) in listeners {
        writeln!(config, "listen pool{port}\nbind 127.0.0.1:{port} {protocol}").unwrap();
        for Proxy { grpc, .. } in *pool {
            writeln!(config, "server s{} {grpc} {protocol}", grpc.port()).unwrap();
        }
    }
    config
}

fn haproxy_tcp_config(listeners: &[(u16, &[&Proxy])]) -> String {
    let mut config = haproxy_defaults() + "mode tcp\nbalance first\n";

    for (port, pool) in listeners {
        writeln!(config, "listen pool{port}\nbind 127.0.0.1:{port}").unwrap();
        for Proxy { grpc, http, .. } in *pool {
            writeln!(config, "server s{} {grpc} check port {}", grpc.port(), http.port()).unwrap();
        }
    }
    config
}
