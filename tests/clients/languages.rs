//! Builds the command that starts each client's driver programs.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use tokio::sync::OnceCell;

use super::balancer::BalancerKind;
use crate::support::{Deployment, toolchains};

/// One of the two programs of a client that `README.md` describes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Driver {
    Conformance,
    Jobs,
}

/// A client's driver program, and how it reaches the proxies.
pub struct Program {
    pub command: Command,
    pub uses_grpc: bool,
    pub balancer: Option<BalancerKind>,
}

impl Program {
    fn json(command: Command) -> Self {
        Self { command, uses_grpc: false, balancer: BalancerKind::from_env() }
    }

    fn grpc(command: Command) -> Self {
        Self { uses_grpc: true, ..Self::json(command) }
    }
}

pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Runs a client's `build-conformance` script, and returns the last line of its output.
pub async fn build(client: &str) -> String {
    let script = root().join("clients").join(client).join("build-conformance");
    let built = tokio::process::Command::new(script).output().await.unwrap();
    let errors = String::from_utf8_lossy(&built.stderr);
    assert!(built.status.success(), "clients/{client} does not compile: {errors}");
    String::from_utf8(built.stdout).unwrap().lines().last().unwrap().to_owned()
}

pub async fn python(driver: Driver) -> Option<Program> {
    static IS_AVAILABLE: OnceLock<bool> = OnceLock::new();
    let python = std::env::var("PYTHON").unwrap_or_else(|_| "python3".to_owned());
    let probe = ["-c", "import sys; sys.exit(sys.version_info < (3, 15))"];

    IS_AVAILABLE.get_or_init(|| toolchains::probe("Python 3.15", &python, &probe)).then(|| {
        let mut command = Command::new(python);
        match driver {
            Driver::Conformance => command.args(["-m", "redlockd.conformance"]),
            Driver::Jobs => command.arg(root().join("clients/python/tests/job_driver.py")),
        };
        command.env("PYTHONPATH", root().join("clients/python"));
        command.env("PYTHONPYCACHEPREFIX", root().join("target/pycache"));
        // The prefix hides the installed bytecode, so each process would compile all its imports.
        command.env_remove("PYTHONDONTWRITEBYTECODE");
        Program::json(command)
    })
}

pub async fn node(driver: Driver) -> Option<Program> {
    static IS_AVAILABLE: OnceLock<bool> = OnceLock::new();
    let probe = ["--eval", "process.exit(parseInt(process.versions.node) >= 26 ? 0 : 1)"];

    IS_AVAILABLE.get_or_init(|| toolchains::probe("Node 26", "node", &probe)).then(|| {
        let mut command = Command::new("node");
        command.arg(root().join(match driver {
            Driver::Conformance => "clients/node/conformance.js",
            Driver::Jobs => "clients/node/test/job-driver.js",
        }));
        // Parsing these certificates takes most of Node's startup time.
        command.env_remove("NODE_EXTRA_CA_CERTS");
        Program::json(command)
    })
}

pub async fn go(driver: Driver) -> Option<Program> {
    static IS_AVAILABLE: OnceLock<bool> = OnceLock::new();
    static BINARY: OnceCell<String> = OnceCell::const_new();
    if !IS_AVAILABLE.get_or_init(|| toolchains::probe("Go", "go", &["version"])) {
        return None;
    }

    let mut command = Command::new(BINARY.get_or_init(|| build("go")).await);
    command.args((driver == Driver::Jobs).then_some("jobs"));
    Some(Program::json(command))
}

pub async fn java(driver: Driver) -> Option<Program> {
    static IS_AVAILABLE: OnceLock<bool> = OnceLock::new();
    static BUILD: OnceCell<JavaBuild> = OnceCell::const_new();
    let probe = || toolchains::probe("Java and Maven", "mvn", &["--version"]);
    if !IS_AVAILABLE.get_or_init(probe) {
        return None;
    }

    let build = BUILD.get_or_init(JavaBuild::new).await;
    Some(Program::grpc(build.command("SharedArchiveFile", driver)))
}

/// The Java drivers, and a class data archive that shortens each of their starts by a third.
struct JavaBuild {
    class_path: String,
    archive: PathBuf,
}

impl JavaBuild {
    /// Builds the drivers, and archives the classes that a call to a real proxy loads.
    async fn new() -> Self {
        let class_path = build("java").await;
        let driver_jar = Path::new(class_path.split(':').next().unwrap());
        let built = Self { archive: driver_jar.with_extension("jsa"), class_path };

        let deployment = Deployment::nodes(1).patient().start().await;
        let mut first_run = built.command("ArchiveClassesAtExit", Driver::Conformance);
        first_run.env("REDLOCKD_SERVER", deployment.proxy.url()).stdin(Stdio::null());
        // If this fails, the drivers ignore the missing archive.
        tokio::process::Command::from(first_run).output().await.unwrap();
        built
    }

    fn command(&self, archive_option: &str, driver: Driver) -> Command {
        let mut command = Command::new("java");
        command.arg(format!("-XX:{archive_option}={}", self.archive.display())).args([
            "-XX:TieredStopAtLevel=1",
            "-XX:+UseSerialGC",
            "-Dorg.slf4j.simpleLogger.defaultLogLevel=error",
            "-cp",
            &self.class_path,
            match driver {
                Driver::Conformance => "redlockd.conformance.Main",
                Driver::Jobs => "redlockd.conformance.Job",
            },
        ]);
        command
    }
}

/// Returns a command that reruns this test binary as a driver of the Rust client.
pub async fn rust(driver: Driver) -> Option<Program> {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--quiet", "--nocapture", "--ignored", "--exact"]).arg(match driver {
        Driver::Conformance => "conformance::program",
        Driver::Jobs => "table::rust_driver::program",
    });
    Some(Program::grpc(command))
}
