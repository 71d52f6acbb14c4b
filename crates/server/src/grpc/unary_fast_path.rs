//! Fast path for unary gRPC calls with one short, uncompressed message.
//!
//! Any other request falls back to tonic, which receives the bytes already read. Framing errors are
//! therefore reported in one place.
//!
//! The fast path exists because tonic handles a unary call as a stream of one message. That
//! handling and tonic's server used a tenth of the proxy's CPU instructions per acquire and
//! release.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{BufMut, Bytes, BytesMut};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use http_body::{Body as HttpBody, Frame, SizeHint};
use prost::Message;
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::{GRPC_CONTENT_TYPE, MetadataMap};

/// Length of the gRPC frame header in bytes: a compression flag and a 32-bit message length.
pub const FRAME_HEADER_LEN: usize = 5;

/// Maximum size of a request message in bytes. Typical lock requests are far smaller.
pub const MAX_MESSAGE_SIZE: usize = 64 * 1024;

/// Maximum size of one response data frame. Limits what the transport buffers for a client that
/// does not read.
const RESPONSE_CHUNK_SIZE: usize = 16 * 1024;

/// A type-erased error from an HTTP body.
pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Decodes a unary request, passes it to `serve` and encodes the response.
///
/// If the fast path cannot handle the request, returns it unprocessed as `Err`, for tonic to
/// handle.
#[expect(clippy::result_large_err, reason = "`Err` is the request, which tonic needs unboxed")]
pub async fn call<B, M, R, F>(
    request: Request<B>,
    serve: impl FnOnce(tonic::Request<M>) -> F,
) -> Result<Response<ResponseBody>, Request<Body>>
where
    B: HttpBody<Data = Bytes> + Send + Unpin + 'static,
    B::Error: Into<BoxError> + Send,
    M: Message + Default,
    R: Message,
    F: Future<Output = Result<tonic::Response<R>, Status>>,
{
    if encoding(&request).is_some_and(|encoding| encoding != "identity") {
        return Err(request.map(Body::new));
    }

    let (parts, body) = request.into_parts();
    let fallback = match read(body).await {
        Ok(bytes) => match single_message(&bytes).map(M::decode) {
            Some(Ok(message)) => {
                let metadata = MetadataMap::from_headers(parts.headers);
                let outcome =
                    serve(tonic::Request::from_parts(metadata, parts.extensions, message)).await;
                return Ok(outcome.map_or_else(Status::into_http, encode_response));
            }
            // For example a name that is not UTF-8, which some clients do not validate.
            Some(Err(error)) => {
                let status = Status::invalid_argument(format!("{error}; nothing was done"));
                return Ok(status.into_http());
            }
            None => ReplayBody { first: Some(bytes), failed: None, rest: None },
        },
        Err(fallback) => fallback,
    };

    Err(Request::from_parts(parts, Body::new(fallback)))
}

fn encoding<B>(request: &Request<B>) -> Option<&HeaderValue> {
    static ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
    request.headers().get(&ENCODING)
}

/// Reads a whole request body into memory.
///
/// If reading fails, or the message is compressed or too long, returns a body that replays the
/// input for tonic to handle.
async fn read<B>(mut body: B) -> Result<Bytes, ReplayBody<B>>
where
    B: HttpBody<Data = Bytes> + Unpin,
{
    let mut read = BodyBuffer::default();
    while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
        match frame.map(Frame::into_data) {
            Ok(Ok(data)) => read.push(data),
            // Request trailers are ignored.
            Ok(Err(_)) => {}
            Err(error) => {
                return Err(ReplayBody {
                    first: Some(read.into_bytes()),
                    failed: Some(error),
                    rest: None,
                });
            }
        }

        if read.needs_fallback() {
            return Err(ReplayBody {
                first: Some(read.into_bytes()),
                failed: None,
                rest: Some(body),
            });
        }
    }
    Ok(read.into_bytes())
}

/// A buffer that collects the data frames of a body. Avoids copying in the common case of a single
/// frame.
#[derive(Default)]
pub(crate) struct BodyBuffer {
    first_frame: Bytes,
    joined: BytesMut,
}

impl BodyBuffer {
    /// Appends the data of the next frame.
    pub(crate) fn push(&mut self, data: Bytes) {
        if self.bytes().is_empty() {
            self.first_frame = data;
        } else if !data.is_empty() {
            if self.joined.is_empty() {
                self.joined.extend_from_slice(&self.first_frame);
            }
            self.joined.extend_from_slice(&data);
        }
    }

    fn bytes(&self) -> &[u8] {
        if self.joined.is_empty() { &self.first_frame } else { &self.joined }
    }

    /// Returns whether the message is compressed or too long, and must therefore be handled by
    /// tonic.
    fn needs_fallback(&self) -> bool {
        let bytes = self.bytes();
        match split_frame_header(bytes) {
            Some((Some(length), _)) => length.max(bytes.len()) > MAX_MESSAGE_SIZE,
            Some((None, _)) => true,
            None => false,
        }
    }

