//! Builds the command line of a proxy, and starts it.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use super::commands::{PROGRAM, command};
use super::{CommandOutput, PATIENT, Proxy, flags};

/// The command line of a proxy. It adds only free ports to the flags that a test names.
#[derive(Clone)]
#[must_use]
pub struct ProxyBuilder {
    program: PathBuf,
    args: Vec<String>,
}

impl Proxy {
    /// Returns a builder without any flags. `Cluster::proxy` returns one for a deployment.
    pub fn builder() -> ProxyBuilder {
        ProxyBuilder { program: PROGRAM.into(), args: Vec::new() }
    }
}

impl ProxyBuilder {
    /// Adds flags. A flag replaces an earlier one with the same name.
    pub fn flags(mut self, flags: &[&str]) -> Self {
        flags::merge(&mut self.args, flags);
        self
    }

    /// Adds the [`PATIENT`] timeouts.
    pub fn patient(self) -> Self {
        self.flags(&PATIENT)
    }

    /// Sets the URLs of the nodes.
    pub fn urls(self, urls: &[String]) -> Self {
        self.flags(&["--nodes-urls", &urls.join(",")])
    }

    /// Sets the URL of the counter server.
    pub fn counter_url(self, url: &str) -> Self {
        self.flags(&["--fencing-url", url])
    }

    pub fn config_file(self, path: &Path) -> Self {
        self.flags(&["--config", path.to_str().unwrap()])
    }

    /// Runs another binary instead of the one under test, such as an earlier release.
    pub fn program(self, program: &Path) -> Self {
        Self { program: program.into(), ..self }
    }

    /// Runs `redlockd bootstrap` with these flags. Panics if it fails.
    pub async fn bootstrap(&self) {
        let mut bootstrap = command(&self.program);
        bootstrap.arg("bootstrap").args(&self.args).stdin(Stdio::null());

        // Wait on another thread, because this one may run fault gates in front of the nodes.
        let output = tokio::task::spawn_blocking(move || bootstrap.output()).await.unwrap();
        let output = CommandOutput::from(output.unwrap());
        assert_eq!(output.code, 0, "bootstrap failed: {}", output.stderr);
    }

    /// Starts a proxy, and waits until it is ready and every node can vote.
    pub async fn start(&self) -> Proxy {
        let proxy = self.spawn().await;
        proxy.ready().await;
        proxy.wait_for_all_nodes().await;
        proxy
    }

    /// Starts a proxy, and waits only until it listens.
    pub async fn spawn(&self) -> Proxy {
        Proxy::spawn(&self.program, self.args.clone()).await
    }
}
