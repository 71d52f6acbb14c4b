//! OpenTelemetry tracing, exported over OTLP. A traced request has one server span and child spans
//! for its stages.
//!
//! By default, the caller's `traceparent` header decides whether a request is traced. Requests
//! without one are sampled at random.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::SystemTime;

use http::HeaderMap;
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::{
    SpanContext, SpanId, SpanKind, Status, TraceContextExt, TraceFlags, TraceId, TraceState,
};
use opentelemetry::{Context, InstrumentationScope, KeyValue};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{
    IdGenerator, RandomIdGenerator, Sampler, SamplingDecision, ShouldSample, SpanData, SpanEvents,
    SpanLinks,
};
use redlockd_cluster::trace::{SpanRecorder, Trace, TraceSpan};
use redlockd_redis::metrics::{Metrics, RequestOutcome, Rpc};
use redlockd_redis::node::time_and_random::Env;
use tokio::time::Instant;

mod export;

use export::SpanSender;

/// The rule that selects the requests to trace.
pub struct SamplingRule {
    /// The fraction of traces to sample.
    pub ratio: f64,
    /// Whether the sampled flag of a `traceparent` header takes precedence over `ratio`.
    pub follows_caller: bool,
}

impl SamplingRule {
    /// Creates a rule from the values of its fields.
    pub fn new(ratio: f64, follows_caller: bool) -> Self {
        Self { ratio, follows_caller }
    }
}

/// A tracer that samples requests and exports their spans to an OTLP collector.
pub struct Tracer {
    sampler: Sampler,
    follows_caller: bool,
    ids: RandomIdGenerator,
    scope: InstrumentationScope,
    env: Arc<dyn Env>,
    sender: SpanSender,
}

impl Tracer {
    /// Starts exporting spans to the collector at `endpoint`.
    ///
    /// `proxy` becomes the `service.instance.id`.
    pub fn start(
        endpoint: String,
        SamplingRule { ratio, follows_caller }: SamplingRule,
        proxy: String,
        env: Arc<dyn Env>,
        metrics: Arc<Metrics>,
    ) -> std::io::Result<Arc<Self>> {
        let scope = InstrumentationScope::builder("redlockd")
            .with_version(env!("CARGO_PKG_VERSION"))
            .build();
        let sampler = Sampler::TraceIdRatioBased(ratio);
        let sender = SpanSender::start(endpoint, proxy, metrics)?;

        Ok(Arc::new(Self {
            sampler,
            follows_caller,
            ids: RandomIdGenerator::default(),
            scope,
            env,
            sender,
        }))
    }

    /// Starts a trace for a request with these headers. The trace is inactive if the request is not
    /// sampled.
    pub(crate) fn trace_request(self: &Arc<Self>, headers: &HeaderMap, received: Instant) -> Trace {
        let Some(parent) = caller_span(headers) else { return self.sample(received, None) };
        let is_sampled = match self.follows_caller {
            true => parent.is_sampled(),
            false => self.is_in_sample(parent.trace_id()),
        };
        if is_sampled { self.start_trace(parent, received, None) } else { Trace::default() }
    }

    /// Starts a trace for one session message, if it is sampled. Each message gets its own trace,
    /// because a session can last indefinitely.
    pub(crate) fn trace_session_message(self: &Arc<Self>, received: Instant) -> Trace {
        self.sample(received, Some(Rpc::Session))
    }

    /// Exports the queued spans, waiting at most two seconds, and stops the exporter.
    pub async fn shutdown(&self) {
        self.sender.shutdown().await;
    }

    fn is_in_sample(&self, trace: TraceId) -> bool {
        self.sampler.should_sample(None, trace, "", &SpanKind::Server, &[], &[]).decision
            == SamplingDecision::RecordAndSample
    }

    fn sample(self: &Arc<Self>, received: Instant, stream_rpc: Option<Rpc>) -> Trace {
        let trace = self.ids.new_trace_id();
        if !self.is_in_sample(trace) {
            return Trace::default();
        }
        let root = SpanContext::new(
            trace,
            SpanId::INVALID,
            TraceFlags::SAMPLED,
            false,
            TraceState::default(),
        );
        self.start_trace(root, received, stream_rpc)
    }

