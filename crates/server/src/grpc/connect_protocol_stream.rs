//! Converts the response of a gRPC streaming call to a stream of the Connect protocol
//! (connectrpc.com).
//!
//! Both protocols frame messages in the same way. Connect sends the status as a final message
//! instead of trailers, so server streaming also works over HTTP/1.1 and in browsers.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::{HeaderMap, Response};
use http_body::{Body as HttpBody, Frame};
use prost_reflect::{MessageDescriptor, MethodDescriptor};
use tonic::Status;
use tonic::body::Body;

use super::connect_protocol::{Codec, end_of_stream, stream_end_body, stream_response};
use super::framing::{FrameBuffer, UNCOMPRESSED, frame};
use super::json;
use super::unary_fast_path::ResponseBody;

/// Converts a streaming gRPC response to a Connect response. The HTTP status is 200 even if the
/// call has failed.
pub(super) fn encode_response(
    codec: Codec,
    method: &MethodDescriptor,
    response: Response<ResponseBody>,
) -> Response<ResponseBody> {
    if let Some(status) = Status::from_header_map(response.headers()) {
        return stream_response(codec, stream_end_body(&status));
    }

    let json = match codec {
        Codec::Json => Some(method.output()),
        Codec::Proto => None,
    };
    let stream =
        ConnectStream { body: Some(response.into_body()), json, messages: FrameBuffer::default() };
    stream_response(codec, ResponseBody::Tonic(Body::new(stream)))
}

struct ConnectStream {
    /// The gRPC response, or `None` after its status has been sent.
    body: Option<ResponseBody>,
    /// The message type if the client expects JSON, or `None` if it expects protobuf.
    json: Option<MessageDescriptor>,
    messages: FrameBuffer,
}

impl HttpBody for ConnectStream {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let Some(body) = &mut this.body else { return Poll::Ready(None) };

        let status = loop {
            if let Some(descriptor) = &this.json
                && let Some((_, message)) = this.messages.pop()
            {
                match json::print(descriptor.clone(), &message) {
                    Ok(text) => return ready_data(frame(UNCOMPRESSED, &text)),
                    Err(status) => break status,
                }
            }

            let frame = match ready!(Pin::new(&mut *body).poll_frame(context)) {
                Some(Ok(frame)) => frame,
                Some(Err(status)) => break status,
                None => break final_status(None),
            };
            match frame.into_data() {
                Ok(messages) if this.json.is_none() => return ready_data(messages),
                Ok(messages) => this.messages.push(&messages),
                Err(frame) => break final_status(frame.trailers_ref()),
            }
        };

        this.body = None;
        ready_data(end_of_stream(&status))
    }
}

fn ready_data(data: Bytes) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
    Poll::Ready(Some(Ok(Frame::data(data))))
}

fn final_status(trailers: Option<&HeaderMap>) -> Status {
    let status = trailers.and_then(Status::from_header_map);
    status.unwrap_or_else(|| Status::internal("the response ended without a status"))
}
