//! Decompresses gzip requests. Responses are never compressed.

use std::io::Read;

use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;
use http::{HeaderMap, HeaderValue};
use tonic::Status;
use tonic::metadata::MetadataValue;

use super::status::too_long;
use super::unary_fast_path::MAX_MESSAGE_SIZE;
use redlockd_api::api::field_error::abbreviate;

/// The header that names the compression of the messages in a gRPC request.
pub(super) const GRPC_ENCODING: &str = "grpc-encoding";

/// The compression of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Compression {
    #[default]
    Identity,
    Gzip,
}

impl Compression {
    /// Returns the compression that the header `name` declares. Fails if it is not supported.
    pub(super) fn from_header(headers: &HeaderMap, name: &'static str) -> Result<Self, Status> {
        match headers.get(name).map(HeaderValue::as_bytes) {
            None => Ok(Self::Identity),
            Some(value) if value.eq_ignore_ascii_case(b"identity") => Ok(Self::Identity),
            Some(value) if value.eq_ignore_ascii_case(b"gzip") => Ok(Self::Gzip),
            Some(value) => {
                let value = abbreviate(&String::from_utf8_lossy(value));
                let mut status = Status::unimplemented(format!(
                    "{name} {value:?} is not supported; use gzip or identity"
                ));
                status
                    .metadata_mut()
                    .insert("grpc-accept-encoding", MetadataValue::from_static("gzip,identity"));
                Err(status)
            }
        }
    }

    /// Decompresses one message. Stops and fails as soon as the result exceeds the size limit.
    pub(super) fn decompress(self, message: Bytes) -> Result<Bytes, Status> {
        // Clients may send an empty message as zero bytes, whatever compression they declare.
        if self == Self::Identity || message.is_empty() {
            return Ok(message);
        }

        let mut output = Vec::new();
        let mut decoder = MultiGzDecoder::new(&*message).take(MAX_MESSAGE_SIZE as u64 + 1);
        match decoder.read_to_end(&mut output) {
            Ok(length) if length > MAX_MESSAGE_SIZE => Err(too_long().into()),
            Ok(_) => Ok(output.into()),
            Err(error) => Err(Status::invalid_argument(format!(
                "the request is declared as gzip, but cannot be decompressed ({error}); nothing \
                 was done"
            ))),
        }
    }
}