    /// Returns all collected bytes.
    pub(crate) fn into_bytes(self) -> Bytes {
        if self.joined.is_empty() { self.first_frame } else { self.joined.freeze() }
    }
}

/// Splits a gRPC frame into its declared message length and the bytes after the header.
///
/// The length is `None` for a compressed message. Returns `None` if the header is incomplete.
fn split_frame_header(bytes: &[u8]) -> Option<(Option<usize>, &[u8])> {
    let (&[compressed, a, b, c, d], message) = bytes.split_first_chunk::<FRAME_HEADER_LEN>()?;
    let length =
        if compressed == 0 { Some(u32::from_be_bytes([a, b, c, d]) as usize) } else { None };
    Some((length, message))
}

/// Returns the payload if `bytes` is exactly one uncompressed gRPC message.
fn single_message(bytes: &[u8]) -> Option<&[u8]> {
    let (length, message) = split_frame_header(bytes)?;
    if length == Some(message.len()) { Some(message) } else { None }
}

/// Encodes a message with its gRPC frame header.
pub fn framed(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = BytesMut::with_capacity(FRAME_HEADER_LEN + length);
    bytes.put_u8(0);
    // Responses are far below 4 GB, because `List` is paginated.
    bytes.put_u32(length as u32);
    message.encode_raw(&mut bytes);
    bytes.freeze()
}

fn encode_response<R: Message>(response: tonic::Response<R>) -> Response<ResponseBody> {
    let (metadata, message, extensions) = response.into_parts();
    let mut response =
        Response::new(ResponseBody::Plain { message: Some(framed(&message)), status: true });
    *response.headers_mut() = metadata.into_headers();
    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    *response.extensions_mut() = extensions;
    response
}

/// A partly read request body that tonic can read again from the start.
///
/// It yields the bytes that were already read, and then the read error or the rest of the original
/// body.
struct ReplayBody<B: HttpBody> {
    first: Option<Bytes>,
    failed: Option<B::Error>,
    rest: Option<B>,
}

impl<B: HttpBody<Data = Bytes> + Unpin> Unpin for ReplayBody<B> {}

impl<B: HttpBody<Data = Bytes> + Unpin> HttpBody for ReplayBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(Ok(Frame::data(first))));
        }

        match (self.failed.take(), &mut self.rest) {
            (Some(error), _) => Poll::Ready(Some(Err(error))),
            (None, Some(rest)) => Pin::new(rest).poll_frame(context),
            (None, None) => Poll::Ready(None),
        }
    }
}

/// A response body that was either encoded in memory by this module or produced by tonic.
pub enum ResponseBody {
    /// A body that is already in memory and has at most one message.
    Plain {
        /// The unsent part of the framed gRPC message or JSON document.
        message: Option<Bytes>,
        /// Whether `grpc-status: 0` trailers must still be sent after the message.
        status: bool,
    },
    /// A body produced by tonic.
    Tonic(Body),
}

impl ResponseBody {
    /// Returns the number of unsent bytes, or 0 for a tonic body, whose length is unknown.
    pub fn length(&self) -> usize {
        match self {
            Self::Plain { message, .. } => message.as_ref().map_or(0, Bytes::len),
            Self::Tonic(_) => 0,
        }
    }
}

impl Default for ResponseBody {
    fn default() -> Self {
        Self::Plain { message: None, status: false }
    }
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let (message, status) = match self.get_mut() {
            Self::Tonic(body) => return Pin::new(body).poll_frame(context),
            Self::Plain { message, status } => (message, status),
        };

        if let Some(message) = message
            && message.len() > RESPONSE_CHUNK_SIZE
        {
            return Poll::Ready(Some(Ok(Frame::data(message.split_to(RESPONSE_CHUNK_SIZE)))));
        }
        if let Some(message) = message.take() {
            return Poll::Ready(Some(Ok(Frame::data(message))));
        }

        if *status {
            *status = false;
            return Poll::Ready(Some(Ok(Frame::trailers(ok_trailers()))));
        }
        Poll::Ready(None)
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Tonic(body) => body.is_end_stream(),
            Self::Plain { message, status } => message.is_none() && !status,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Tonic(body) => body.size_hint(),
            Self::Plain { message: Some(text), status: false } => {
                SizeHint::with_exact(text.len() as u64)
            }
            Self::Plain { .. } => SizeHint::default(),
        }
    }
}

