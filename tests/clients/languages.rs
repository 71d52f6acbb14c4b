//! Builds the command that starts each client's driver programs.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Once;

use tokio::sync::OnceCell;

use super::balancer::BalancerKind;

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

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Returns whether a probe command succeeds, which shows that the toolchain is installed and recent
/// enough. Otherwise prints once that the client is skipped.
fn is_toolchain_available(program: &str, args: &[&str], missing: &str, skip_notice: &Once) -> bool {
    let ran = Command::new(program).args(args).stdin(Stdio::null()).stdout(Stdio::null()).status();
    let found = ran.is_ok_and(|status| status.success());
    if !found {
        // Avoid `eprintln!`, whose output the test harness hides for passing tests.
        skip_notice.call_once(|| {
            drop(writeln!(
                std::io::stderr(),
                "left out: the client for {missing}, which is missing"
            ))
        });
    }
    found
}

pub async fn python(driver: Driver) -> Option<Program> {
    static SKIP_NOTICE: Once = Once::new();
    let python = std::env::var("PYTHON").unwrap_or_else(|_| "python3".to_owned());
    is_toolchain_available(
        &python,
        &["-c", "import sys; sys.exit(sys.version_info < (3, 9))"],
        "Python 3.9",
        &SKIP_NOTICE,
    )
    .then(|| {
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
    static SKIP_NOTICE: Once = Once::new();
    is_toolchain_available(
        "node",
        &["--eval", "process.exit(AbortSignal.any ? 0 : 1)"],
        "Node 20.3",
        &SKIP_NOTICE,
    )
    .then(|| {
        let mut command = Command::new("node");
        command.arg(root().join(match driver {
            Driver::Conformance => "clients/node/conformance.js",
            Driver::Jobs => "clients/node/test/job-driver.js",
        }));
        Program::json(command)
    })
}

pub async fn go(driver: Driver) -> Option<Program> {
    static SKIP_NOTICE: Once = Once::new();
    static BUILT: OnceCell<PathBuf> = OnceCell::const_new();
    if !is_toolchain_available("go", &["version"], "Go", &SKIP_NOTICE) {
        return None;
    }
    let built =
        BUILT.get_or_init(|| async { tokio::task::spawn_blocking(build_go).await.unwrap() }).await;
    let mut command = Command::new(built);
    command.args((driver == Driver::Jobs).then_some("jobs"));
    Some(Program::json(command))
}

fn build_go() -> PathBuf {
    let target = root().join("target/go");
    let program = target.join("conformance");
    let mut go = Command::new("go");
    go.current_dir(root().join("clients/go"))
        .args(["build", "-o"])
        .arg(&program)
        .arg("./cmd/conformance");
    go.env("GOCACHE", target.join("cache"))
        .env("GOMODCACHE", target.join("mod"))
        .env("GOFLAGS", "-modcacherw");
    let status = go.env("GOPROXY", "off").status().unwrap();
    assert!(status.success(), "the Go client does not compile");
    program
}

pub async fn java(driver: Driver) -> Option<Program> {
    static SKIP_NOTICE: Once = Once::new();
    static CLASS_PATH: OnceCell<Option<String>> = OnceCell::const_new();
    let build = || {
        is_toolchain_available("mvn", &["--version"], "Java and Maven", &SKIP_NOTICE)
            .then(build_java)
    };
    let class_path = CLASS_PATH
        .get_or_init(|| async { tokio::task::spawn_blocking(build).await.unwrap() })
        .await
        .as_ref()?;
    let mut command = Command::new("java");
    command.args([
        "-XX:TieredStopAtLevel=1",
        "-XX:+UseSerialGC",
        "-Dorg.slf4j.simpleLogger.defaultLogLevel=error",
        "-cp",
        class_path,
        match driver {
            Driver::Conformance => "redlockd.conformance.Main",
            Driver::Jobs => "redlockd.conformance.Job",
        },
    ]);
    Some(Program::grpc(command))
}

/// Builds the Java program and returns its class path.
fn build_java() -> String {
    let built = Command::new(root().join("clients/java/build-conformance")).output().unwrap();
    assert!(
        built.status.success(),
        "the Java client does not compile: {}",
        String::from_utf8_lossy(&built.stderr)
    );
    String::from_utf8(built.stdout).unwrap().lines().last().unwrap().to_owned()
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
