//! Work that must not be dropped half done. A task for each would see to that, and cost each caller two turns in the runtime's queue.

use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;

/// Does it in the caller's task; if that drops it, the rest in a task of its own. It counts among `tasks` all the time.
pub(in crate::coordinator) async fn to_the_end(tasks: &TaskTracker, work: BoxFuture<'static, ()>) {
    let _counted = tasks.token();
    let mut rest = Rest { tasks, runtime: Handle::current(), work: None };
    rest.work.insert(work).await;
    rest.work = None;
}

struct Rest<'a> {
    tasks: &'a TaskTracker,
    /// It may be dropped outside of any.
    runtime: Handle,
    work: Option<BoxFuture<'static, ()>>,
}

impl Drop for Rest<'_> {
    fn drop(&mut self) {
        if let Some(work) = self.work.take() {
            self.tasks.spawn_on(work, &self.runtime);
        }
    }
}
