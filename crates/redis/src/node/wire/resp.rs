//! Encodes commands and parses replies in RESP2, the Redis wire protocol. This module does no I/O.

use std::fmt::NumBuffer;
use std::sync::Arc;

use redlock_types::text;

/// A RESP2 value, independent of any client library.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RespValue {
    /// An integer reply.
    Integer(i64),
    /// A binary-safe string.
    Bytes(Arc<[u8]>),
    /// The status reply `OK`.
    Done,
    /// A nil bulk string or nil array.
    Nil,
    /// An array of values.
    List(Vec<RespValue>),
}

/// A server's response to one command. `Err` holds the server's error message.
pub type RespReply = Result<RespValue, Arc<str>>;

/// Escapes control characters in a server error, and prefixes authentication errors with `auth:`.
pub fn format_error(error: &str) -> Arc<str> {
    // The message ends up in logs, API responses and terminals.
    let message = text::visible(error);
    if is_auth_error(error) { format!("auth: {message}").into() } else { message.into() }
}

/// Returns whether the code of a server error means missing or wrong credentials.
fn is_auth_error(error: &str) -> bool {
    ["NOAUTH", "WRONGPASS"].iter().any(|code| error.starts_with(code))
}

/// The maximum nesting depth of arrays. No legitimate reply is deeper.
const MAX_DEPTH: usize = 8;

/// The maximum length of a bulk string in bytes, or of an array in entries.
const MAX_LENGTH: usize = 512 * 1024 * 1024;

/// Writes the RESP array header that starts a command with `words` elements. The caller must then
/// write each element as a bulk string.
pub fn write_array_header(out: &mut Vec<u8>, words: usize) {
    write_prefixed(out, b'*', words);
}

/// Writes one command argument as a bulk string.
pub fn write_bulk_string(out: &mut Vec<u8>, word: &[u8]) {
    write_prefixed(out, b'$', word.len());
    out.extend_from_slice(word);
    out.extend_from_slice(b"\r\n");
}

/// Writes `prefix` followed by `word` as one bulk string.
pub(super) fn write_joined_string(out: &mut Vec<u8>, prefix: &[u8], word: &[u8]) {
    write_prefixed(out, b'$', prefix.len() + word.len());
    for part in [prefix, word, b"\r\n"] {
        out.extend_from_slice(part);
    }
}

/// Writes a number as a decimal bulk string.
pub(crate) fn write_number(out: &mut Vec<u8>, number: u64) {
    write_bulk_string(out, number.format_into(&mut NumBuffer::new()).as_bytes());
}

/// Writes a complete command as an array of bulk strings.
pub fn write_command(out: &mut Vec<u8>, words: &[&str]) {
    write_array_header(out, words.len());
    for word in words {
        write_bulk_string(out, word.as_bytes());
    }
}

fn write_prefixed(out: &mut Vec<u8>, kind: u8, number: usize) {
    // Fast path for lengths below 100, which are the most common.
    if let Ok(short @ 0..100) = u8::try_from(number) {
        let digits = [kind, b'0' + short / 10, b'0' + short % 10, b'\r', b'\n'];
        return match short {
            0..10 => out.extend_from_slice(&[kind, digits[2], b'\r', b'\n']),
            _ => out.extend_from_slice(&digits),
        };
    }

    out.push(kind);
    out.extend_from_slice(number.format_into(&mut NumBuffer::new()).as_bytes());
    out.extend_from_slice(b"\r\n");
}

/// Parses the first reply in `bytes`, and returns it with its length in bytes. Returns `None` if
/// the reply is incomplete, and an error if it is not valid RESP2.
pub fn read(bytes: &[u8]) -> Result<Option<(RespReply, usize)>, Arc<str>> {
    let mut reader = RespParser { bytes, at: 0 };
    match reader.answer() {
        Ok(answer) => Ok(Some((answer, reader.at))),
        Err(ParseError::Incomplete) => Ok(None),
        Err(ParseError::Malformed(what)) => {
            Err(format!("the server violated the RESP2 protocol: {what}").into())
        }
    }
}

struct RespParser<'a> {
    bytes: &'a [u8],
    at: usize,
}

