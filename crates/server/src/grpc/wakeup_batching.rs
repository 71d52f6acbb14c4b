//! Batches cross-thread wakeups of request tasks.
//!
//! One reply from a Redis node completes dozens of requests. Waking their tasks one by one would
//! cost a system call each, and each response would be sent in a separate packet.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;
use tokio::runtime::Handle;

/// A hyper executor that spawns each request's task on the thread of its connection.
#[derive(Clone, Copy)]
pub(super) struct RequestExecutor {
    /// Number of server threads. With one thread, wakeups are not batched.
    pub threads: usize,
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for RequestExecutor {
    fn execute(&self, call: F) {
        if self.threads == 1 {
            tokio::spawn(call);
        } else {
            tokio::spawn(with_batched_wakeups(call));
        }
    }
}

/// Runs `call` with a waker that batches cross-thread wakeups.
///
/// This must be the task's top-level future, because it captures the task's waker only once.
async fn with_batched_wakeups(call: impl Future<Output = ()>) {
    let task = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
    let waker = Waker::from(Arc::new(BatchingWaker { runtime: Handle::current(), task }));
    let mut call = pin!(call);
    poll_fn(|_| call.as_mut().poll(&mut Context::from_waker(&waker))).await;
}

struct BatchingWaker {
    /// The runtime that runs `task`.
    runtime: Handle,
    task: Waker,
}

impl Wake for BatchingWaker {
    fn wake(self: Arc<Self>) {
        match Handle::try_current() {
            Ok(current) if current.id() != self.runtime.id() => {
                WakeBatch::current(&current).0.lock().push(self);
            }
            _ => self.task.wake_by_ref(),
        }
    }
}

/// A batch of pending wakeups for tasks on other threads.
///
/// Dropping the batch wakes all of the tasks. That also happens when the runtime shuts down.
#[derive(Default)]
struct WakeBatch(Mutex<Vec<Arc<BatchingWaker>>>);

impl WakeBatch {
    /// Returns the batch that is collecting wakeups on this thread, creating one if needed.
    ///
    /// A new batch stays open until the tasks that are ready now have run.
    fn current(runtime: &Handle) -> Arc<Self> {
        thread_local!(static OPEN: RefCell<Weak<WakeBatch>> = const { RefCell::new(Weak::new()) });
        if let Some(batch) = OPEN.with_borrow(Weak::upgrade) {
            return batch;
        }

        let batch = Arc::<Self>::default();
        OPEN.set(Arc::downgrade(&batch));
        let kept = batch.clone();
        runtime.spawn(async move { drop(kept) });
        batch
    }
}

impl Drop for WakeBatch {
    fn drop(&mut self) {
        let pending = self.0.get_mut();
        while let Some(first) = pending.first() {
            let runtime = first.runtime.clone();
            let wakers: Vec<_> =
                pending.extract_if(.., |waker| waker.runtime.id() == runtime.id()).collect();
            runtime.spawn(async move {
                for waker in &wakers {
                    waker.task.wake_by_ref();
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use hyper::rt::Executor as _;
    use tokio::runtime::{Builder, Runtime};
    use tokio::sync::oneshot;

    use super::*;

    fn run_ready_tasks(runtime: &Runtime) {
        (0..4).for_each(|_| runtime.block_on(tokio::task::yield_now()));
    }

    #[test]
    fn each_thread_is_woken_once_per_batch_even_during_runtime_shutdown() {
        for ends in [false, true] {
            let [waker, homes @ ..] =
                [(); 3].map(|()| Builder::new_current_thread().build().unwrap());
            let call = |home: &Runtime| {
                let (_there, (reply, replied)) = (home.enter(), oneshot::channel::<()>());
                RequestExecutor { threads: 3 }.execute(async move { drop(replied.await) });
                reply
            };
            let replies: Vec<_> = homes.iter().cycle().take(20).map(call).collect();
            homes.iter().for_each(run_ready_tasks);
            waker.block_on(async move { drop(replies) });
            if ends {
                drop(waker)
            } else {
                run_ready_tasks(&waker)
            }
            for home in &homes {
                assert_eq!(home.metrics().global_queue_depth(), 1);
                run_ready_tasks(home);
                assert_eq!(home.metrics().num_alive_tasks(), 0);
            }
        }
    }
}
