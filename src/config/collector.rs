//! Where traces go, and of how many calls there are any.

use url::Url;

pub(super) const ENDPOINT: &str = "tracing.otlp_endpoint";
pub(super) const RATIO: &str = "tracing.sample_ratio";

/// Whether spans can be sent there; says what is expected.
pub(super) fn check_endpoint(text: &str) -> Result<(), &'static str> {
    let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https") && url.has_host());
    match url {
        None => Err("expected the URL of a collector that takes OTLP by gRPC, such as http://collector:4317"),
        Some(url) if !url.username().is_empty() || url.password().is_some() || url.query().is_some() => {
            Err("holds more than an address; what the collector has to know goes into the variable OTEL_EXPORTER_OTLP_HEADERS")
        }
        Some(_) => Ok(()),
    }
}

/// A part of all calls.
pub(super) fn ratio(text: &str) -> Option<f64> {
    text.parse().ok().filter(|ratio| (0.0..=1.0).contains(ratio))
}
