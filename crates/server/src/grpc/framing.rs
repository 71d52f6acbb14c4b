//! The length-prefixed message framing that gRPC and Connect streams share.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::unary_fast_path::FRAME_HEADER_LEN;

/// The frame flags of an uncompressed message.
pub(super) const UNCOMPRESSED: u8 = 0;
/// The frame flag of a compressed message.
pub(super) const COMPRESSED: u8 = 1;
/// The frame flag of the last message of a Connect response, which contains the status.
pub(super) const END_OF_STREAM: u8 = 2;

/// Prepends the frame header to an encoded message.
pub(super) fn frame(flags: u8, message: &[u8]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(FRAME_HEADER_LEN + message.len());
    bytes.put_u8(flags);
    // Requests are limited in size, and streamed responses are small.
    bytes.put_u32(message.len() as u32);
    bytes.put_slice(message);
    bytes.freeze()
}

/// A buffer that splits the data of a body into messages.
#[derive(Default)]
pub(super) struct FrameBuffer(BytesMut);

impl FrameBuffer {
    pub(super) fn push(&mut self, data: &[u8]) {
        self.0.extend_from_slice(data);
    }

    /// Returns the number of buffered bytes.
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the declared length of the next message, or `None` if its header is incomplete.
    pub(super) fn next_length(&self) -> Option<usize> {
        let &[_, a, b, c, d] = self.0.first_chunk::<FRAME_HEADER_LEN>()?;
        Some(u32::from_be_bytes([a, b, c, d]) as usize)
    }

    /// Removes the next message and returns it with its flags. Returns `None` if it is incomplete.
    pub(super) fn pop(&mut self) -> Option<(u8, Bytes)> {
        let length = self.next_length()?;
        if length > self.0.len() - FRAME_HEADER_LEN {
            return None;
        }

        let flags = self.0[0];
        self.0.advance(FRAME_HEADER_LEN);
        let message = self.0.split_to(length).freeze();

        if self.0.is_empty() {
            // An idle stream must not keep the allocation of its largest message.
            self.0 = BytesMut::new();
        }
        Some((flags, message))
    }
}
