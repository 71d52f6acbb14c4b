//! Converts a stream of compressed or JSON request messages to uncompressed protobuf messages.
//!
//! tonic can decompress too, but the output would not count towards the connection's memory budget.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame};
use prost_reflect::MessageDescriptor;
use tonic::Status;

use super::compression::Compression;
use super::framing::{COMPRESSED, FrameBuffer, UNCOMPRESSED, frame};
use super::json;
use super::memory_budget::{CALL_OVERHEAD, MemoryBudget, MemoryReservation};
use super::status::too_long;
use super::unary_fast_path::{BoxError, FRAME_HEADER_LEN, MAX_MESSAGE_SIZE, framed};

/// The encoding of the messages in a request body.
pub(super) struct MessageEncoding {
    pub compression: Compression,
    /// The message type if the messages are JSON, or `None` if they are protobuf.
    pub json: Option<MessageDescriptor>,
}

/// A request body that yields one uncompressed protobuf message per frame.
pub(super) struct DecodedBody<B> {
    body: B,
    encoding: MessageEncoding,
    input: FrameBuffer,
    /// The number of decoded bytes left before the body exceeds the size limit.
    ///
    /// `None` if the limit applies to each message separately.
    remaining: Option<usize>,
    /// The largest size that the decoding buffers have reached, in bytes.
    ///
    /// This much memory stays reserved, because tonic never shrinks its buffer.
    peak: usize,
    reservation: MemoryReservation,
}

impl<B> DecodedBody<B> {
    /// Wraps `body`. The size limit applies to each message of a session, and to all messages
    /// together for any other call.
    pub(super) fn new(
        body: B,
        encoding: MessageEncoding,
        is_session: bool,
        budget: &Arc<MemoryBudget>,
    ) -> Self {
        let remaining = if is_session { None } else { Some(FRAME_HEADER_LEN + MAX_MESSAGE_SIZE) };
        Self {
            body,
            encoding,
            input: FrameBuffer::default(),
            remaining,
            peak: 0,
            reservation: budget.reserve(0),
        }
    }

    /// Decodes the next message. Returns `None` if it is incomplete.
    fn next_message(&mut self) -> Result<Option<Bytes>, Status> {
        if self.input.next_length().is_some_and(|length| length > MAX_MESSAGE_SIZE) {
            return Err(too_long().into());
        }
        let Some((flags, message)) = self.input.pop() else {
            self.reserve(self.input.len())?;
            return Ok(None);
        };

        let message = match (flags, self.encoding.compression) {
            (UNCOMPRESSED, _) => message,
            (COMPRESSED, gzip @ Compression::Gzip) => gzip.decompress(message)?,
            _ => {
                return Err(Status::invalid_argument(format!(
                    "a request message has the frame flags {flags}; expected 0, or 1 if the \
                     request declares gzip"
                )));
            }
        };
        let output = match &self.encoding.json {
            Some(descriptor) => framed(&json::parse(descriptor.clone(), &message)?),
            None => frame(UNCOMPRESSED, &message),
        };

        if let Some(remaining) = &mut self.remaining {
            *remaining = remaining.checked_sub(output.len()).ok_or_else(too_long)?;
        }
        self.reserve(output.len())?;
        Ok(Some(output))
    }

    /// Grows this request's memory reservation to `bytes`.
    ///
    /// Fails if the connection's memory budget is used up. A reservation of up to `CALL_OVERHEAD`
    /// bytes always succeeds.
    fn reserve(&mut self, bytes: usize) -> Result<(), Status> {
        if bytes <= self.peak {
            return Ok(());
        }

        self.reservation.grow(bytes - self.peak);
        self.peak = bytes;
        // A session with messages of ordinary size must not fail because of other calls.
        if bytes > CALL_OVERHEAD { self.reservation.check() } else { Ok(()) }
    }
}