    fn start_trace(
        self: &Arc<Self>,
        parent: SpanContext,
        received: Instant,
        stream_rpc: Option<Rpc>,
    ) -> Trace {
        Trace::new(Arc::new(RequestSpanRecorder {
            tracer: self.clone(),
            span_id: self.ids.new_span_id(),
            parent,
            stream_rpc,
            received: (received, self.env.wall_clock()),
            votes: AtomicU32::new(0),
        }))
    }
}

/// Returns the span that the W3C Trace Context headers name, or `None` if they are missing or invalid.
fn caller_span(headers: &HeaderMap) -> Option<SpanContext> {
    headers.get("traceparent")?;

    // HTTP defines a repeated header as a comma-separated list.
    let field = |name: &str| {
        let values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
        (name.to_owned(), Vec::from_iter(values).join(","))
    };
    let fields = HashMap::from(["traceparent", "tracestate"].map(field));

    let context = TraceContextPropagator::new().extract_with_context(&Context::new(), &fields);
    Some(context.span().span_context().clone()).filter(SpanContext::is_valid)
}

/// The span recorder of one sampled request. Spans are queued for export as they end.
struct RequestSpanRecorder {
    tracer: Arc<Tracer>,
    /// ID of the request's server span.
    span_id: SpanId,
    parent: SpanContext,
    /// The enclosing streaming RPC, if this request is a session message.
    stream_rpc: Option<Rpc>,
    /// The request's arrival time on the monotonic clock and on the wall clock.
    ///
    /// Span durations use the former, and span timestamps use the latter.
    received: (Instant, SystemTime),
    votes: AtomicU32,
}

/// The data of one trace span: its name, ID, parent, kind, attributes and status.
struct SpanFields {
    name: Cow<'static, str>,
    id: SpanId,
    parent: SpanId,
    kind: SpanKind,
    attributes: Vec<KeyValue>,
    status: Status,
}

impl RequestSpanRecorder {
    fn wall_clock(&self, at: Instant) -> SystemTime {
        let (received, wall_clock) = self.received;
        match at.checked_duration_since(received) {
            Some(later) => wall_clock + later,
            None => wall_clock - (received - at),
        }
    }

    /// Returns the span ID for voting round `number`, in which the proxy queries the Redis nodes.
    ///
    /// The ID is computed rather than stored, because the span of a slow node's reply can end after
    /// this parent span.
    fn votes_span_id(&self, number: u32) -> SpanId {
        let own = u64::from_be_bytes(self.span_id.to_bytes());
        SpanId::from(own.wrapping_add(1 + u64::from(number)))
    }

    fn child_span(&self, name: &'static str, attributes: Vec<KeyValue>) -> SpanFields {
        let id = self.tracer.ids.new_span_id();
        SpanFields {
            name: name.into(),
            id,
            parent: self.span_id,
            kind: SpanKind::Internal,
            attributes,
            status: Status::Unset,
        }
    }

    fn server_span(&self, rpc: Rpc, outcome: RequestOutcome) -> SpanFields {
        let method = method(self.stream_rpc.unwrap_or(rpc));
        let name = if self.stream_rpc.is_some() {
            format!("{method} {}", rpc.as_str())
        } else {
            method.clone()
        };

        let (code, is_server_error) = status_code(outcome);
        let mut attributes = vec![
            KeyValue::new("rpc.system.name", "grpc"),
            KeyValue::new("rpc.method", method),
            KeyValue::new("rpc.response.status_code", code),
            KeyValue::new("redlock.outcome", outcome.as_str()),
        ];
        if is_server_error {
            attributes.push(KeyValue::new("error.type", code));
        }

        let status = if is_server_error { Status::error("") } else { Status::Unset };
        SpanFields {
            name: name.into(),
            id: self.span_id,
            parent: self.parent.span_id(),
            kind: SpanKind::Server,
            attributes,
            status,
        }
    }
}

impl SpanRecorder for RequestSpanRecorder {
    fn votes_begin(&self) -> u32 {
        self.votes.fetch_add(1, Ordering::Relaxed)
    }

