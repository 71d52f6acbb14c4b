//! Handles the signals of a proxy on their own thread, so that no stalled file can delay an exit.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use nix::libc::SIGXFSZ;
use redlockd_cli::{output, stderr_queue};
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// The time that a shutdown may take after draining, for the last audit entry and trace export.
const FINAL_STEPS_TIMEOUT: Duration = Duration::from_secs(8);

/// Starts the thread that cancels `shutdown` on SIGTERM or SIGINT. SIGHUP does that too, unless it
/// has tasks to notify in `on_hangup`.
///
/// The thread ends the process on a second signal, or if the shutdown takes much longer than
/// `drain_time`.
pub(super) fn handle(
    shutdown: CancellationToken,
    on_hangup: Option<[Arc<Notify>; 2]>,
    drain_time: Duration,
) -> io::Result<()> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let entered = runtime.enter();
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hangup = signal(SignalKind::hangup())?;
    // The handler stays installed, so a write beyond `ulimit -f` fails like one to a full disk.
    drop(signal(SignalKind::from_raw(SIGXFSZ))?);
    drop(entered);

    let mut stop_requested = async move || {
        loop {
            tokio::select! {
                _ = terminate.recv() => return,
                _ = interrupt.recv() => return,
                _ = hangup.recv() => match &on_hangup {
                    Some(reloads) => reloads.iter().for_each(|reload| reload.notify_one()),
                    None => return,
                },
            }
        }
    };

    let run = move || {
        runtime.block_on(async {
            stop_requested().await;
            if shutdown.is_cancelled() {
                return;
            }
            shutdown.cancel();
            if timeout(drain_time + FINAL_STEPS_TIMEOUT, stop_requested()).await.is_err() {
                output::note("the shutdown has stalled; check the volumes of the proxy's files");
                stderr_queue::flush();
            }
        });
        std::process::exit(1);
    };
    std::thread::Builder::new().name("signals".to_owned()).spawn(run).map(drop)
}
