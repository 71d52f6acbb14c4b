//! Parses the request timeout headers of gRPC and Connect.

use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue};

static TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// Returns the client's timeout from the `grpc-timeout` header, or `None` if it is missing or
/// invalid.
pub fn timeout(headers: &HeaderMap) -> Option<Duration> {
    grpc_timeout(headers.get(&TIMEOUT)?.to_str().ok()?)
}

/// Parses a `grpc-timeout` value: at most eight digits and a unit, per the gRPC specification.
fn grpc_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }

    let amount: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(amount * 3600)),
        "M" => Some(Duration::from_secs(amount * 60)),
        "S" => Some(Duration::from_secs(amount)),
        "m" => Some(Duration::from_millis(amount)),
        "u" => Some(Duration::from_micros(amount)),
        "n" => Some(Duration::from_nanos(amount)),
        _ => None,
    }
}

/// Converts a `connect-timeout-ms` value (at most ten digits) to a `grpc-timeout` value. Returns
/// `None` if it is invalid.
pub(crate) fn from_connect(text: &str) -> Option<HeaderValue> {
    if text.is_empty() || text.len() > 10 || !text.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let ms: u64 = text.parse().ok()?;
    let timeout = if ms < 100_000_000 { format!("{ms}m") } else { format!("{}S", ms / 1_000) };
    timeout.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_timeouts_are_parsed_per_the_specification() {
        assert_eq!(grpc_timeout("100m"), Some(Duration::from_millis(100)));
        assert_eq!(grpc_timeout("99999999H"), Some(Duration::from_hours(99_999_999)));
        assert_eq!(grpc_timeout("5u"), Some(Duration::from_micros(5)));
        for bad in ["", "m", "123456789m", "-1S", "1x", "1é"] {
            assert_eq!(grpc_timeout(bad), None, "{bad}");
        }
    }

    #[test]
    fn connect_timeouts_convert_to_grpc_timeouts() {
        let read = |text: &str| grpc_timeout(from_connect(text)?.to_str().unwrap());
        assert_eq!(read("0"), Some(Duration::ZERO));
        assert_eq!(read("99999999"), Some(Duration::from_millis(99_999_999)));
        assert_eq!(read("9999999999"), Some(Duration::from_secs(9_999_999)));
        for bad in ["", "-1", "1.5", "10s", "12345678901"] {
            assert_eq!(from_connect(bad), None, "{bad}");
        }
    }
}