enum ParseError {
    Incomplete,
    Malformed(&'static str),
}

impl<'a> RespParser<'a> {
    fn answer(&mut self) -> Result<RespReply, ParseError> {
        if self.bytes.get(self.at) != Some(&b'-') {
            return self.value(MAX_DEPTH).map(Ok);
        }
        self.at += 1;
        Ok(Err(String::from_utf8_lossy(self.line()?).into()))
    }

    fn value(&mut self, depth: usize) -> Result<RespValue, ParseError> {
        let kind = *self.bytes.get(self.at).ok_or(ParseError::Incomplete)?;
        self.at += 1;
        match kind {
            b':' => self.number().map(RespValue::Integer),
            // An error inside an array is parsed as a string.
            b'+' | b'-' => Ok(match (kind, self.line()?) {
                (b'+', b"OK") => RespValue::Done,
                (_, line) => RespValue::Bytes(line.into()),
            }),
            b'$' => match self.length()? {
                None => Ok(RespValue::Nil),
                Some(length) => self.text(length).map(|text| RespValue::Bytes(text.into())),
            },
            b'*' => match self.length()? {
                None => Ok(RespValue::Nil),
                Some(_) if depth == 0 => Err(ParseError::Malformed(
                    "the Redis reply has arrays that are nested too deeply",
                )),
                Some(length) => self.list(length, depth - 1),
            },
            _ => Err(ParseError::Malformed("the Redis reply has an unknown type marker")),
        }
    }

    fn list(&mut self, length: usize, depth: usize) -> Result<RespValue, ParseError> {
        // Bound the allocation by the bytes received (at least 4 per entry), not by the declared
        // length.
        let mut entries = Vec::with_capacity(length.min(self.bytes.len() / 4));
        for _ in 0..length {
            entries.push(self.value(depth)?);
        }
        Ok(RespValue::List(entries))
    }

    fn text(&mut self, length: usize) -> Result<&'a [u8], ParseError> {
        let end = self.at + length;
        let text = self.bytes.get(self.at..end).ok_or(ParseError::Incomplete)?;
        let line_end = self.bytes.get(end..end + 2).ok_or(ParseError::Incomplete)?;
        if line_end != b"\r\n" {
            return Err(ParseError::Malformed(
                "the Redis reply has a bulk string that is longer than its declared length",
            ));
        }

        self.at = end + 2;
        Ok(text)
    }

    /// Parses a length. Returns `None` for -1, which encodes a nil value.
    fn length(&mut self) -> Result<Option<usize>, ParseError> {
        match self.number()? {
            -1 => Ok(None),
            number => match usize::try_from(number) {
                Ok(length) if length <= MAX_LENGTH => Ok(Some(length)),
                _ => Err(ParseError::Malformed(
                    "the Redis reply has a string or array length that is out of range",
                )),
            },
        }
    }

    fn number(&mut self) -> Result<i64, ParseError> {
        let line = self.line()?;
        parse_integer(line)
            .ok_or(ParseError::Malformed("the Redis reply has a malformed or out-of-range integer"))
    }

    /// Returns the bytes up to the next CRLF, and consumes the CRLF.
    fn line(&mut self) -> Result<&'a [u8], ParseError> {
        let rest = &self.bytes[self.at..];
        let length = rest.iter().position(|byte| *byte == b'\r').ok_or(ParseError::Incomplete)?;
        match rest.get(length + 1) {
            None => Err(ParseError::Incomplete),
            Some(b'\n') => {
                self.at += length + 2;
                Ok(&rest[..length])
            }
            Some(_) => {
                Err(ParseError::Malformed("the Redis reply has a line that does not end with CRLF"))
            }
        }
    }
}

