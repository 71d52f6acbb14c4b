//! Reads the standard OpenTelemetry environment variables as a fallback for the `tracing.*` keys.
//!
//! Platforms set these variables for all their programs, so an invalid value is ignored with a
//! warning and never prevents startup.

use super::layers::{Layers, Origin};
use super::trace_export::{ENDPOINT, RATIO, check_endpoint, ratio};

const SAMPLER: &str = "OTEL_TRACES_SAMPLER";

/// The sampler that `OTEL_TRACES_SAMPLER` and `OTEL_TRACES_SAMPLER_ARG` select.
pub(crate) struct OtelSampler {
    /// The fraction of traces to sample.
    ratio: f64,
    /// Whether the caller's sampling decision takes precedence over the ratio.
    pub is_parent_based: bool,
}

impl OtelSampler {
    /// Reads the variables with `get`. Returns `None` if the sampler is unset or not supported.
    pub(crate) fn from_variables(get: impl Fn(&'static str) -> Option<String>) -> Option<Self> {
        let get = |name| {
            get(name).map(|text| text.trim().to_ascii_lowercase()).filter(|text| !text.is_empty())
        };
        let name = get(SAMPLER)?;
        let root = name.strip_prefix("parentbased_");
        let ratio = match root.unwrap_or(&name) {
            "always_on" => 1.0,
            "always_off" => 0.0,
            "traceidratio" => {
                get("OTEL_TRACES_SAMPLER_ARG").map_or(Some(1.0), |text| ratio(&text))?
            }
            _ => return None,
        };
        Some(Self { ratio, is_parent_based: root.is_some() })
    }
}

impl Layers {
    /// Uses the standard `OTEL_` environment variables for the tracing settings that are still
    /// unset. Call this after adding all other configuration sources.
    pub fn add_opentelemetry(&mut self, get: impl Fn(&str) -> Option<String>) {
        let get = |name: &'static str| {
            get(name).map(|text| text.trim().to_owned()).filter(|text| !text.is_empty())
        };
        let first =
            |names: [&'static str; 2]| names.into_iter().find_map(|name| Some((name, get(name)?)));
        let is_off = get("OTEL_SDK_DISABLED").is_some_and(|text| text.eq_ignore_ascii_case("true"))
            || get("OTEL_TRACES_EXPORTER").is_some_and(|exporters| {
                !exporters.split(',').any(|exporter| exporter.trim().eq_ignore_ascii_case("otlp"))
            });
        if let Some((name, endpoint)) =
            first(["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"])
                .filter(|_| !is_off)
        {
            let protocol =
                first(["OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL"]);
            match (protocol.filter(|(_, protocol)| !protocol.eq_ignore_ascii_case("grpc")), check_endpoint(&endpoint)) {
                (Some((name, _)), _) => {
                    self.ignore(format!("{name}: only the grpc protocol is supported for trace export; no traces are sent"))
                }
                (None, Err(why)) => self.ignore(format!("{name}: {why}; no traces are sent")),
                (None, Ok(())) => self.set_default(ENDPOINT, endpoint, Origin::Variable(name.to_owned())),
            }
        }
        if get(SAMPLER).is_some() {
            match OtelSampler::from_variables(get) {
                Some(sampler) => self.set_default(RATIO, sampler.ratio.to_string(), Origin::Variable(SAMPLER.to_owned())),
                None => self.ignore(
                    "ignoring OTEL_TRACES_SAMPLER: expected always_on, always_off, or traceidratio with \
                         OTEL_TRACES_SAMPLER_ARG from 0 to 1"
                        .to_owned(),
                ),
            }
        }
    }
}
