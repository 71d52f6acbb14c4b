//! Builds the program in the first code block under a heading of a client's README.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{ChildStdout, Command, Stdio};

use redlockd::client::Client;
use tempfile::TempDir;

use crate::languages::{self, Driver::Conformance, root};
use crate::support::*;

/// A program from a README.
pub struct Example {
    command: Command,
    _files: Option<TempDir>,
}

impl Example {
    /// Starts the program, and waits until it prints a line that contains `text`. Keep the returned
    /// output open while the program runs.
    pub async fn run_until(&mut self, proxy: &Proxy, text: &'static str) -> (Process, ChildStdout) {
        self.command.env("REDLOCKD_SERVER", proxy.url()).stdout(Stdio::piped());
        let mut process = Process::spawn(&mut self.command);
        let mut output = process.stdout();

        let reader = tokio::task::spawn_blocking(move || {
            let lines = BufReader::new(&mut output).lines().map(Result::unwrap);
            let is_found = lines.inspect(|line| println!("{line}")).any(|line| line.contains(text));
            assert!(is_found, "the example exited without printing {text:?}");
            output
        });
        let output = tokio::time::timeout(TEST_TIMEOUT, reader).await.expect(text).unwrap();
        (process, output)
    }
}

pub fn snippet(folder: &str, heading: &str) -> String {
    let readme = fs::read_to_string(root().join(folder).join("README.md")).unwrap();
    let (_, section) = readme.split_once(&format!("## {heading}\n")).unwrap();
    let block = section.split("```").nth(1).unwrap();
    block.split_once('\n').unwrap().1.to_owned()
}

pub async fn python(heading: &str) -> Option<Example> {
    let mut command = Command::new(languages::python(Conformance).await?.command.get_program());
    command.env("PYTHONPATH", root().join("clients/python"));
    command.args(["-B", "-c", &snippet("clients/python", heading)]);
    Some(Example { command, _files: None })
}

pub async fn node(heading: &str) -> Option<Example> {
    languages::node(Conformance).await?;
    let folder = tempfile::tempdir().unwrap();
    let modules = folder.path().join("node_modules");
    fs::create_dir(&modules).unwrap();
    std::os::unix::fs::symlink(root().join("clients/node"), modules.join("redlockd")).unwrap();

    let source = folder.path().join("report.mjs");
    fs::write(&source, snippet("clients/node", heading)).unwrap();
    let mut command = Command::new("node");
    command.arg(source);
    Some(Example { command, _files: Some(folder) })
}

pub async fn go(heading: &str) -> Option<Example> {
    languages::go(Conformance).await?;
    let folder = tempfile::tempdir().unwrap();
    let binary = folder.path().join("report");
    fs::write(binary.with_extension("go"), snippet("clients/go", heading)).unwrap();

    let mut build = Command::new("bash");
    build.args(["-c", r#"source ./environment && go build -o "$0" "$0.go""#]).arg(&binary);
    assert!(build.current_dir(root().join("clients/go")).status().unwrap().success());
    Some(Example { command: Command::new(binary), _files: Some(folder) })
}

pub async fn java(heading: &str) -> Option<Example> {
    let driver = languages::java(Conformance).await?.command;
    let arguments = Vec::from_iter(driver.get_args().map(|word| word.to_str().unwrap()));
    let [options @ .., "-cp", class_path, _] = &arguments[..] else { panic!("{arguments:?}") };

    let folder = tempfile::tempdir().unwrap();
    let code = snippet("clients/java", heading);
    let class = code.split_once("public class ").unwrap().1.split(' ').next().unwrap();
    let source = folder.path().join(class).with_extension("java");
    fs::write(&source, &code).unwrap();

    let class_path = format!("{class_path}:{}", folder.path().display());
    let mut build = Command::new("javac");
    assert!(build.args(["-cp", &class_path]).arg(source).status().unwrap().success());

    // The driver's options shorten the class loading, which counts against the first call's timeout.
    let mut command = Command::new("java");
    command.args(options).args(["-cp", &class_path, class]);
    Some(Example { command, _files: Some(folder) })
}

/// Returns a program that runs the ignored test `name` of this binary.
pub fn rust(name: &str) -> Example {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--nocapture", "--ignored", "--exact", name]);
    Example { command, _files: None }
}

/// Connects a Rust example. Returns `None` under a plain `cargo test -- --ignored`.
pub async fn rust_client() -> Option<Client> {
    let server = std::env::var("REDLOCKD_SERVER").ok()?;
    Some(Client::builder([server]).wait_for_proxy(TEST_TIMEOUT).connect().await.unwrap())
}

/// Generates one test per client, which passes the example under `$heading` to `$check`. The Rust
/// example is the function `daily_report` in `example.rs` of the calling `$module`.
macro_rules! test_examples {
    ($module:literal, $heading:literal, $check:ident) => {
        crate::readme::test_examples!($heading, $check; python node go java);

        #[tokio::test]
        async fn rust() {
            assert_eq!(crate::readme::snippet("clients", $heading), include_str!("example.rs"));
            $check(crate::readme::rust(concat!($module, "::program"))).await;
        }

        #[tokio::test]
        #[ignore = "the test of the Rust example starts it"]
        async fn program() {
            if let Some(client) = crate::readme::rust_client().await {
                example::daily_report(client).await.unwrap();
            }
        }
    };
    ($heading:literal, $check:ident; $($client:ident)*) => {
        $(#[tokio::test]
        async fn $client() {
            if let Some(example) = crate::readme::$client($heading).await {
                $check(example).await;
            }
        })*
    };
}
pub(crate) use test_examples;
