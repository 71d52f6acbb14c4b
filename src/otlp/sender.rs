//! Brings spans to the collector, in a thread of its own: whatever becomes of them, no lock waits for it.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use opentelemetry::KeyValue;
use opentelemetry_otlp::{SpanExporter, WithExportConfig, WithTonicConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::resource::{EnvResourceDetector, TelemetryResourceDetector};
use opentelemetry_sdk::trace::{SpanData, SpanExporter as _};
use tokio::runtime::Builder;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::transport::ClientTlsConfig;
use tracing::{info, warn};

use crate::metrics::Metrics;

/// Spans that wait: a few megabytes.
const QUEUE: usize = 8_192;

/// Spans in one message.
const BATCH: usize = 512;

/// Between messages, so that they are few.
const PAUSE: Duration = Duration::from_millis(500);

/// For one message with all its repetitions, of which the library bounds each.
const LONGEST: Duration = Duration::from_secs(30);

/// What is left when the proxy ends has so long.
const LAST: Duration = Duration::from_secs(2);

/// Takes spans, and never waits.
pub(super) struct Sender {
    queue: mpsc::Sender<SpanData>,
    metrics: Arc<Metrics>,
    ending: CancellationToken,
    ended: CancellationToken,
}

impl Sender {
    /// To the collector at `endpoint`; `proxy` says who sends.
    pub fn start(endpoint: String, proxy: String, metrics: Arc<Metrics>) -> std::io::Result<Self> {
        let (queue, spans) = mpsc::channel(QUEUE);
        let (ending, ended) = (CancellationToken::new(), CancellationToken::new());
        let sender = Self { queue, metrics: metrics.clone(), ending: ending.clone(), ended: ended.clone() };
        thread::Builder::new().name("traces".to_owned()).spawn(move || {
            let _ended = ended.drop_guard();
            let runtime = match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => runtime,
                Err(error) => return warn!(%error, "traces can not be sent"),
            };
            runtime.block_on(async {
                let exporter = match exporter(endpoint, proxy) {
                    Ok(exporter) => exporter,
                    Err(error) => return warn!(%error, "traces can not be sent"),
                };
                tokio::select! {
                    () = send(exporter, spans, &ending, &metrics) => {}
                    () = async { ending.cancelled().await; sleep(LAST).await } => {}
                }
            });
        })?;
        Ok(sender)
    }

    /// One that finds no room is dropped.
    pub fn take(&self, span: SpanData) {
        if self.queue.try_send(span).is_err() {
            self.metrics.spans_dropped(1);
        }
    }

    /// Sends what is there, as far as a moment is enough for it.
    pub async fn end(&self) {
        self.ending.cancel();
        self.ended.cancelled().await;
    }
}

/// Within a runtime. The variables of OpenTelemetry say what else there is to say: headers, time-out, compression, resource.
fn exporter(endpoint: String, proxy: String) -> Result<SpanExporter, opentelemetry_otlp::ExporterBuildError> {
    let is_encrypted = endpoint.starts_with("https:");
    let builder = SpanExporter::builder().with_tonic().with_endpoint(endpoint);
    let mut exporter = match is_encrypted {
        true => builder.with_tls_config(ClientTlsConfig::new().with_enabled_roots()).build()?,
        false => builder.build()?,
    };
    exporter.set_resource(&resource(proxy));
    Ok(exporter)
}

fn resource(proxy: String) -> Resource {
    let ours = [
        KeyValue::new("service.name", "redlockd"),
        KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
        KeyValue::new("service.instance.id", proxy),
    ];
    let said = Resource::builder_empty()
        .with_attributes(ours)
        .with_detectors(&[Box::new(TelemetryResourceDetector), Box::new(EnvResourceDetector::new())]);
    match std::env::var("OTEL_SERVICE_NAME") {
        Ok(name) if !name.is_empty() => said.with_service_name(name).build(),
        _ => said.build(),
    }
}

/// Until there is nothing left when the proxy ends.
async fn send(exporter: SpanExporter, mut spans: mpsc::Receiver<SpanData>, ending: &CancellationToken, metrics: &Metrics) {
    let (mut batch, mut is_away) = (Vec::new(), false);
    loop {
        tokio::select! {
            biased;
            count = spans.recv_many(&mut batch, BATCH) => if count == 0 { return },
            () = ending.cancelled() => return,
        }
        let count = batch.len();
        let sent = timeout(LONGEST, exporter.export(std::mem::take(&mut batch))).await;
        let trouble = match sent {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => Some(format!("no answer within {LONGEST:?}")),
        };
        metrics.spans_dropped(if trouble.is_some() { count as u64 } else { 0 });
        match (&trouble, is_away) {
            (Some(why), false) => warn!(%why, "the collector takes no traces; they are dropped until it does"),
            (None, true) => info!("the collector takes traces again"),
            _ => {}
        }
        is_away = trouble.is_some();
        if count < BATCH {
            tokio::select! {
                () = sleep(PAUSE) => {}
                () = ending.cancelled() => {}
            }
        }
    }
}
