//! Stores baseline instruction counts and compares new counts with them.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::path::Path;

use serde_derive::{Deserialize, Serialize};

use crate::work::Workload;

/// The maximum difference between a count and its baseline, as a percentage of the baseline.
pub const TOLERANCE_PERCENT: u64 = 5;

const FILE_HEADER: &str = "# Baseline instruction counts from callgrind. `make micro` checks them and `make micro-renew`\n# updates them.\n";

/// The baseline instruction counts, as stored in `instructions.toml`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct InstructionBaseline {
    /// The `rustc --version` output of the compiler that built the measured binary.
    pub compiler: String,
    /// The instruction count per iteration, keyed by workload name.
    pub instructions: BTreeMap<String, u64>,
    /// The counts of each release, oldest first. Renewing the baseline keeps them.
    #[serde(default)]
    pub releases: Vec<ReleaseCounts>,
}

/// The instruction counts that one release stored.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
pub struct ReleaseCounts {
    /// The version of the release.
    pub version: String,
    /// The instruction count per iteration, keyed by workload name.
    #[serde(flatten)]
    pub instructions: BTreeMap<String, u64>,
}

impl InstructionBaseline {
    /// Returns the change of `counted` since each release, and whether it exceeds the count of the
    /// last release by more than the tolerance.
    pub fn compare_with_releases(&self, work: Workload, counted: u64) -> (String, bool) {
        let (mut changes, mut is_too_high) = (Vec::new(), false);
        for ReleaseCounts { version, instructions } in &self.releases {
            let stored = instructions.get(work.name()).copied();
            let comparison = BaselineComparison { work, counted, stored };
            let Some(change) = comparison.change() else { continue };
            changes.push(format!("{:+.1} % since {version}", change * 100.0));
            is_too_high = change > 0.0 && !comparison.is_within_tolerance();
        }
        (changes.join(", "), is_too_high)
    }

    /// Reads the baseline from a TOML file.
    pub fn read(path: &Path) -> Result<Self, String> {
        let text = fs::read_to_string(path).map_err(|error| {
            format!(
                "cannot read baseline file {}: {error}; run `make micro-renew` to create it",
                path.display()
            )
        })?;
        toml::from_str(&text).map_err(|error| {
            format!("invalid baseline file {}: {error}; restore it from Git", path.display())
        })
    }

    /// Writes the baseline to a TOML file.
    pub fn write(&self, path: &Path) -> Result<(), String> {
        let text = toml::to_string(self).map_err(|error| error.to_string())?;
        fs::write(path, format!("{FILE_HEADER}{text}"))
            .map_err(|error| format!("cannot write baseline file {}: {error}", path.display()))
    }
}

/// A measured instruction count and the baseline to compare it with.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct BaselineComparison {
    /// The workload that was measured.
    pub work: Workload,
    /// The instruction count of the current build.
    pub counted: u64,
    /// The baseline count, or `None` if the workload has no baseline.
    pub stored: Option<u64>,
}

impl BaselineComparison {
    /// Returns the relative change from the baseline. Positive values mean more instructions.
    fn change(&self) -> Option<f64> {
        let stored = self.stored.filter(|stored| *stored > 0)?;
        Some(self.counted as f64 / stored as f64 - 1.0)
    }

    /// Returns whether a baseline exists and the count is within the tolerance of it.
    pub fn is_within_tolerance(&self) -> bool {
        // Integer arithmetic keeps the boundary exact: 950 is within 5% of 1,000.
        let is_close =
            |stored: u64| self.counted.abs_diff(stored) * 100 <= stored * TOLERANCE_PERCENT;
        self.stored.is_some_and(|stored| stored > 0 && is_close(stored))
    }
}

impl fmt::Display for BaselineComparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { work, counted, .. } = self;
        write!(f, "{:>8} instructions {}, ", counted, work.unit())?;
        match (self.stored, self.change()) {
            (Some(stored), Some(change)) => {
                let word = if self.is_within_tolerance() {
                    "ok"
                } else {
                    "NOT within 5 % of the baseline"
                };
                write!(f, "baseline {stored}: {:+.2} %, {word}", change * 100.0)
            }
            _ => write!(f, "baseline NOT FOUND; run `make micro-renew` to store one"),
        }
    }
}

/// Returns troubleshooting advice for counts that differ from the baseline. `compiler` is the
/// version of the current compiler.
pub fn advice(stored: &InstructionBaseline, compiler: &str) -> String {
    let mut text = "Additional instructions slow down every lock. To find them, run `valgrind --tool=callgrind \
         target/release/redlockd-micro run pair_in_a_crowd 4096` and `callgrind_annotate` before and after your \
         change. If the increase is justified, or the count decreased, run `make micro-renew` to update the \
         baseline. Commit it with your change and explain why. "
        .to_owned();
    text += &if stored.compiler == compiler {
        format!(
            "The baseline was built with the same compiler ({compiler}), so the cause is in the code or in Cargo.lock."
        )
    } else {
        format!(
            "A different compiler can change the counts: the baseline was built with {}, and this build with \
             {compiler}. First measure the code without your change using this compiler.",
            stored.compiler
        )
    };
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn comparison(counted: u64, stored: Option<u64>) -> BaselineComparison {
        BaselineComparison { work: Workload::Sequential, counted, stored }
    }

    #[test]
    fn count_passes_within_five_percent_of_baseline() {
        for good in [950, 1_000, 1_050] {
            assert!(comparison(good, Some(1_000)).is_within_tolerance(), "{good}");
        }
        for bad in [
            comparison(949, Some(1_000)),
            comparison(1_051, Some(1_000)),
            comparison(1_000, None),
            comparison(1_000, Some(0)),
        ] {
            assert!(!bad.is_within_tolerance(), "{bad}");
            assert!(bad.to_string().contains("NOT"), "{bad}");
        }
        assert!(comparison(1_020, Some(1_000)).to_string().contains("+2.00 %"));
    }

    fn release(version: &str, count: u64) -> ReleaseCounts {
        let instructions = [(Workload::Sequential.name().to_owned(), count)].into();
        ReleaseCounts { version: version.to_owned(), instructions }
    }

    #[test]
    fn only_a_loss_since_the_last_release_fails() {
        let releases = vec![release("0.1.9", 500), release("0.2.0", 1_000)];
        let baseline = InstructionBaseline { releases, ..InstructionBaseline::default() };
        let compare = |counted| baseline.compare_with_releases(Workload::Sequential, counted);
        assert_eq!(compare(1_050).0, "+110.0 % since 0.1.9, +5.0 % since 0.2.0");
        assert_eq!([800, 1_050, 1_051].map(|counted| compare(counted).1), [false, false, true]);
    }

    #[test]
    fn baseline_round_trips_through_a_file() {
        let folder = tempfile::tempdir().expect("failed to create a temporary directory");
        let path = folder.path().join("figures.toml");
        let missing = InstructionBaseline::read(&path)
            .expect_err("reading a missing baseline file should fail");
        assert!(
            missing.contains("figures.toml") && missing.contains("make micro-renew"),
            "{missing}"
        );
        let figures = InstructionBaseline {
            compiler: "rustc 1".to_owned(),
            instructions: [("codec".to_owned(), 17)].into(),
            releases: vec![release("0.1.9", 16)],
        };
        figures.write(&path).expect("failed to write the baseline file");
        assert_eq!(InstructionBaseline::read(&path), Ok(figures.clone()));
        assert!(advice(&figures, "rustc 1").contains("the same"));
        assert!(advice(&figures, "rustc 2").contains("A different compiler"));
    }
}
