//! The `redlockd-bench report` command, which converts a JSON results file to an HTML report.

use std::fs;
use std::path::PathBuf;

use clap::Args;
use serde_derive::Deserialize;

use crate::Error;
use crate::report::html;
use crate::results::{BenchResults, VERSION};

/// Convert benchmark results to a self-contained HTML report with plots, which needs no network
/// access or JavaScript
#[derive(Args, Debug)]
pub struct ReportArgs {
    /// Read the JSON benchmark results from this file
    #[arg(long = "in", value_name = "FILE", default_value = "target/bench/results.json")]
    input: PathBuf,
    /// Write the HTML report to this file
    #[arg(long, value_name = "FILE", default_value = "target/bench/report.html")]
    out: PathBuf,
}

/// The version field of a results file, which is present in every format version.
#[derive(Deserialize)]
struct VersionHeader {
    version: u32,
}

impl ReportArgs {
    /// Reads the results, writes the HTML report and prints its path.
    pub fn run(&self) -> Result<(), Error> {
        let input = self.input.display();
        let text = fs::read_to_string(&self.input).map_err(|error| {
            format!(
                "cannot read {input}: {error}; run a benchmark to create the results file, or \
                 select another file with --in"
            )
        })?;
        let page = html::page(&parse(&text).map_err(|error| format!("{input}: {error}"))?)?;

        let out = self.out.display();
        if let Some(folder) = self.out.parent() {
            fs::create_dir_all(folder).map_err(|error| {
                format!("cannot create directory {}: {error}", folder.display())
            })?;
        }
        fs::write(&self.out, page).map_err(|error| {
            format!("cannot write {out}: {error}; select another file with --out")
        })?;

        println!("{out}");
        Ok(())
    }
}

fn parse(text: &str) -> Result<BenchResults, String> {
    let head: VersionHeader = serde_json::from_str(text)
        .map_err(|error| format!("not a redlockd-bench results file: {error}"))?;
    if head.version != VERSION {
        return Err(format!(
            "the results file has format version {}, but this redlockd-bench supports version \
             {VERSION}. Create the report with the build that produced the results, or rerun the \
             benchmark",
            head.version
        ));
    }

    serde_json::from_str(text)
        .map_err(|error| format!("the results file is incomplete or invalid: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(input: PathBuf, out: PathBuf) -> ReportArgs {
        ReportArgs { input, out }
    }

    #[test]
    fn writes_the_report_to_the_output_path() {
        let folder = tempfile::tempdir().expect("failed to create a temporary directory");
        let (input, out) =
            (folder.path().join("results.json"), folder.path().join("new/report.html"));
        fs::write(&input, include_str!("../../tests/sample-results.json"))
            .expect("failed to write the sample results");
        args(input, out.clone()).run().expect("the sample results should produce a report");
        assert!(
            fs::read_to_string(out)
                .expect("failed to read the generated report")
                .starts_with("<!DOCTYPE html>")
        );
    }

    #[test]
    fn input_errors_name_the_file() {
        let folder = tempfile::tempdir().expect("failed to create a temporary directory");
        let error_for = |text: Option<&str>| {
            let input = folder.path().join("r.json");
            let _ = fs::remove_file(&input);
            text.into_iter()
                .for_each(|text| fs::write(&input, text).expect("failed to write the test input"));
            args(input, folder.path().join("report.html"))
                .run()
                .expect_err("invalid input should be rejected")
                .to_string()
        };
        let cases = [
            (None, "--in"),
            (Some("not json"), "not a redlockd-bench results file"),
            (Some("{}"), "version"),
            (Some(r#"{"version": 999}"#), "999"),
            (Some(r#"{"version": 1}"#), "incomplete or invalid"),
        ];
        for (text, word) in cases {
            let error = error_for(text);
            assert!(error.contains("r.json") && error.contains(word), "{text:?}: {error}");
        }
        assert!(!folder.path().join("report.html").exists());
    }
}
