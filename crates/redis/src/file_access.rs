//! Keeps file operations off the serving threads, because a stalled volume blocks them for good.
//!
//! Tokio's blocking pool would panic at a process limit, and its shutdown would wait for the file.

use std::sync::mpsc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tracing::warn;

/// The time after which an unfinished file operation is logged.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The pause before another attempt to start a thread.
const SPAWN_RETRY_INTERVAL: Duration = Duration::from_millis(500);

type Job = Box<dyn FnOnce() + Send>;

/// Runs `work` on a new thread, and returns its result. `subject` names its files in the log.
///
/// Dropping the future does not stop the thread. A caller must therefore await the result before it
/// repeats the work, or threads would pile up.
pub async fn off_thread<T: Send + 'static>(
    subject: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    let (sender, receiver) = oneshot::channel();
    let mut finished = std::pin::pin!(async {
        start(Box::new(move || drop(sender.send(work())))).await;
        receiver.await.expect("a file operation does not panic")
    });

    if let Ok(result) = timeout(STALL_TIMEOUT, &mut finished).await {
        return result;
    }
    warn!("access to {subject} has stalled; check the volume, and the limit on processes");
    finished.await
}

/// Starts `job` on a new thread, as soon as the process limit allows one.
async fn start(job: Job) {
    loop {
        // A failed spawn drops its closure, so the job is sent afterwards.
        let (sender, jobs) = mpsc::channel::<Job>();
        let run = move || jobs.into_iter().for_each(|job| job());
        if std::thread::Builder::new().name("files".to_owned()).spawn(run).is_ok() {
            return drop(sender.send(job));
        }
        sleep(SPAWN_RETRY_INTERVAL).await;
    }
}
