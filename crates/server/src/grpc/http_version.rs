//! Detects HTTP/1.1 or HTTP/2 from the first bytes of a connection.

use std::io;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt};

use super::fair_reader::FairReader;

/// The first bytes of the HTTP/2 connection preface. No HTTP/1.1 request starts with them.
const HTTP2_PREFACE_START: &[u8] = b"PRI ";

/// Maximum size of an HTTP/1.1 request line and headers, in bytes.
pub(super) const MAX_HEAD_SIZE: usize = 16 * 1024;

/// The HTTP version that a client connection uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HttpVersion {
    /// HTTP/2, which carries gRPC and JSON requests.
    Http2,
    /// HTTP/1.1, which carries JSON requests only.
    Http1,
}

/// Reads enough bytes to detect the HTTP version, then pushes them back onto the stream.
///
/// For HTTP/1.1, this reads all headers of the first request. A timeout around this function can
/// therefore close connections that never send a request, without limiting how long established
/// connections stay idle.
pub(super) async fn detect_version<S: AsyncRead + Unpin>(
    stream: &mut FairReader<S>,
) -> io::Result<HttpVersion> {
    let mut first = BytesMut::new();
    let version = loop {
        let read = stream.read_buf(&mut first).await?;
        if let Some(version) = classify(&first, read) {
            break version;
        }
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    };

    stream.unread(first);
    if version == HttpVersion::Http1 {
        // hyper stops reading while a request is waiting, but flushes on every poll. Read during
        // flushes to notice a disconnect.
        stream.read_ahead();
    }
    Ok(version)
}

/// Determines the HTTP version from the `first` bytes of a connection, or returns `None` if more
/// bytes are needed.
///
/// The last `new` bytes have not been examined yet.
fn classify(first: &[u8], new: usize) -> Option<HttpVersion> {
    if first.starts_with(HTTP2_PREFACE_START) {
        return Some(HttpVersion::Http2);
    }
    if HTTP2_PREFACE_START.starts_with(first) {
        return None;
    }

    let end = &first[(first.len() - new).saturating_sub(3)..];
    // The head ends with an empty line. Accept bare LF line endings too.
    let is_complete =
        end.windows(2).any(|end| end == b"\n\n") || end.windows(3).any(|end| end == b"\n\r\n");
    if is_complete || first.len() >= MAX_HEAD_SIZE { Some(HttpVersion::Http1) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds `text` byte by byte, and returns the detected version and the number of bytes needed.
    fn detect_bytewise(text: &str) -> Option<(usize, HttpVersion)> {
        (1..=text.len()).find_map(|length| Some((length, classify(&text.as_bytes()[..length], 1)?)))
    }

    #[test]
    fn http2_needs_four_bytes_and_http1_a_complete_head() {
        assert_eq!(detect_bytewise("PRI * HTTP/2.0\r\n\r\nSM"), Some((4, HttpVersion::Http2)));
        for head in ["POST / HTTP/1.1\r\na: b\r\n\r\n", "PRINT / HTTP/1.1\n\n", "G\n\r\n"] {
            assert_eq!(
                detect_bytewise(&format!("{head}{{}}")),
                Some((head.len(), HttpVersion::Http1)),
                "{head:?}"
            );
            assert_eq!(
                classify(head.as_bytes(), head.len()),
                Some(HttpVersion::Http1),
                "in a single read"
            );
        }
        assert_eq!(detect_bytewise("POST / HTTP/1.1\r\na: b\r\n"), None);
        assert_eq!(
            detect_bytewise(&"a".repeat(MAX_HEAD_SIZE)),
            Some((MAX_HEAD_SIZE, HttpVersion::Http1)),
            "hyper rejects an oversized head"
        );
    }
}
