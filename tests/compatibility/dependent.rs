//! Builds an external program against `redlock-client`, from a git URL and from packaged crates.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use crate::support::*;

const VERSION: &str = env!("CARGO_PKG_VERSION");

const MAIN_SOURCE: &str = r#"
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let proxy = std::env::args().nth(1).ok_or("which proxy?")?;
    let client = redlock_client::Client::connect([proxy]).await?;
    let lease = client.lock("elsewhere").acquire().await?;
    println!("token {}", lease.token().ok_or("no token")?);
    lease.release().await?;
    client.shutdown().await;
    Ok(())
}
"#;

fn run_checked(command: &mut Command) -> Output {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    output
}

/// Returns a manifest line that depends on the last commit.
fn by_git() -> String {
    format!("redlock-client = {{ git = \"file://{}\" }}", env!("CARGO_MANIFEST_DIR"))
}

/// Packages the client and its dependencies into `folder`, and returns manifest lines that use
/// them.
fn by_package(folder: &Path) -> String {
    let target = folder.join("packed");
    let mut package = Command::new(env!("CARGO"));
    package.current_dir(env!("CARGO_MANIFEST_DIR")).args([
        "package",
        "--no-verify",
        "--allow-dirty",
        "--target-dir",
    ]);
    run_checked(package.arg(&target).args([
        "-p",
        "redlock-types",
        "-p",
        "redlock-proto",
        "-p",
        "redlock-client",
    ]));

    let unpacked = |name: &str| -> PathBuf {
        let archive = target.join(format!("package/{name}-{VERSION}.crate"));
        run_checked(Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(folder));
        folder.join(format!("{name}-{VERSION}"))
    };
    let client = unpacked("redlock-client");
    let proto = unpacked("redlock-proto");

    format!(
        "redlock-client = {{ path = {client:?} }}\n[patch.crates-io]\nredlock-proto = {{ path = {proto:?} }}\n\
         redlock-types = {{ path = {types:?} }}",
        types = unpacked("redlock-types").display().to_string(),
        client = client.display().to_string(),
        proto = proto.display().to_string()
    )
}

#[tokio::test]
#[ignore = "make prove-client runs it: it compiles the client and all its dependencies"]
async fn an_external_program_takes_a_lock() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let folder = tempfile::tempdir().unwrap();

    for (way, dependency) in
        [("a git URL", by_git()), ("an unpacked package", by_package(folder.path()))]
    {
        let program = tempfile::tempdir().unwrap();
        fs::create_dir(program.path().join("src")).unwrap();
        fs::write(program.path().join("src/main.rs"), MAIN_SOURCE).unwrap();

        let head = "[package]\nname = \"elsewhere\"\nversion = \"0.1.0\"\nedition = \"2024\"\n[workspace]\n[dependencies]";
        let tokio = "tokio = { version = \"1\", features = [\"rt\", \"macros\"] }";
        fs::write(program.path().join("Cargo.toml"), format!("{head}\n{tokio}\n{dependency}\n"))
            .unwrap();

        // Use the dependency versions of the other tests.
        fs::copy(
            Path::new(env!("CARGO_MANIFEST_DIR")).join("Cargo.lock"),
            program.path().join("Cargo.lock"),
        )
        .unwrap();

        let cargo = |command: &str| {
            let mut cargo = Command::new(env!("CARGO"));
            cargo.current_dir(program.path()).arg(command).env_remove("CARGO_TARGET_DIR");
            cargo
        };
        let built = String::from_utf8(run_checked(&mut cargo("build")).stderr).unwrap();
        println!("by {way}: {} crates compiled", built.matches(" Compiling ").count());

        let output = run_checked(cargo("run").args(["--quiet", "--", &proxy.url()]));
        assert_contains(&String::from_utf8(output.stdout).unwrap(), &["token "]);
    }

    cluster.wait_for_no_keys().await;
}
