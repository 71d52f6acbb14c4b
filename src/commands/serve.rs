//! The `redlockd serve` command, which runs the proxy.

use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use redlockd_cli::output;

use super::config_reload::ConfigSource;
use super::platform::disable_huge_pages;
use super::proxy_process::ProxyProcess;
use super::{check_files, output_exit_code, report_config_errors};
use crate::commands::args::ServeArgs;
use crate::config::ProxyConfig;

/// Runs the proxy. With `--print-config` or `--check-config`, only prints or validates the
/// configuration.
pub fn run(args: ServeArgs) -> ExitCode {
    disable_huge_pages();

    let layers = args.layers();
    let print_status = if args.print_config {
        output_exit_code(output::lines(&layers.print()))
    } else {
        ExitCode::SUCCESS
    };
    let config = match ProxyConfig::resolve(&layers) {
        Err(errors) => return report_config_errors(&errors),
        Ok(_) if args.print_config => return print_status,
        Ok(config) => config,
    };

    match check_files(&config) {
        Err(exit_code) => exit_code,
        Ok(warnings) if args.check_config => {
            for warning in warnings.into_iter().chain(layers.max_hold_warning()) {
                output::note(warning);
            }
            output_exit_code(output::lines("the configuration is valid"))
        }
        // The running proxy logs those warnings itself.
        Ok(_) => {
            let has_file = args.config_file().is_some_and(Path::is_file);
            let source = ConfigSource { read: Arc::new(move || args.layers()), has_file };
            ProxyProcess::new(config, layers, Some(source)).serve(None)
        }
    }
}
