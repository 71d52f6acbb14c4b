//! Validation of the trace export settings: the OTLP endpoint and the sample ratio.

use url::Url;

/// Validates an OTLP collector URL. `Err` describes the expected form without repeating the value.
pub(super) fn check_endpoint(text: &str) -> Result<(), &'static str> {
    let url = Url::parse(text)
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https") && url.has_host());
    let Some(url) = url else {
        return Err(
            "the value must be the URL of an OTLP/gRPC collector, such as http://collector:4317",
        );
    };

    let has_credentials = !url.username().is_empty() || url.password().is_some();
    if has_credentials || url.query().is_some() {
        return Err(
            "the collector URL must not contain credentials or a query string; pass these in the \
             OTEL_EXPORTER_OTLP_HEADERS variable",
        );
    }
    Ok(())
}

/// Parses a sample ratio. Returns `None` unless it is a number from 0 to 1.
pub(super) fn ratio(text: &str) -> Option<f64> {
    text.parse().ok().filter(|value| (0.0..=1.0).contains(value))
}
