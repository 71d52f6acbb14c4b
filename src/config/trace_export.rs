//! Validation of the trace export settings: the OTLP endpoint and the sample ratio.

use url::Url;

pub(super) const ENDPOINT: &str = "tracing.otlp_endpoint";
pub(super) const RATIO: &str = "tracing.sample_ratio";

/// Validates an OTLP collector URL. `Err` describes the expected form without repeating the value.
pub(super) fn check_endpoint(text: &str) -> Result<(), &'static str> {
    let url = Url::parse(text)
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https") && url.has_host());
    match url {
        None => Err(
            "the value must be the URL of an OTLP/gRPC collector, such as http://collector:4317",
        ),
        Some(url)
            if !url.username().is_empty() || url.password().is_some() || url.query().is_some() =>
        {
            Err(
                "the collector URL must not contain credentials or a query string; pass these in the \
                 OTEL_EXPORTER_OTLP_HEADERS variable",
            )
        }
        Some(_) => Ok(()),
    }
}

/// Parses a sample ratio. Returns `None` unless it is a number from 0 to 1.
pub(super) fn ratio(text: &str) -> Option<f64> {
    text.parse().ok().filter(|value| (0.0..=1.0).contains(value))
}
