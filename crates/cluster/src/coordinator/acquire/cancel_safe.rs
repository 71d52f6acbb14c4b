//! Runs futures that must complete even if their caller is cancelled.
//!
//! Spawning a task for each would also work, but would cost every request two extra passes through
//! the scheduler's queue.

use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;

/// Runs `work` to completion, even if the calling future is dropped.
///
/// The work starts in the caller's task and moves to a new task on drop. `tasks` tracks the work
/// throughout.
pub(in crate::coordinator) async fn run_to_completion(
    tasks: &TaskTracker,
    work: BoxFuture<'static, ()>,
) {
    let _counted = tasks.token();
    let mut guard = SpawnOnDrop { tasks, runtime: Handle::current(), work: None };
    guard.work.insert(work).await;
    guard.work = None;
}

/// A guard that spawns its unfinished future when dropped.
struct SpawnOnDrop<'a> {
    tasks: &'a TaskTracker,
    /// The runtime to spawn on, stored because the guard may be dropped outside of a runtime.
    runtime: Handle,
    work: Option<BoxFuture<'static, ()>>,
}

impl Drop for SpawnOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(work) = self.work.take() {
            self.tasks.spawn_on(work, &self.runtime);
        }
    }
}
