//! Parses the W3C Trace Context headers `traceparent` and `tracestate`.

use http::HeaderMap;
use opentelemetry::trace::{SpanContext, SpanId, TraceFlags, TraceId, TraceState};

/// Length of the part of a `traceparent` value that all versions share:
/// `00-<trace>-<span>-<flags>`.
const TRACEPARENT_LEN: usize = 55;

/// A request's validated `traceparent` header.
pub(super) struct TraceParent<'a> {
    headers: &'a HeaderMap,
    /// The header value, already checked to be well-formed.
    text: &'a str,
}

impl<'a> TraceParent<'a> {
    /// Returns the request's `traceparent` header, or `None` if it is missing, repeated or
    /// malformed.
    pub(super) fn from_headers(headers: &'a HeaderMap) -> Option<Self> {
        let mut values = headers.get_all("traceparent").iter();
        let value = values.next()?;
        if values.next().is_some() {
            return None;
        }

        let text = value.to_str().ok().filter(|text| is_well_formed(text))?;
        Some(Self { headers, text })
    }

    /// Returns whether the caller set the sampled flag.
    pub(super) fn is_sampled(&self) -> bool {
        u8::from_str_radix(&self.text[53..TRACEPARENT_LEN], 16).is_ok_and(|flags| flags & 1 == 1)
    }

    /// Returns the caller's span context, including its `tracestate`.
    pub(super) fn context(&self) -> Option<SpanContext> {
        let trace = TraceId::from_hex(&self.text[3..35]).ok()?;
        let span = SpanId::from_hex(&self.text[36..52]).ok()?;

        let states: Vec<&str> = self
            .headers
            .get_all("tracestate")
            .iter()
            .filter_map(|value| value.to_str().ok())
            .collect();
        let state = states.join(",").parse::<TraceState>().unwrap_or_default();
        Some(SpanContext::new(trace, span, TraceFlags::SAMPLED, true, state))
    }
}

fn is_well_formed(text: &str) -> bool {
    let Some((bytes, rest)) = text.as_bytes().split_at_checked(TRACEPARENT_LEN) else {
        return false;
    };

    let is_valid_suffix = match &bytes[..2] {
        b"ff" => return false,
        b"00" => rest.is_empty(),
        // Later versions can append fields.
        _ => rest.first().is_none_or(|byte| *byte == b'-'),
    };
    let has_valid_characters = bytes.iter().enumerate().all(|(at, byte)| match at {
        2 | 35 | 52 => *byte == b'-',
        _ => matches!(byte, b'0'..=b'9' | b'a'..=b'f'),
    });
    is_valid_suffix && has_valid_characters && !is_zero(&bytes[3..35]) && !is_zero(&bytes[36..52])
}

fn is_zero(digits: &[u8]) -> bool {
    digits.iter().all(|digit| *digit == b'0')
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    #[test]
    fn traceparent_and_tracestate_are_parsed() {
        let headers =
            headers(&[("traceparent", GOOD), ("tracestate", "a=1"), ("tracestate", "b=2")]);
        let parent = TraceParent::from_headers(&headers).unwrap();
        let context = parent.context().unwrap();
        assert!(parent.is_sampled() && context.is_sampled() && context.is_remote());
        assert_eq!(context.trace_id().to_string(), "0af7651916cd43dd8448eb211c80319c");
        assert_eq!(context.span_id().to_string(), "b7ad6b7169203331");
        assert_eq!(context.trace_state().header(), "a=1,b=2");
    }

    #[test]
    fn unknown_flags_and_versions_are_accepted() {
        for (text, is_sampled) in [
            (GOOD.to_owned(), true),
            (format!("{}00", &GOOD[..53]), false),
            (format!("{}03", &GOOD[..53]), true),
            (format!("{}fe", &GOOD[..53]), false),
            (format!("01{}", &GOOD[2..]), true),
            (format!("cc{}-what-comes-later", &GOOD[2..]), true),
        ] {
            let headers = headers(&[("traceparent", &text)]);
            assert_eq!(
                TraceParent::from_headers(&headers).map(|parent| parent.is_sampled()),
                Some(is_sampled),
                "{text}"
            );
        }
    }

    #[test]
    fn malformed_headers_are_ignored() {
        for text in [
            "",
            "00",
            &GOOD[..54],
            &format!("{GOOD}-more"),
            &format!("{GOOD}0"),
            &format!("ff{}", &GOOD[2..]),
            &format!("cc{}.", &GOOD[2..]),
            &GOOD.to_uppercase(),
            &GOOD.replace('-', "_"),
            &GOOD.replace("0af7651916cd43dd8448eb211c80319c", &"0".repeat(32)),
            &GOOD.replace("b7ad6b7169203331", &"0".repeat(16)),
            &GOOD.replace("b7ad", "+7ad"),
        ] {
            assert!(
                TraceParent::from_headers(&headers(&[("traceparent", text)])).is_none(),
                "{text}"
            );
        }
        let twice = headers(&[("traceparent", GOOD), ("traceparent", GOOD)]);
        assert!(
            TraceParent::from_headers(&twice).is_none()
                && TraceParent::from_headers(&HeaderMap::new()).is_none()
        );
        // An invalid `tracestate` does not invalidate `traceparent`.
        let odd = headers(&[("traceparent", GOOD), ("tracestate", "no state")]);
        assert_eq!(
            TraceParent::from_headers(&odd).unwrap().context().unwrap().trace_state().header(),
            ""
        );
    }
}