fn ok_trailers() -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
    trailers
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use tonic::Code;

    use super::*;

    /// A test body that yields the given frames.
    struct Frames(VecDeque<Result<Frame<Bytes>, Status>>);

    impl HttpBody for Frames {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            Poll::Ready(self.0.pop_front())
        }
    }

    fn data(bytes: &[u8]) -> Result<Frame<Bytes>, Status> {
        Ok(Frame::data(Bytes::copy_from_slice(bytes)))
    }

    fn framed(compressed: u8, message: &[u8]) -> Vec<u8> {
        let length = u32::try_from(message.len()).unwrap();
        [&[compressed][..], &length.to_be_bytes(), message].concat()
    }

    /// Calls a handler that doubles a number. Returns its response, or the request if the fast path
    /// declines it.
    #[expect(clippy::result_large_err, reason = "returns the result of `call`")]
    async fn double(
        frames: Vec<Result<Frame<Bytes>, Status>>,
    ) -> Result<Response<ResponseBody>, Request<Body>> {
        let request =
            Request::builder().uri("/a/b").header("a", "b").body(Frames(frames.into())).unwrap();
        call(request, async |request: tonic::Request<u64>| {
            assert_eq!(request.metadata().get("a").unwrap(), "b");
            match request.into_inner() {
                13 => Err(Status::out_of_range("13")),
                number => Ok(tonic::Response::new(2 * number)),
            }
        })
        .await
    }

    /// Reads a body to its end and returns its bytes, trailers and error.
    async fn drain<B: HttpBody<Data = Bytes> + Unpin>(
        mut body: B,
    ) -> (Vec<u8>, Option<HeaderMap>, Option<B::Error>) {
        let (mut bytes, mut trailers) = (Vec::new(), None);
        while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
            match frame.map(Frame::into_data) {
                Ok(Ok(data)) => bytes.extend_from_slice(&data),
                Ok(Err(frame)) => trailers = frame.into_trailers().ok(),
                Err(error) => return (bytes, trailers, Some(error)),
            }
        }
        (bytes, trailers, None)
    }

    #[tokio::test]
    async fn a_message_split_across_frames_is_served() {
        let whole = framed(0, &21_u64.encode_to_vec());
        let split: Vec<_> = whole.chunks(1).map(data).collect();
        let trailing =
            vec![data(&[]), data(&whole), data(&[]), Ok(Frame::trailers(HeaderMap::new()))];
        for frames in [vec![data(&whole)], split, trailing] {
            let response = double(frames).await.ok().unwrap();
            assert_eq!(response.headers().get(CONTENT_TYPE).unwrap(), "application/grpc");
            assert!(!response.body().is_end_stream());
            let (bytes, trailers, error) = drain(response.into_body()).await;
            assert_eq!(bytes, framed(0, &42_u64.encode_to_vec()));
            assert_eq!(trailers.unwrap().get("grpc-status").unwrap(), "0");
            assert!(error.is_none());
        }
    }

    #[tokio::test]
    async fn an_error_is_a_trailers_only_response() {
        for (message, code) in
            [(13_u64.encode_to_vec(), Code::OutOfRange), (vec![0xff; 3], Code::InvalidArgument)]
        {
            let response = double(vec![data(&framed(0, &message))]).await.ok().unwrap();
            assert_eq!(Status::from_header_map(response.headers()).unwrap().code(), code);
            assert!(response.body().is_end_stream());
        }
    }

    #[tokio::test]
    async fn other_requests_are_replayed_unchanged_for_tonic() {
        let (good, message) = (framed(0, &21_u64.encode_to_vec()), 21_u64.encode_to_vec());
        let cases = [
            vec![],
            good[..4].to_vec(),
            good[..FRAME_HEADER_LEN].to_vec(),
            good[..good.len() - 1].to_vec(),
            framed(1, &message),
            [good.clone(), good.clone()].concat(),
            framed(0, &[0; MAX_MESSAGE_SIZE]),
            framed(0, &[0; 3 * MAX_MESSAGE_SIZE]),
        ];
        for bytes in cases {
            let frames = bytes.chunks(8192).map(data).collect();
            let fallback = double(frames).await.err().unwrap();
            assert_eq!((fallback.uri().path(), fallback.headers().len()), ("/a/b", 1));
            let (replayed, _, error) = drain(fallback.into_body()).await;
            assert_eq!(replayed, bytes);
            assert!(error.is_none());
        }
        let compressed = Request::builder()
            .header("grpc-encoding", "gzip")
            .body(Frames([data(&good)].into()))
            .unwrap();
        let fallback =
            call(compressed, async |_: tonic::Request<u64>| Ok(tonic::Response::new(1_u64)))
                .await
                .err()
                .unwrap();
        assert_eq!(drain(fallback.into_body()).await.0, good);

        let fallback =
            double(vec![data(&good[..4]), Err(Status::cancelled("reset"))]).await.err().unwrap();
        let (replayed, _, error) = drain(fallback.into_body()).await;
        assert_eq!(replayed, good[..4]);
        assert!(error.is_some_and(|error| error.code() == Code::Cancelled));
    }
}
