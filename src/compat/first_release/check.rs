//! Keeps the first release's `check` module, now called `preflight`, available for backward
//! compatibility.

use parking_lot::{Mutex, MutexGuard};
use redlockd_cluster::tls::TlsError;
use redlockd_engine::membership::preflight::PreflightFinding;

use crate::commands::preflight;
pub use crate::commands::preflight::Format;
use crate::config::Config;

/// The result of checking the configured Redis servers, with the method signatures of the first
/// release.
///
/// Unlike in `preflight::Report`, `print` returns `()`.
#[derive(Debug)]
#[deprecated = "use `preflight::Report`"]
pub struct Report {
    /// The problems that were found. `exit_code` and `print` reflect changes to this list.
    pub findings: Vec<PreflightFinding>,
    /// The `preflight::Report` that this deprecated type delegates to.
    ///
    /// The mutex lets `&self` methods copy `findings` into it.
    inner: Mutex<preflight::Report>,
}

impl Report {
    /// Checks all configured servers. Fails if the TLS files cannot be loaded.
    pub async fn of(config: &Config) -> Result<Self, TlsError> {
        let inner = preflight::Report::of(config).await?;
        Ok(Self { findings: inner.findings.clone(), inner: Mutex::new(inner) })
    }

    /// Returns the process exit code: 0 if no problems were found, 69 if a Redis server is
    /// unreachable, and 1 otherwise.
    pub fn exit_code(&self) -> u8 {
        self.with_current_findings().exit_code()
    }

    /// Prints the report to standard output.
    ///
    /// # Panics
    ///
    /// Panics if the write fails for a reason other than a closed pipe.
    pub fn print(&self, format: Format) {
        self.with_current_findings().print(format).expect("cannot print the report");
    }

    fn with_current_findings(&self) -> MutexGuard<'_, preflight::Report> {
        let mut inner = self.inner.lock();
        inner.findings.clone_from(&self.findings);
        inner
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Layers, Origin};

    #[tokio::test]
    async fn the_exit_code_reflects_edited_findings() {
        let directory = tempfile::tempdir().unwrap();
        let url = |name: &str| format!("redis+unix://{}", directory.path().join(name).display());
        let mut layers = Layers::default();
        layers.set("nodes.urls", ["a", "b", "c"].map(url).join(","), Origin::Default);
        layers.set("fencing.url", url("counter"), Origin::Default);

        let mut report = Report::of(&layers.resolve().unwrap()).await.unwrap();
        assert_eq!(report.exit_code(), 69, "no server listens on these sockets");
        report.findings.clear();
        assert_eq!(report.exit_code(), 0);
    }
}