    fn ended(&self, part: TraceSpan<'_>, from: Instant, until: Instant) {
        let span = match part {
            TraceSpan::Call { rpc, outcome } => self.server_span(rpc, outcome),
            TraceSpan::WaitQueue => self.child_span("line", Vec::new()),
            TraceSpan::Token => self.child_span("token", Vec::new()),
            TraceSpan::Votes { number, outcome } => {
                let span = self
                    .child_span("votes", vec![KeyValue::new("redlock.outcome", outcome.as_str())]);
                SpanFields { id: self.votes_span_id(number), ..span }
            }
            TraceSpan::Vote { of, node, answer, is_known, sent } => {
                let node = node.to_owned();
                let answer = answer.to_owned();
                let status = if is_known { Status::Unset } else { Status::error(answer.clone()) };
                let mut attributes = vec![
                    KeyValue::new("redlock.node", node),
                    KeyValue::new("redlock.answer", answer),
                ];
                if let Some(sent) = sent {
                    let round_trip = until.saturating_duration_since(sent).as_secs_f64() * 1_000.0;
                    attributes.push(KeyValue::new("redlock.round_trip_ms", round_trip));
                }
                let parent = of.map_or(self.span_id, |number| self.votes_span_id(number));
                SpanFields { parent, status, ..self.child_span("vote", attributes) }
            }
        };

        let trace = self.parent.trace_id();
        let state = self.parent.trace_state().clone();
        self.tracer.sender.enqueue(SpanData {
            span_context: SpanContext::new(trace, span.id, TraceFlags::SAMPLED, false, state),
            parent_span_id: span.parent,
            parent_span_is_remote: matches!(part, TraceSpan::Call { .. })
                && self.parent.is_remote(),
            span_kind: span.kind,
            name: span.name,
            start_time: self.wall_clock(from),
            end_time: self.wall_clock(until),
            attributes: span.attributes,
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: span.status,
            instrumentation_scope: self.tracer.scope.clone(),
        });
    }
}

fn method(rpc: Rpc) -> String {
    let service = match rpc {
        Rpc::ListNodes
        | Rpc::WhoAmI
        | Rpc::Revoke
        | Rpc::ListWaits
        | Rpc::History
        | Rpc::Overview
        | Rpc::MoveNames => "OperatorService",
        _ => "LockService",
    };
    format!("redlock.v1.{service}/{}", rpc.as_str())
}

/// Returns the gRPC status name for an outcome, and whether OpenTelemetry's conventions count it as
/// a server error.
fn status_code(outcome: RequestOutcome) -> (&'static str, bool) {
    match outcome {
        RequestOutcome::InvalidArgument => ("INVALID_ARGUMENT", false),
        RequestOutcome::ResourceExhausted => ("RESOURCE_EXHAUSTED", false),
        RequestOutcome::Cancelled => ("CANCELLED", false),
        RequestOutcome::Deadlock => ("ABORTED", false),
        RequestOutcome::PermissionDenied => ("PERMISSION_DENIED", false),
        RequestOutcome::Unauthenticated => ("UNAUTHENTICATED", false),
        RequestOutcome::Unavailable => ("UNAVAILABLE", true),
        RequestOutcome::DeadlineExceeded => ("DEADLINE_EXCEEDED", true),
        RequestOutcome::Granted
        | RequestOutcome::Contended
        | RequestOutcome::Released
        | RequestOutcome::NotHeld
        | RequestOutcome::Renewed
        | RequestOutcome::Lost
        | RequestOutcome::Held
        | RequestOutcome::Free
        | RequestOutcome::Ok => ("OK", false),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARENT: (&str, &str) =
        ("traceparent", "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01");

    fn span_of(pairs: &[(&str, &str)]) -> Option<SpanContext> {
        let parse = |(name, value): &(&str, &str)| (name.parse().unwrap(), value.parse().unwrap());
        caller_span(&pairs.iter().map(parse).collect())
    }

    #[test]
    fn only_tracestate_may_be_repeated() {
        let span = span_of(&[PARENT, ("tracestate", "a=1"), ("tracestate", "b=2")]).unwrap();
        assert_eq!(span.trace_state().header(), "a=1,b=2");
        assert_eq!(span_of(&[PARENT, PARENT]), None);
    }
}
