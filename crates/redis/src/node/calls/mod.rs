//! The named calls: operations that maintain and inspect a node's data.
//!
//! Each constructor gives a Lua function its arguments, and names the type of its reply. The header
//! of the Lua file specifies both.
//!
//! The link treats a named call as having no effect on a lease. It delivers the reply of a node
//! that has no vote, never resends the call, and lets releases overtake it. An operation that needs
//! other rules must be a variant of [`Operation`].

use std::marker::PhantomData;
use std::sync::Arc;

use super::operation::{Argument, Function, Key, Operation, OrderingConstraint, ScriptCall};

pub mod ballot;
pub mod holds;
pub mod locks;
pub mod notes;
mod probes;
pub mod recovery;
mod replies;
pub mod writer_intent;

pub use replies::{CallReply, ExpiringEntries, ScanPage, WriteOutcome};

/// The cursor of the first page, which a node also returns after the last page.
pub const FIRST_PAGE: &str = "0";

/// A named call whose reply decodes to `T`.
pub struct Call<T> {
    call: ScriptCall,
    reply: PhantomData<fn() -> T>,
}

impl<T: CallReply> Call<T> {
    /// Creates a call that stays in order with all other operations.
    pub(in crate::node) fn new<const N: usize>(
        function: Function,
        key: impl Into<Key>,
        arguments: [Argument; N],
    ) -> Self {
        let call = ScriptCall {
            function,
            key: key.into(),
            arguments: arguments.into(),
            list: Arc::default(),
            ordering: OrderingConstraint::Total,
            reply_format: T::FORMAT,
        };
        Self { call, reply: PhantomData }
    }

    /// Passes `items` to the function as a table, after the other arguments.
    pub(in crate::node) fn with_list(
        mut self,
        items: impl IntoIterator<Item: Into<Argument>>,
    ) -> Self {
        self.call.list = items.into_iter().map(Into::into).collect();
        self
    }

    /// Lets the call overlap with other calls to a distant server, within `ordering`.
    pub(in crate::node) fn with_ordering(mut self, ordering: OrderingConstraint) -> Self {
        self.call.ordering = ordering;
        self
    }
}

// A derived implementation would require `T: Clone`.
impl<T> Clone for Call<T> {
    fn clone(&self) -> Self {
        Self { call: self.call.clone(), reply: PhantomData }
    }
}

impl<T> From<Call<T>> for Operation {
    fn from(call: Call<T>) -> Self {
        Self::Call(call.call)
    }
}
