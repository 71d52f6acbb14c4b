//! Detects the optional programs of tests. A missing one is a reported skip, and a failure in CI.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Mutex;

/// The interpreter that has the packages of `tests/requirements.txt`.
pub const VENV_PYTHON: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/target/venv/bin/python");

/// Returns `is_found`, and reports a missing toolchain once per process.
///
/// With `REQUIRE_TOOLCHAINS=1`, panics if the toolchain is missing.
#[must_use]
pub fn check(name: &str, is_found: bool) -> bool {
    static REPORTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    if is_found {
        return true;
    }

    let is_required = std::env::var("REQUIRE_TOOLCHAINS").is_ok_and(|value| value == "1");
    assert!(!is_required, "this test needs {name}: install it, or unset REQUIRE_TOOLCHAINS");

    if REPORTED.lock().unwrap().insert(name.to_owned()) {
        // Avoid `eprintln!`, whose output the test harness hides for passing tests.
        drop(writeln!(std::io::stderr(), "skipped: the checks that need {name}"));
    }
    false
}

/// Calls [`check`] for a toolchain that is usable if this command succeeds.
#[must_use]
pub fn probe(name: &str, program: &str, args: &[&str]) -> bool {
    let output = Command::new(program).args(args).stdin(Stdio::null()).output();
    check(name, output.is_ok_and(|output| output.status.success()))
}

/// Calls [`check`] for a program on `PATH`.
#[must_use]
pub fn has_program(program: &str) -> bool {
    check(program, is_on_path(program))
}

/// Calls [`check`] for [`VENV_PYTHON`] and its packages.
#[must_use]
pub fn has_venv() -> bool {
    let ready = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/venv/ready");
    check("target/venv (`make target/venv/ready`)", ready.exists())
}

pub fn is_on_path(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(program).is_file())
}
