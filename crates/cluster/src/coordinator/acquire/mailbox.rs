//! Passes a value from a reply handler to the one task that waits for it.
//!
//! Every grant from a counter server waits twice, and Tokio's `SetOnce` takes more instructions.

use std::future::poll_fn;
use std::task::{Poll, Waker};

use parking_lot::Mutex;

/// A reusable slot for one value, with one receiver.
pub(crate) struct Mailbox<T>(Mutex<MailboxState<T>>);

struct MailboxState<T> {
    value: Option<T>,
    receiver: Option<Waker>,
}

impl<T> Mailbox<T> {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(MailboxState { value: None, receiver: None }))
    }

    /// Stores `value` and wakes the receiver.
    pub(crate) fn put(&self, value: T) {
        let mut state = self.0.lock();
        debug_assert!(state.value.is_none(), "the previous value was taken");
        state.value = Some(value);
        let receiver = state.receiver.take();
        drop(state);

        if let Some(receiver) = receiver {
            receiver.wake();
        }
    }

    /// Waits for the value and removes it. Dropping the future loses no value.
    pub(crate) fn take(&self) -> impl Future<Output = T> + Unpin {
        poll_fn(|context| {
            let mut state = self.0.lock();
            if let Some(value) = state.value.take() {
                return Poll::Ready(value);
            }
            state.receiver = Some(context.waker().clone());
            Poll::Pending
        })
    }
}
