//! Releases a newly acquired lock if the acquire response cannot be sent to the client.
//!
//! The response body owns the grant and marks it as delivered after the last frame. If the client
//! cancels or the connection closes earlier, dropping the body drops the grant, which releases the
//! lock. A response counts as sent once the transport has accepted it: the proxy cannot know
//! whether the client read the response.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::Mutex;
use redlockd_cluster::coordinator::acquire::attempt::Grant;

use super::memory_budget::MemoryReservation;
use redlockd_api::admission::Permit;

/// The granted locks of a response that has not been sent to the client yet.
///
/// The wrapper lets the grants be stored in response extensions, which require `Clone`.
#[derive(Clone)]
pub(crate) struct PendingGrant(Arc<Mutex<Vec<Grant>>>);

impl PendingGrant {
    /// Wraps `grant` for insertion into a response's extensions.
    pub(crate) fn new(grant: Grant) -> Self {
        Self::all(vec![grant])
    }

    /// Wraps all grants of a batch.
    pub(super) fn all(grants: Vec<Grant>) -> Self {
        Self(Arc::new(Mutex::new(grants)))
    }

    fn take(&self) -> Vec<Grant> {
        std::mem::take(&mut self.0.lock())
    }
}

/// Wraps a response body so that a newly acquired lock is released if the response cannot be sent.
///
/// The grant moves from the response's extensions into the body. The body also holds the memory
/// reservation and the permit until it is dropped.
pub(crate) fn track_delivery<B>(
    mut response: http::Response<B>,
    reservation: MemoryReservation,
    permit: Option<Permit>,
) -> http::Response<GrantTrackingBody<B>> {
    let pending = response.extensions_mut().remove::<PendingGrant>();
    let grants = pending.map(|pending| pending.take()).unwrap_or_default();
    response.map(|body| GrantTrackingBody { body, grants, _resources: (reservation, permit) })
}

/// A response body that can carry newly granted locks. If the body is dropped before it is fully
/// sent, the locks are released.
pub struct GrantTrackingBody<B> {
    body: B,
    grants: Vec<Grant>,
    _resources: (MemoryReservation, Option<Permit>),
}

impl<B: HttpBody<Data = Bytes> + Unpin> HttpBody for GrantTrackingBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));

        // Trailers, if present, are the last frame of a response.
        let is_last = match &frame {
            None => true,
            Some(Ok(frame)) => frame.is_trailers(),
            Some(Err(_)) => false,
        };
        if is_last {
            for grant in self.grants.drain(..) {
                grant.delivered();
            }
        }
        Poll::Ready(frame)
    }

    /// Returns whether the body has ended and any lock that it carries has been delivered.
    ///
    /// Returning `false` until then makes hyper poll the body to its end. Otherwise hyper would
    /// drop the body, and the grant, early. `size_hint` hides the length for the same reason.
    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream() && self.grants.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        if self.grants.is_empty() { self.body.size_hint() } else { SizeHint::default() }
    }
}
