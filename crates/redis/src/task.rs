//! Spawns background tasks without compiling a copy of tokio's task code for each one.
//!
//! tokio's task code is generic over the future, and each copy has about 150 functions. All boxed
//! futures share one copy. Tasks on the request path call tokio directly, to save the allocation.

use futures::FutureExt;
use tokio::task::JoinHandle;

/// Boxes `task` and spawns it on the current runtime.
pub fn spawn_boxed(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(task.boxed())
}
