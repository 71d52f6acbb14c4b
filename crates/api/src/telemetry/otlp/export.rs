//! Exports spans to the OTLP collector on a dedicated thread, so that a slow collector never delays
//! a lock operation.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use opentelemetry::KeyValue;
use opentelemetry_otlp::{SpanExporter, WithExportConfig, WithTonicConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::resource::{EnvResourceDetector, TelemetryResourceDetector};
use opentelemetry_sdk::trace::{SpanData, SpanExporter as _};
use redlockd_redis::metrics::Metrics;
use tokio::runtime::Builder;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::transport::ClientTlsConfig;
use tracing::{info, warn};

/// Maximum number of spans queued for export. A full queue uses a few megabytes of memory.
const QUEUE_CAPACITY: usize = 8_192;

/// Maximum number of spans in one export request.
const MAX_BATCH_SIZE: usize = 512;

/// Pause after exporting a partial batch, which keeps the number of export requests low.
const EXPORT_INTERVAL: Duration = Duration::from_millis(500);

/// Timeout for exporting one batch, including retries. The exporter library limits each single
/// attempt.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(30);

/// Time allowed for exporting the remaining spans at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// A non-blocking handle to the thread that exports spans.
pub(super) struct SpanSender {
    queue: mpsc::Sender<SpanData>,
    metrics: Arc<Metrics>,
    ending: CancellationToken,
    ended: CancellationToken,
}

impl SpanSender {
    /// Starts the thread that exports to the collector at `endpoint`. `proxy` becomes the
    /// `service.instance.id`.
    pub(super) fn start(
        endpoint: String,
        proxy: String,
        metrics: Arc<Metrics>,
    ) -> std::io::Result<Self> {
        let (queue, spans) = mpsc::channel(QUEUE_CAPACITY);
        let ending = CancellationToken::new();
        let ended = CancellationToken::new();
        let sender =
            Self { queue, metrics: metrics.clone(), ending: ending.clone(), ended: ended.clone() };

        thread::Builder::new().name("traces".to_owned()).spawn(move || {
            let _ended = ended.drop_guard();
            let runtime = match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => runtime,
                Err(error) => {
                    return warn!(%error, "cannot start the trace exporter's runtime; traces will \
                        not be exported");
                }
            };

            runtime.block_on(async {
                let exporter = match exporter(endpoint, proxy) {
                    Ok(exporter) => exporter,
                    Err(error) => {
                        return warn!(%error, "cannot create the OTLP exporter; traces will not be \
                            exported");
                    }
                };
                tokio::select! {
                    () = send(exporter, spans, &ending, &metrics) => {}
                    () = async { ending.cancelled().await; sleep(SHUTDOWN_TIMEOUT).await } => {}
                }
            });
            // Dropping the runtime would wait for a pending DNS lookup.
            runtime.shutdown_background();
        })?;
        Ok(sender)
    }

    /// Queues a span for export. If the queue is full, the span is dropped and counted.
    pub(super) fn enqueue(&self, span: SpanData) {
        if self.queue.try_send(span).is_err() {
            self.metrics.spans_dropped(1);
        }
    }

    /// Exports the queued spans, waiting at most two seconds, and stops the thread.
    pub(super) async fn shutdown(&self) {
        self.ending.cancel();
        self.ended.cancelled().await;
    }
}

/// Builds the OTLP exporter, which requires a Tokio runtime. The standard `OTEL_*` variables
/// configure headers, timeout, compression and resource attributes.
fn exporter(
    endpoint: String,
    proxy: String,
) -> Result<SpanExporter, opentelemetry_otlp::ExporterBuildError> {
    let is_encrypted = endpoint.starts_with("https:");
    let mut builder = SpanExporter::builder().with_tonic().with_endpoint(endpoint);
    if is_encrypted {
        builder = builder.with_tls_config(ClientTlsConfig::new().with_enabled_roots());
    }

    let mut exporter = builder.build()?;
    exporter.set_resource(&resource(proxy));
    Ok(exporter)
}

fn resource(proxy: String) -> Resource {
    let ours = [
        KeyValue::new("service.name", "redlockd"),
        KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
        KeyValue::new("service.instance.id", proxy),
    ];
    let builder = Resource::builder_empty().with_attributes(ours).with_detectors(&[
        Box::new(TelemetryResourceDetector),
        Box::new(EnvResourceDetector::new()),
    ]);
    match std::env::var("OTEL_SERVICE_NAME") {
        Ok(name) if !name.is_empty() => builder.with_service_name(name).build(),
        _ => builder.build(),
    }
}

/// Exports batches of spans until shutdown has begun and the queue is empty.
async fn send(
    exporter: SpanExporter,
    mut spans: mpsc::Receiver<SpanData>,
    ending: &CancellationToken,
    metrics: &Metrics,
) {
    let mut batch = Vec::new();
    let mut is_failing = false;
    loop {
        tokio::select! {
            biased;
            count = spans.recv_many(&mut batch, MAX_BATCH_SIZE) => if count == 0 { return },
            () = ending.cancelled() => return,
        }

        let count = batch.len();
        let sent = timeout(EXPORT_TIMEOUT, exporter.export(std::mem::take(&mut batch))).await;
        let failure = match sent {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => Some(format!("the trace export timed out after {EXPORT_TIMEOUT:?}")),
        };

        metrics.spans_dropped(if failure.is_some() { count as u64 } else { 0 });
        match (&failure, is_failing) {
            (Some(why), false) => {
                warn!(%why, "cannot export traces to the collector; spans are dropped until it \
                    recovers")
            }
            (None, true) => info!("exporting traces to the collector works again"),
            _ => {}
        }
        is_failing = failure.is_some();

        if count < MAX_BATCH_SIZE {
            tokio::select! {
                () = sleep(EXPORT_INTERVAL) => {}
                () = ending.cancelled() => {}
            }
        }
    }
}
