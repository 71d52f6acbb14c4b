//! Distinguishes a clean half-close of a request stream from a reset.
//!
//! tonic reports both in the same way, but sessions must treat them differently. A half-close
//! releases all leases. A reset must not, because the client might still be using them.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use tonic::body::Body;

/// A request extension that records whether the client half-closed its stream cleanly.
#[derive(Clone, Debug, Default)]
pub(crate) struct HalfCloseFlag(Arc<AtomicBool>);

impl HalfCloseFlag {
    /// Returns whether the client half-closed the stream, even if a reset followed.
    pub(crate) fn is_orderly(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Adds a `HalfCloseFlag` extension to the request and wraps its body to set the flag.
pub(crate) fn detect_half_close(request: http::Request<Body>) -> http::Request<Body> {
    let flag = HalfCloseFlag::default();
    let mut request = request.map(|body| Body::new(HalfCloseDetector { body, flag: flag.clone() }));
    request.extensions_mut().insert(flag);
    request
}

/// A request body that sets a flag when the client half-closes the stream.
struct HalfCloseDetector {
    body: Body,
    flag: HalfCloseFlag,
}

impl HttpBody for HalfCloseDetector {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        // `is_end_stream` is false after a reset without END_STREAM, even if hyper reports a normal
        // end.
        if frame.is_none() && self.body.is_end_stream() {
            self.flag.0.store(true, Ordering::Relaxed);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
