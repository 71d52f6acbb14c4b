//! Sets `BUILD_OPT_LEVEL` to the optimization level of this crate.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let level = std::env::var("OPT_LEVEL").expect("Cargo sets OPT_LEVEL for build scripts");
    println!("cargo::rustc-env=BUILD_OPT_LEVEL={level}");
}