impl<B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Unpin> HttpBody for DecodedBody<B> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            if let Some(message) = self.next_message()? {
                return Poll::Ready(Some(Ok(Frame::data(message))));
            }

            match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                // Request trailers are ignored.
                Some(Ok(frame)) => {
                    if let Some(data) = frame.data_ref() {
                        self.input.push(data);
                    }
                }
                Some(Err(error)) => {
                    return Poll::Ready(Some(Err(Status::from_error(error.into()))));
                }
                None if self.input.len() == 0 => return Poll::Ready(None),
                None => {
                    return Poll::Ready(Some(Err(Status::internal(
                        "the request ended in the middle of a message",
                    ))));
                }
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.input.len() == 0 && self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::io::Write;
    use std::task::Waker;

    use flate2::write::GzEncoder;
    use tonic::Code;

    use super::*;

    /// A body that yields its chunks and then stays open.
    struct OpenBody(VecDeque<Bytes>);

    impl HttpBody for OpenBody {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            self.0
                .pop_front()
                .map_or(Poll::Pending, |data| Poll::Ready(Some(Ok(Frame::data(data)))))
        }
    }

    fn compressed(message: &[u8]) -> Bytes {
        let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(message).unwrap();
        frame(COMPRESSED, &encoder.finish().unwrap())
    }

    fn open(
        data: &[u8],
        chunk: usize,
        is_session: bool,
        budget: &Arc<MemoryBudget>,
    ) -> DecodedBody<OpenBody> {
        let body = OpenBody(data.chunks(chunk).map(Bytes::copy_from_slice).collect());
        DecodedBody::new(
            body,
            MessageEncoding { compression: Compression::Gzip, json: None },
            is_session,
            budget,
        )
    }

    /// Returns the length of each message that is available, or the first error's code.
    fn lengths(body: &mut DecodedBody<OpenBody>) -> Result<Vec<usize>, Code> {
        let mut lengths = Vec::new();
        while let Poll::Ready(Some(frame)) =
            Pin::new(&mut *body).poll_frame(&mut Context::from_waker(Waker::noop()))
        {
            lengths.push(
                frame.map_err(|status| status.code())?.into_data().unwrap().len()
                    - FRAME_HEADER_LEN,
            );
        }
        Ok(lengths)
    }

    #[test]
    fn messages_are_decoded_regardless_of_chunk_boundaries() {
        let data = [
            compressed(b"abc"),
            frame(UNCOMPRESSED, b"de"),
            compressed(b""),
            frame(COMPRESSED, b""),
        ]
        .concat();
        for chunk in 1..=data.len() {
            assert_eq!(
                lengths(&mut open(&data, chunk, true, &Arc::default())),
                Ok(vec![3, 2, 0, 0]),
                "{chunk}"
            );
        }
    }

    #[test]
    fn the_size_limit_applies_after_decompression() {
        let read =
            |data: &[u8], is_session| lengths(&mut open(data, 1_000, is_session, &Arc::default()));
        let largest = compressed(&[0; MAX_MESSAGE_SIZE]);
        assert_eq!(read(&largest, false), Ok(vec![MAX_MESSAGE_SIZE]));
        assert_eq!(read(&largest.repeat(2), true), Ok(vec![MAX_MESSAGE_SIZE; 2]));
        assert_eq!(read(&largest.repeat(2), false), Err(Code::InvalidArgument));
        assert_eq!(read(&compressed(&[0; MAX_MESSAGE_SIZE + 1]), true), Err(Code::InvalidArgument));
        assert_eq!(read(&[COMPRESSED, 0x40, 0, 0, 0], true), Err(Code::InvalidArgument));
    }

    #[test]
    fn decompressed_messages_count_towards_the_memory_budget() {
        let (budget, largest) = (Arc::default(), compressed(&[0; MAX_MESSAGE_SIZE]));
        let mut calls: Vec<_> = (0..128).map(|_| open(&largest, 1_000, false, &budget)).collect();
        let failures: Vec<Code> = calls.iter_mut().filter_map(|call| lengths(call).err()).collect();
        assert_eq!(failures, [Code::ResourceExhausted]);
        assert_eq!(lengths(&mut open(&compressed(b"abc"), 1_000, true, &budget)), Ok(vec![3]));
        drop(calls);
        assert!(budget.check().is_ok());
    }
}
