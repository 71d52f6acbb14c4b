//! What runs beside or in front of the nodes: `serve`, `dev`, `check`, `bootstrap`. The commands that ask a proxy are in `cli`.

use std::process::ExitCode;

use tokio::runtime::{Builder, Runtime};

use crate::access::file::look_at;
use crate::config::{Config, ConfigError};
use crate::files::{ends_soon, may_take_tokens};
use crate::out::{self, Told};
use crate::tls::server::{ServerTls, Speaks};

pub mod access;
pub mod bootstrap;
pub mod check;
pub mod dev;
pub mod manual;
mod process;
pub mod serve;

/// Usage and configuration errors, as in sysexits.h.
pub const USAGE: u8 = 64;
/// Something that is needed can not be reached or opened.
const UNAVAILABLE: u8 = 69;
/// A failure of this program, or of what it writes to.
const SOFTWARE: u8 = 70;

/// A runtime with so many threads. A proxy needs one, and starts those of its other shards by itself.
pub fn runtime(threads: usize) -> Runtime {
    let mut builder = if threads == 1 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    // Fails only where a process can not have another file descriptor.
    builder.worker_threads(threads.max(1)).enable_all().build().expect("a tokio runtime")
}

/// Where the answer is all that there is to it.
fn told(outcome: Result<Told, String>) -> ExitCode {
    match outcome {
        Ok(_) => ExitCode::SUCCESS,
        Err(error) => {
            out::note(error);
            ExitCode::from(SOFTWARE)
        }
    }
}

/// Whether the files for callers can be used: what is wrong with them is told before anything begins. `Ok`: what else there is to say.
fn files(config: &Config) -> Result<Option<String>, ExitCode> {
    let certificates = config.faces.tls.clone().map(|files| ServerTls::open(files, Speaks::Both)).transpose();
    let access = config.access.file.as_deref();
    let wrong = [
        certificates.as_ref().err().map(ToString::to_string),
        access.and_then(|file| look_at(file).and_then(|access| may_take_tokens(config, &access)).err()),
    ];
    if wrong.iter().all(Option::is_none) {
        return Ok(certificates.ok().flatten().and_then(|tls| ends_soon(&tls)));
    }
    wrong.iter().flatten().for_each(out::note);
    Err(ExitCode::from(USAGE))
}

fn report(errors: &[ConfigError]) -> ExitCode {
    errors.iter().for_each(out::note);
    let count = if errors.len() == 1 { "1 error".to_owned() } else { format!("{} errors", errors.len()) };
    out::note(format_args!("{count} in the configuration"));
    ExitCode::from(USAGE)
}
