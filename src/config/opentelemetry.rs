//! Reads the standard OpenTelemetry environment variables as a fallback for the `tracing.*` keys.
//!
//! Platforms set these variables for all their programs, so an invalid value is ignored with a
//! warning and never prevents startup.

use super::keys::settings::{OTLP_ENDPOINT, SAMPLE_RATIO};
use super::layers::{Layers, Origin};
use super::trace_export::{check_endpoint, ratio};

const SAMPLER: &str = "OTEL_TRACES_SAMPLER";

// In each pair, the variable for traces overrides the general one.
const ENDPOINTS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"];
const PROTOCOLS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL"];

/// The sampler that `OTEL_TRACES_SAMPLER` and `OTEL_TRACES_SAMPLER_ARG` select.
pub(crate) struct OtelSampler {
    /// The fraction of traces to sample.
    ratio: f64,
    /// Whether the caller's sampling decision takes precedence over the ratio.
    pub(crate) is_parent_based: bool,
}

impl OtelSampler {
    /// Reads the variables with `get`. Returns `None` if the sampler is unset or not supported.
    pub(crate) fn from_variables(get: impl Fn(&'static str) -> Option<String>) -> Option<Self> {
        let name = non_blank(get(SAMPLER))?.to_ascii_lowercase();
        let root = name.strip_prefix("parentbased_");

        let ratio = match root.unwrap_or(&name) {
            "always_on" => 1.0,
            "always_off" => 0.0,
            "traceidratio" => match non_blank(get("OTEL_TRACES_SAMPLER_ARG")) {
                Some(text) => ratio(&text)?,
                None => 1.0,
            },
            _ => return None,
        };
        Some(Self { ratio, is_parent_based: root.is_some() })
    }
}

impl Layers {
    /// Uses the standard `OTEL_` environment variables for the tracing settings that are still
    /// unset. Call this after adding all other configuration sources.
    pub(crate) fn add_opentelemetry(&mut self, get: impl Fn(&str) -> Option<String>) {
        if !is_export_disabled(&get) {
            self.add_otel_endpoint(&get);
        }
        self.add_otel_sampler(&get);
    }

    fn add_otel_endpoint(&mut self, get: impl Fn(&str) -> Option<String>) {
        let Some((name, endpoint)) = first_set(ENDPOINTS, &get) else { return };

        if let Some((name, protocol)) = first_set(PROTOCOLS, &get)
            && !protocol.eq_ignore_ascii_case("grpc")
        {
            self.ignore(format!(
                "{name}: only the grpc protocol is supported for trace export; no traces are sent"
            ));
            return;
        }

        match check_endpoint(&endpoint) {
            Ok(()) => self.set_default(OTLP_ENDPOINT.path, endpoint, Origin::Variable(name.into())),
            Err(why) => self.ignore(format!("{name}: {why}; no traces are sent")),
        }
    }

    fn add_otel_sampler(&mut self, get: impl Fn(&str) -> Option<String>) {
        if non_blank(get(SAMPLER)).is_none() {
            return;
        }

        if let Some(sampler) = OtelSampler::from_variables(get) {
            let origin = Origin::Variable(SAMPLER.to_owned());
            self.set_default(SAMPLE_RATIO.path, sampler.ratio.to_string(), origin);
        } else {
            let warning = "ignoring OTEL_TRACES_SAMPLER: expected always_on, always_off, or \
                           traceidratio with OTEL_TRACES_SAMPLER_ARG from 0 to 1";
            self.ignore(warning.to_owned());
        }
    }
}

fn is_export_disabled(get: impl Fn(&str) -> Option<String>) -> bool {
    if non_blank(get("OTEL_SDK_DISABLED")).is_some_and(|text| text.eq_ignore_ascii_case("true")) {
        return true;
    }

    let Some(exporters) = non_blank(get("OTEL_TRACES_EXPORTER")) else { return false };
    !exporters.split(',').any(|exporter| exporter.trim().eq_ignore_ascii_case("otlp"))
}

/// Returns the name and the value of the first of these variables that is set.
fn first_set(names: [&str; 2], get: impl Fn(&str) -> Option<String>) -> Option<(&str, String)> {
    names.into_iter().find_map(|name| Some((name, non_blank(get(name))?)))
}

/// Trims the value of a variable. A blank value counts as unset.
fn non_blank(value: Option<String>) -> Option<String> {
    value.map(|text| text.trim().to_owned()).filter(|text| !text.is_empty())
}
