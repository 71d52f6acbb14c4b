//! Reads password files off the serving threads. All connections share the pending read of a file,
//! so a stalled file occupies one thread.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::file_access::off_thread;
use crate::node::address::Password;
use crate::node::time_and_random::{Env as _, SystemEnv};

/// The age at which a login gives up on a read. It leaves most of the shortest connect timeout.
const READ_TIMEOUT: Duration = Duration::from_millis(300);

/// A password, or the reason why its file cannot be read.
type Content = Result<Arc<str>, String>;

/// The result of a read, and its start.
type PendingRead = (Shared<BoxFuture<'static, Content>>, Instant);

#[derive(Default)]
struct PasswordFile {
    pending: Option<PendingRead>,
    is_pipe: bool,
}

static FILES: Mutex<BTreeMap<Arc<Path>, PasswordFile>> = Mutex::new(BTreeMap::new());

/// Returns the content of the file at `path`, however long that takes.
pub(super) async fn read(path: &Arc<Path>) -> Content {
    pending_read(path).0.await
}

/// Returns the content of the file at `path`, or an error if the file has stalled.
pub(super) async fn read_promptly(path: &Arc<Path>) -> Content {
    let (content, started) = pending_read(path);
    let time_left = READ_TIMEOUT.saturating_sub(SystemEnv.now() - started);
    let stalled = |_| Err(format!("{}: reading the file has stalled", path.display()));
    timeout(time_left, content).await.unwrap_or_else(stalled)
}

/// Returns whether the last read found something other than a regular file at `path`.
pub(super) fn is_pipe(path: &Path) -> bool {
    FILES.lock().get(path).is_some_and(|file| file.is_pipe)
}

fn pending_read(path: &Arc<Path>) -> PendingRead {
    let mut files = FILES.lock();
    let file = files.entry(path.clone()).or_default();

    let path = path.clone();
    let read = move || {
        let is_pipe = path.metadata().is_ok_and(|file| !file.is_file());
        let content = Password::File(path.clone()).read();
        FILES.lock().insert(path, PasswordFile { pending: None, is_pipe });
        content
    };
    let start = || (off_thread("a password file", read).boxed().shared(), SystemEnv.now());
    file.pending.get_or_insert_with(start).clone()
}