fn parse_integer(line: &[u8]) -> Option<i64> {
    let (negative, digits) = match line.split_first() {
        Some((b'-', digits)) => (true, digits),
        _ => (false, line),
    };
    if digits.is_empty() {
        return None;
    }

    let mut sum: i64 = 0;
    for digit in digits {
        if !digit.is_ascii_digit() {
            return None;
        }
        let digit = i64::from(digit - b'0');
        sum = sum.checked_mul(10)?.checked_add(if negative { -digit } else { digit })?;
    }
    Some(sum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_errors_have_control_characters_escaped() {
        assert_eq!(&*format_error("ERR \x1b[31mred"), "ERR \\u{1b}[31mred");
        assert_eq!(&*format_error("NOAUTH no"), "auth: NOAUTH no");
    }
    use proptest::prelude::*;

    fn bytes(text: &[u8]) -> RespValue {
        RespValue::Bytes(text.into())
    }

    #[test]
    fn commands_are_arrays_of_bulk_strings() {
        let mut out = Vec::new();
        write_command(&mut out, &["CONFIG", "GET", ""]);
        write_array_header(&mut out, 1);
        write_number(&mut out, u64::MAX);
        assert_eq!(
            out,
            b"*3\r\n$6\r\nCONFIG\r\n$3\r\nGET\r\n$0\r\n\r\n*1\r\n$20\r\n18446744073709551615\r\n"
        );
    }

    #[test]
    fn parses_every_reply_type() {
        let reply = b"*7\r\n:-9223372036854775808\r\n+OK\r\n$-1\r\n$3\r\n\r\n\xff\r\n*-1\r\n*1\r\n:0\r\n-ERR no\r\n:next";
        let expected = vec![
            RespValue::Integer(i64::MIN),
            RespValue::Done,
            RespValue::Nil,
            bytes(b"\r\n\xff"),
            RespValue::Nil,
            RespValue::List(vec![RespValue::Integer(0)]),
            bytes(b"ERR no"),
        ];
        assert_eq!(read(reply), Ok(Some((Ok(RespValue::List(expected)), reply.len() - 5))));
        assert_eq!(read(b"-NOSCRIPT what?\r\n+"), Ok(Some((Err("NOSCRIPT what?".into()), 17))));
    }

    #[test]
    fn malformed_input_is_an_error() {
        let bad: [&[u8]; 9] = [
            b"HTTP/1.1 400\r\n",
            b":1\rx",
            b":\r\n",
            b":-\r\n",
            b":9223372036854775808\r\n",
            b"$-2\r\n",
            b"$536870913\r\n",
            b"$1\r\nab\r\n",
            b"*1\r\n*1\r\n*1\r\n*1\r\n*1\r\n*1\r\n*1\r\n*1\r\n*1\r\n:1\r\n",
        ];
        for bytes in bad {
            assert!(read(bytes).is_err(), "{}", String::from_utf8_lossy(bytes));
        }
    }

    #[test]
    fn declared_array_length_does_not_allocate() {
        assert_eq!(read(b"*536870912\r\n:1\r\n"), Ok(None));
    }

    fn any_value() -> impl Strategy<Value = RespValue> {
        let text = prop::collection::vec(any::<u8>(), 0..40)
            .prop_map(|text| RespValue::Bytes(text.into()));
        let leaf = prop_oneof![
            any::<i64>().prop_map(RespValue::Integer),
            text,
            Just(RespValue::Nil),
            Just(RespValue::Done)
        ];
        leaf.prop_recursive(4, 64, 8, |inner| {
            prop::collection::vec(inner, 0..8).prop_map(RespValue::List)
        })
    }

    fn encode_value(value: &RespValue, out: &mut Vec<u8>) {
        match value {
            RespValue::Integer(number) => out.extend(format!(":{number}\r\n").bytes()),
            RespValue::Nil => out.extend(b"$-1\r\n"),
            RespValue::Done => out.extend(b"+OK\r\n"),
            RespValue::Bytes(text) => {
                out.extend(format!("${}\r\n", text.len()).bytes());
                out.extend_from_slice(text);
                out.extend(b"\r\n");
            }
            RespValue::List(entries) => {
                out.extend(format!("*{}\r\n", entries.len()).bytes());
                entries.iter().for_each(|entry| encode_value(entry, out));
            }
        }
    }

    proptest! {
        #[test]
        fn encoded_values_parse_only_when_complete(value in any_value(), more in prop::collection::vec(any::<u8>(), 0..9)) {
            let mut reply = Vec::new();
            encode_value(&value, &mut reply);
            for part in 0..reply.len() {
                prop_assert_eq!(read(&reply[..part]), Ok(None));
            }
            let length = reply.len();
            reply.extend(more);
            prop_assert_eq!(read(&reply), Ok(Some((Ok(value), length))));
        }

        #[test]
        fn arbitrary_input_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            drop(read(&bytes));
        }
    }
}
