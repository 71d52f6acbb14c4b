//! The `redlockd check` command, which runs the preflight checks and prints the report.

use std::process::ExitCode;

use redlockd_cli::output;

use super::{USAGE, check_files, report_config_errors, runtime};
use crate::commands::args::CheckArgs;
use crate::commands::preflight::Report;
use crate::config::ProxyConfig;

/// Validates the configuration, inspects the Redis servers directly and prints the findings.
pub fn run(args: &CheckArgs) -> ExitCode {
    let layers = args.layers();
    let config = match ProxyConfig::resolve(&layers) {
        Ok(config) => config,
        Err(errors) => return report_config_errors(&errors),
    };
    match check_files(&config) {
        Ok(Some(expiry_warning)) => output::note(expiry_warning),
        Ok(None) => {}
        Err(exit_code) => return exit_code,
    }

    let runtime = runtime(1);
    match runtime.block_on(Report::inspect(&config)) {
        Ok(mut report) => {
            runtime.block_on(report.add_working_flags(&config, &layers));
            if let Err(error) = report.print(args.output) {
                output::note(error);
            }
            ExitCode::from(report.exit_code())
        }
        Err(error) => {
            output::note(error);
            ExitCode::from(USAGE)
        }
    }
}
