//! Records the compiler version in the `COMPILER` environment variable, because instruction counts
//! depend on it.

use std::process::Command;

fn main() {
    let compiler = std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into());
    let version = Command::new(compiler)
        .arg("--version")
        .output()
        .ok()
        .and_then(|ran| String::from_utf8(ran.stdout).ok());
    println!("cargo::rustc-env=COMPILER={}", version.as_deref().map_or("unknown", str::trim));
    println!("cargo::rerun-if-changed=build.rs");
}
