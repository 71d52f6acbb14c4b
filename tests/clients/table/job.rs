//! Controls the job of one case, in a client's job driver or in `redlockd run`.

use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::json;

use super::case::{Case, Lock, Work};
use crate::driver::ConformanceDriver;
use crate::support::{redlockd, until};

/// How long before the expiry a job receives its loss signal.
pub const NOTICE: Duration = Duration::from_secs(1);

/// The work under `redlockd run`. It exits with the code `$0` when it reads a line.
const SCRIPT: &str = r#"
    trap 'echo "{\"id\": 0, \"is\": \"lost\"}"; exit 9' USR1
    echo '{"id": 0, "is": "started"}'
    read line
    exit $0"#;

pub enum Job<'a> {
    Library { driver: &'a ConformanceDriver, id: u64 },
    Command(ConformanceDriver),
}

impl<'a> Job<'a> {
    /// Creates the job's client, and waits until it is ready.
    pub async fn open(
        driver: &'a ConformanceDriver,
        id: u64,
        case: Case,
        name: &str,
        urls: &[String],
    ) -> Self {
        let mut command = json!({
            "do": "open", "id": id, "name": name, "servers": urls.join(","),
            "ttl": case.ttl().as_millis(), "notice": NOTICE.as_millis(),
            "failed": matches!(case.work, Work::Fails | Work::Interrupted),
            "stops": case.work == Work::Cancelled,
        });

        match case.lock {
            Lock::Leader => command["lead"] = true.into(),
            _ => command["wait"] = json!(case.wait().as_millis()),
        }
        if case.lock == Lock::Reentered {
            command["reentrant"] = true.into();
        }
        if let Some(period) = case.period() {
            command["at_most_every"] = json!(period.as_millis());
        }

        driver.send(&command);
        until("a new client", async || driver.pending_event(id)).await;
        Self::Library { driver, id }
    }

    /// Starts `redlockd run`.
    pub fn spawn(case: Case, name: &str, urls: &[String]) -> Self {
        Self::Command(ConformanceDriver::start(run_command(case, name), urls))
    }

    /// Starts the job of an open client.
    pub fn start(&self) {
        if let Self::Library { driver, id } = self {
            driver.send(&json!({"do": "start", "id": id}));
        }
    }

    /// Lets the work succeed or fail.
    pub fn finish(&self) {
        match self {
            Self::Library { driver, id } => driver.send(&json!({"do": "finish", "id": id})),
            // The command may have been terminated already.
            Self::Command(run) => drop(run.try_send(&json!({}))),
        }
    }

    pub fn cancel(&mut self) {
        match self {
            Self::Library { driver, id } => driver.cancel(*id),
            Self::Command(run) => {
                if run.process.exit_status().is_none() {
                    run.process.signal(Signal::SIGTERM);
                }
            }
        }
    }

    /// Returns the types of the job's events since `ready`.
    pub fn events(&mut self) -> Vec<String> {
        let run = match self {
            Self::Library { driver, id } => return driver.event_types(*id).split_off(1),
            Self::Command(run) => run,
        };

        let result = run.process.exit_status().map(|status| match status.code() {
            Some(0) => "done".to_owned(),
            Some(7) => "failed".to_owned(),
            Some(75) => "not_held".to_owned(),
            Some(143) => "cancelled".to_owned(),
            _ => status.to_string(),
        });

        // A command whose lease has no time left is killed, and cannot report the signal.
        let signal =
            result.as_ref().filter(|result| *result == "not_held").map(|_| "lost".to_owned());
        run.event_types(0).into_iter().chain(signal).chain(result).collect()
    }

    pub fn has_event(&mut self, is: &str) -> bool {
        self.events().iter().any(|event| event == is)
    }

    pub fn has_ended(&mut self) -> bool {
        self.events().iter().any(|event| !["started", "lost"].contains(&event.as_str()))
    }
}

impl Drop for Job<'_> {
    fn drop(&mut self) {
        if let Self::Library { driver, id } = self {
            let _ = driver.try_send(&json!({"do": "close", "id": id}));
        }
    }
}

fn run_command(case: Case, name: &str) -> Command {
    let mut command = redlockd();
    command.args(["run", "--quiet", "--on-lost=USR1", name]);
    let times = [("ttl", case.ttl()), ("wait", case.wait()), ("grace", NOTICE)];
    for (flag, time) in times.into_iter().chain(case.period().map(|time| ("at-most-every", time))) {
        command.arg(format!("--{flag}={}ms", time.as_millis()));
    }

    if case.lock == Lock::Reentered {
        command.arg("--").arg(redlockd().get_program()).args(["run", name]);
    }

    let code = if case.work == Work::Fails { "7" } else { "0" };
    let handler = if case.work == Work::Interrupted { "trap 'exit 0' TERM" } else { "" };
    command.args(["--", "sh", "-c", &format!("{handler}{SCRIPT}"), code]).stderr(Stdio::null());
    command
}
