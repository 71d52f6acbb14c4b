//! Builds the C libraries that tests load into a process with `LD_PRELOAD`.

use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;

/// The value of `LD_PRELOAD` for a Redis server. Only the test can then step its clock or slow it.
pub(super) static REDIS_LIBRARIES: LazyLock<String> =
    LazyLock::new(|| ["clock", "slow_node"].map(compile).join(":"));

/// Compiles `NAME.c` from this directory and returns the path of the library. Call this once per
/// name and test process.
pub(super) fn compile(name: &str) -> String {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR"));
    // Servers of another test run may have the library mapped, so replace it by an atomic rename.
    let new = directory.join(format!("{name}-{}.so", std::process::id()));
    let library = directory.join(format!("{name}.so"));
    let source = format!("{}/tests/support/{name}.c", env!("CARGO_MANIFEST_DIR"));
    let status = Command::new("cc")
        .args(["-shared", "-fPIC", "-O2", "-Wall", "-o"])
        .arg(&new)
        .args([&source, "-ldl"])
        .status();
    assert!(status.expect("a C compiler").success(), "{source} does not compile");
    std::fs::rename(new, &library).unwrap();
    library.to_str().unwrap().to_owned()
}
