//! Counts the instructions needed to acquire and release a lock, and compares them with the
//! baseline stored in this package.

mod fixed_random;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use redlockd_micro::baseline::{BaselineComparison, InstructionBaseline, advice};
use redlockd_micro::callgrind;
use redlockd_micro::work::Workload;

/// The version of the compiler that built this binary.
const COMPILER: &str = env!("COMPILER");

/// The exit code for an instruction count that differs from its baseline.
const EXIT_BASELINE_MISMATCH: u8 = 1;
/// The exit code for a missing or failing tool or file (`EX_SOFTWARE` in `sysexits.h`).
const EXIT_FAILED: u8 = 70;

/// Count the CPU instructions that redlockd needs to acquire and release a lock, using in-memory
/// nodes
#[derive(Debug, Parser)]
#[command(name = "redlockd-micro", version, max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Count instructions with valgrind and exit with code 1 if a count differs from the baseline
    /// by more than 5%
    Check {
        /// Read the baseline instruction counts from this file
        #[arg(long, default_value_os_t = stored())]
        figures: PathBuf,
    },
    /// Count instructions with valgrind and store them as the new baseline
    Renew {
        /// Write the baseline instruction counts to this file
        #[arg(long, default_value_os_t = stored())]
        figures: PathBuf,
    },
    /// Run one workload without counting; `check` and `renew` run this command under valgrind
    Run {
        /// Workload to run: pair_alone, pair_in_a_crowd or codec
        work: Workload,
        /// Number of iterations to run
        times: usize,
    },
}

/// Returns the default baseline path. Debug builds have their own file, because they execute more
/// instructions.
fn stored() -> PathBuf {
    let name = if cfg!(debug_assertions) { "instructions-dev.toml" } else { "instructions.toml" };
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}

fn main() -> ExitCode {
    let outcome = match Cli::parse().command {
        Command::Check { figures } => check(&figures),
        Command::Renew { figures } => renew(&figures).map(|()| true),
        Command::Run { work, times } => {
            work.run(times);
            Ok(true)
        }
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(EXIT_BASELINE_MISMATCH),
        Err(error) => {
            eprintln!("redlockd-micro: {error}");
            ExitCode::from(EXIT_FAILED)
        }
    }
}

fn count(work: Workload) -> Result<u64, String> {
    let program = std::env::current_exe()
        .map_err(|error| format!("cannot determine the path of this executable: {error}"))?;
    // Fractions of an instruction are insignificant.
    callgrind::instructions_per_iteration(&program, work).map(|count| count.round() as u64)
}

fn check(path: &Path) -> Result<bool, String> {
    let figures = InstructionBaseline::read(path)?;
    let mut all_good = true;
    for work in Workload::ALL {
        let stored = figures.instructions.get(work.name()).copied();
        let comparison = BaselineComparison { work, counted: count(work)?, stored };
        println!("{comparison}");
        let (changes, is_too_high) = figures.compare_with_releases(work, comparison.counted);
        if !changes.is_empty() {
            println!("         {changes}{}", if is_too_high { ", NOT within 5 %" } else { "" });
        }
        all_good &= comparison.is_within_tolerance() && !is_too_high;
    }
    if !all_good {
        println!("\n{}", advice(&figures, COMPILER));
    }
    Ok(all_good)
}

fn renew(path: &Path) -> Result<(), String> {
    let releases = if path.exists() { InstructionBaseline::read(path)?.releases } else { vec![] };
    let mut figures =
        InstructionBaseline { compiler: COMPILER.to_owned(), releases, ..Default::default() };
    for work in Workload::ALL {
        let counted = count(work)?;
        println!("{counted:>8} instructions {}", work.unit());
        figures.instructions.insert(work.name().to_owned(), counted);
    }
    figures.write(path)
}
