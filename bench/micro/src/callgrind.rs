//! Counts the instructions of a workload by running this program under valgrind's callgrind.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::work::{COUNTED, Workload};

/// The number of iterations per workload. A multiple of every workload's batch size.
const ITERATIONS: u32 = 4_096;

/// glibc settings that disable optional CPU features, so that memory copies execute the same
/// instructions on every machine.
const PORTABLE_GLIBC_TUNABLES: &str =
    "glibc.cpu.hwcaps=-AVX512F,-AVX512VL,-AVX512BW,-AVX2,-AVX,-ERMS,-FSRM,-BMI2,-RTM,-MOVBE";

/// An error message that explains why callgrind produced no instruction count.
pub type CallgrindError = String;

/// Runs `work` under callgrind and returns the mean instruction count per iteration.
pub fn instructions_per_iteration(program: &Path, work: Workload) -> Result<f64, CallgrindError> {
    let folder = tempfile::tempdir().map_err(|error| {
        format!("cannot create a temporary directory for callgrind's output: {error}")
    })?;
    let out = folder.path().join("callgrind.out");
    let mut command = Command::new("valgrind");
    command
        .args(["--tool=callgrind", "--error-exitcode=99"])
        .arg(format!("--callgrind-out-file={}", out.display()));
    command.arg(format!("--toggle-collect={COUNTED}")).arg(program).args([
        "run",
        work.name(),
        &ITERATIONS.to_string(),
    ]);
    // Clear the environment, because its size shifts the stack address and changes the count.
    command
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap_or_default())
        .env("GLIBC_TUNABLES", PORTABLE_GLIBC_TUNABLES);
    let ran = command.output().map_err(|error| {
        format!("cannot start valgrind: {error}; run `make micro` to install it, or install the `valgrind` system package")
    })?;
    if !ran.status.success() {
        return Err(format!(
            "workload {} failed under valgrind: {}: {}",
            work.name(),
            ran.status,
            String::from_utf8_lossy(&ran.stderr)
        ));
    }
    let text = fs::read_to_string(&out).map_err(|error| format!("{}: {error}", out.display()))?;
    match parse_total(&text) {
        Some(count) if count > u64::from(ITERATIONS) => Ok(count as f64 / f64::from(ITERATIONS)),
        Some(count) => Err(format!(
            "workload {}: callgrind counted only {count} instructions; check that {COUNTED} still matches a \
                 function name",
            work.name()
        )),
        None => {
            Err(format!("callgrind output file {} has no `totals: NUMBER` line", out.display()))
        }
    }
}

/// Parses the total instruction count from a callgrind output file.
fn parse_total(text: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix("totals:"))?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_instruction_total() {
        assert_eq!(
            parse_total("version: 1\nevents: Ir\nfn=(1) main\n4 5\n\ntotals: 123456\n"),
            Some(123_456)
        );
        assert_eq!(parse_total("events: Ir\n"), None);
    }
}
