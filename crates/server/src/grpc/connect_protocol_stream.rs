//! Converts the response of a gRPC streaming call to a stream of the Connect protocol
//! (connectrpc.com).
//!
//! Both protocols frame messages in the same way. Connect sends the status as a final message
//! instead of trailers, so server streaming also works over HTTP/1.1 and in browsers.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::Response;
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
    let body = match Status::from_header_map(response.headers()) {
        Some(status) => stream_end_body(&status),
        None => ResponseBody::Tonic(Body::new(ConnectStream {
            body: Some(response.into_body()),
            json: (codec == Codec::Json).then(|| method.output()),
            messages: FrameBuffer::default(),
        })),
    };
    stream_response(codec, body)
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
        let data = |data| Poll::Ready(Some(Ok(Frame::data(data))));
        let status = loop {
            if let (Some(descriptor), Some((_, message))) = (&this.json, this.messages.pop()) {
                match json::print(descriptor.clone(), &message) {
                    Ok(text) => return data(frame(UNCOMPRESSED, &text)),
                    Err(status) => break status,
                }
            }
            let trailers = match ready!(Pin::new(&mut *body).poll_frame(context))
                .map(|frame| frame.map(Frame::into_data))
            {
                Some(Ok(Ok(messages))) if this.json.is_none() => return data(messages),
                Some(Ok(Ok(messages))) => {
                    this.messages.push(&messages);
                    continue;
                }
                Some(Ok(Err(frame))) => frame.into_trailers().ok(),
                Some(Err(status)) => break status,
                None => None,
            };
            let status = trailers.as_ref().and_then(Status::from_header_map);
            break status
                .unwrap_or_else(|| Status::internal("the response ended without a status"));
        };
        this.body = None;
        data(end_of_stream(&status))
    }
}
