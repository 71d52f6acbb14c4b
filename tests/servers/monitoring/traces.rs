//! Tests OpenTelemetry tracing against an in-process OTLP collector.

use std::assert_matches;
use std::collections::BTreeSet;
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::Span;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use redlockd::proto;
use tokio::net::TcpListener;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

use crate::api::session::client::RawSession;
use crate::support::*;

/// An OTLP trace service that stores each export request with its `authorization` header.
#[derive(Clone, Default)]
struct RecordingTraceService(Arc<Mutex<Vec<(String, ExportTraceServiceRequest)>>>);

#[tonic::async_trait]
impl TraceService for RecordingTraceService {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let authorization = request
            .metadata()
            .get("authorization")
            .map_or("", |authorization| authorization.to_str().unwrap())
            .to_owned();
        self.0.lock().unwrap().push((authorization, request.into_inner()));
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

/// An in-process OTLP/gRPC collector on a loopback port.
pub struct TraceCollector {
    pub url: String,
    exports: RecordingTraceService,
}

impl TraceCollector {
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let exports = RecordingTraceService::default();
        let service = TraceServiceServer::new(exports.clone());
        tokio::spawn(
            Server::builder().add_service(service).serve_with_incoming(TcpIncoming::from(listener)),
        );
        Self { url, exports }
    }

    /// Starts a proxy that exports to this collector. `ratio` is the sample ratio for requests
    /// without a sampling decision.
    async fn proxy(&self, cluster: &Cluster, ratio: &str) -> Proxy {
        let flags = ["--tracing-otlp-endpoint", &self.url, "--tracing-sample-ratio", ratio];
        cluster.proxy().flags(&flags).start().await
    }

    fn spans(&self) -> Vec<Span> {
        let exports = self.exports.0.lock().unwrap();
        let scopes = exports
            .iter()
            .flat_map(|(_, request)| &request.resource_spans)
            .flat_map(|resource| &resource.scope_spans);
        scopes.flat_map(|scope| &scope.spans).cloned().collect()
    }

    /// Waits until the trace of the span whose name ends in `name` has at least `size` spans, and
    /// returns it.
    async fn tree(&self, name: &str, size: usize) -> SpanTree {
        let complete_tree = || async {
            let spans = self.spans();
            let root = spans.iter().find(|span| span.name.ends_with(name))?.clone();
            let all: Vec<Span> =
                spans.into_iter().filter(|span| span.trace_id == root.trace_id).collect();
            (all.len() >= size).then_some(SpanTree { root, all })
        };
        until(&format!("{size} spans of {name}"), complete_tree).await
    }
}

struct SpanTree {
    root: Span,
    all: Vec<Span>,
}

impl SpanTree {
    fn children(&self, parent: &Span, name: &str) -> Vec<&Span> {
        self.all
            .iter()
            .filter(|span| span.parent_span_id == parent.span_id && span.name == name)
            .collect()
    }
}

/// Returns an attribute's value as a string, or an empty string if it is absent.
fn attribute(attributes: &[KeyValue], key: &str) -> String {
    let value = attributes
        .iter()
        .find(|pair| pair.key == key)
        .and_then(|pair| pair.value.as_ref()?.value.as_ref());
    match value {
        Some(Value::StringValue(text)) => text.clone(),
        Some(Value::DoubleValue(number)) => number.to_string(),
        Some(other) => panic!("{key} is {other:?}"),
        None => String::new(),
    }
}

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
const PARENT: &str = "b7ad6b7169203331";

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Wraps a message in a request with W3C trace context headers. `flags` is `01` for sampled and
/// `00` for unsampled.
fn with_traceparent<M>(message: M, flags: &str) -> Request<M> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert("traceparent", format!("00-{TRACE}-{PARENT}-{flags}").parse().unwrap());
    request.metadata_mut().insert("tracestate", "shop=7".parse().unwrap());
    request
}

#[tokio::test]
async fn acquire_joins_the_callers_trace_with_a_span_per_vote() {
    let mut cluster = Deployment::nodes(5).patient().bootstrap().await;
    let collector = TraceCollector::start().await;
    let proxy = collector.proxy(&cluster, "0").await;

    let dead = cluster.nodes[3].address();
    cluster.nodes[3].kill();
    proxy.wait_for_voting(4).await;

    let request_id: &[u8] = b"a planted request id";
    let request = proto::AcquireRequest {
        wait: seconds(5),
        request_id: request_id.to_vec().into(),
        ..request_for("orders/42")
    };
    let response =
        proxy.client().await.acquire(with_traceparent(request, "01")).await.unwrap().into_inner();
    let Some(proto::acquire_response::Outcome::Granted(lock)) = response.outcome else {
        panic!("{response:?}")
    };

    let tree = collector.tree("LockService/Acquire", 9).await;
    let root = &tree.root;
    assert_eq!(hex(&root.trace_id), TRACE);
    assert_eq!(hex(&root.parent_span_id), PARENT);
    assert_eq!(root.trace_state, "shop=7");
    assert_eq!(&*root.name, "redlock.v1.LockService/Acquire");
    assert_eq!(root.kind(), SpanKind::Server);
    for (key, value) in [
        ("rpc.system.name", "grpc"),
        ("rpc.method", "redlock.v1.LockService/Acquire"),
        ("rpc.response.status_code", "OK"),
        ("redlock.outcome", "granted"),
    ] {
        assert_eq!(attribute(&root.attributes, key), value);
    }

    let [queueing, votes, token] = ["line", "votes", "token"].map(|name| {
        let found = tree.children(root, name);
        assert_eq!(found.len(), 1, "{name} in {:#?}", tree.all);
        found[0]
    });
    let start = |span: &Span| span.start_time_unix_nano;
    let end = |span: &Span| span.end_time_unix_nano;
    assert!(start(root) <= start(queueing));
    assert!(end(queueing) <= start(votes), "queueing precedes the votes");
    assert!(start(votes) < end(votes));
    assert_eq!(end(votes), start(token), "the token is requested once a quorum has voted");
    assert!(start(token) < end(token));
    assert!(end(token) <= end(root));

    let vote_spans = tree.children(votes, "vote");
    let nodes: BTreeSet<String> =
        vote_spans.iter().map(|vote| attribute(&vote.attributes, "redlock.node")).collect();
    assert_eq!(vote_spans.len(), 5);
    assert_eq!(nodes, cluster.nodes.iter().map(Redis::address).collect());
    for vote in vote_spans {
        let [node, answer, round_trip] =
            ["redlock.node", "redlock.answer", "redlock.round_trip_ms"]
                .map(|key| attribute(&vote.attributes, key));
        let is_fault = vote.status.as_ref().is_some_and(|status| status.code == 2);
        assert_eq!(answer == "yes", node != dead, "{vote:?}");
        assert_eq!(is_fault, node == dead, "{vote:?}");
        assert!(node == dead || round_trip.parse::<f64>().unwrap() > 0.0, "{vote:?}");
    }

    let exported = format!("{:?}", collector.exports.0.lock().unwrap());
    assert_contains(&exported, &["redlockd", "service.instance.id"]);
    for planted in ["orders/42", "\"test\"", "planted", &*lock.lock_id] {
        assert!(!exported.contains(planted), "{planted} is in {exported}");
    }
}

#[tokio::test]
async fn caller_sampling_decision_overrides_the_sample_ratio() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let collector = TraceCollector::start().await;
    let mut never = collector.proxy(&cluster, "0").await;
    let mut always = collector.proxy(&cluster, "1").await;

    let get = |name: &str| proto::GetRequest { name: name.to_owned(), ..Default::default() };
    let mut malformed = with_traceparent(get("a"), "01");
    malformed
        .metadata_mut()
        .insert("traceparent", format!("00-{TRACE}-0000000000000000-01").parse().unwrap());

    let mut client = never.client().await;
    client.get(get("a")).await.unwrap();
    client.get(with_traceparent(get("a"), "00")).await.unwrap();
    client.get(malformed).await.unwrap();

    let mut client = always.client().await;
    client.get(with_traceparent(get("a"), "00")).await.unwrap();
    granted(&mut client, request_for("a")).await;
    let refused =
        client.acquire(with_traceparent(request_for("a"), "01")).await.unwrap().into_inner();
    assert_matches!(refused.outcome, Some(proto::acquire_response::Outcome::Contended(_)));
    drop(client);

    // Shut the proxies down, which flushes all their spans.
    for proxy in [&mut never, &mut always] {
        proxy.process.signal(Signal::SIGTERM);
        proxy.process.wait_for_exit().await;
    }

    let spans = collector.spans();
    let root =
        spans.iter().find(|span| hex(&span.parent_span_id) == PARENT).expect("the refused one");
    assert_eq!(attribute(&root.attributes, "redlock.outcome"), "contended");
    assert_eq!(attribute(&root.attributes, "rpc.response.status_code"), "OK", "it is an answer");

    assert!(spans.iter().all(|span| !span.name.ends_with("/Get")), "{spans:#?}");
    let sampled =
        spans.iter().find(|span| span.name.ends_with("/Acquire") && hex(&span.trace_id) != TRACE);
    assert!(sampled.unwrap().parent_span_id.is_empty(), "it begins a trace");
    let tokens = spans.iter().filter(|span| span.name == "token").count();
    assert_eq!(tokens, 1, "a refused request needs no token");
}

#[tokio::test]
async fn every_rpc_has_a_span_per_node_reply() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let collector = TraceCollector::start().await;
    let proxy = collector.proxy(&cluster, "1").await;
    let mut client = proxy.client().await;

    let lock_id = granted(&mut client, request_for("a")).await.lock_id;
    check(&mut client, &lock_id).await;
    renew(&mut client, &lock_id, seconds(10)).await;
    get(&mut client, "a").await;
    client.list(proto::ListRequest::default()).await.unwrap();
    release(&mut client, &lock_id).await;

    for name in ["Check", "Renew", "Get", "List", "Release"] {
        let tree = collector.tree(&format!("LockService/{name}"), 4).await;
        let votes = tree.children(&tree.root, "vote");
        // If one node replies late, a release also writes a tombstone to each node.
        let max_votes = if name == "Release" { 6 } else { 3 };
        assert!((3..=max_votes).contains(&votes.len()), "{name}: {:#?}", tree.all);
        assert!(votes.iter().all(|vote| !attribute(&vote.attributes, "redlock.answer").is_empty()));
    }

    let mut session = RawSession::open(&proxy).await;
    let lease = session.acquire(request_for("b"));
    session.granted(lease).await;
    let tree = collector.tree("LockService/Session Acquire", 6).await;
    assert_eq!(tree.children(tree.children(&tree.root, "votes")[0], "vote").len(), 3);
    assert_eq!(attribute(&tree.root.attributes, "rpc.method"), "redlock.v1.LockService/Session");
}

/// Deployment platforms set the standard `OTEL_*` variables for every program that they run.
#[tokio::test]
async fn otel_variables_are_applied_and_their_secrets_are_not_logged() {
    let cluster = Deployment::nodes(3).patient().counter_server().bootstrap().await;
    let collector = TraceCollector::start().await;
    let listen = format!("127.0.0.1:{}", free_port());
    let log = tempfile::NamedTempFile::new().unwrap();
    let server = format!("http://{listen}");

    let mut proxy = redlockd();
    proxy.args(["serve", "--listen", &listen, "--metrics-listen", "127.0.0.1:0"]);
    proxy.args(["--nodes-urls", &cluster.urls().join(",")]);
    proxy.args(["--fencing-url", &cluster.counter().url()]);
    proxy.args(["--log-level", "trace"]);
    for (name, value) in [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", &*collector.url),
        ("OTEL_EXPORTER_OTLP_HEADERS", "authorization=Bearer%20planted"),
        ("OTEL_TRACES_SAMPLER", "parentbased_always_on"),
        ("OTEL_SERVICE_NAME", "locks"),
    ] {
        proxy.env(name, value);
    }
    let _proxy = Process::spawn(proxy.stdout(Stdio::null()).stderr(log.reopen().unwrap()));

    until("a lock", || async {
        let output = redlockd().args(["acquire", "a", "--server", &server]).output().unwrap();
        output.status.success().then_some(())
    })
    .await;
    collector.tree("/Acquire", 5).await;

    let exports = collector.exports.0.lock().unwrap();
    let resource = exports[0].1.resource_spans[0].resource.as_ref().unwrap();
    assert_eq!(&*exports[0].0, "Bearer planted");
    assert_eq!(&*attribute(&resource.attributes, "service.name"), "locks");

    let log = std::fs::read_to_string(log.path()).unwrap();
    assert!(log.len() > 1_000, "{log}");
    assert!(!log.contains("planted"), "{log}");
}

/// Only the `parentbased_` samplers follow the caller's sampling decision.
#[tokio::test]
async fn samplers_that_are_not_parent_based_ignore_the_caller() {
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    for (sampler, flags, is_traced) in [
        ("always_off", "01", false),
        ("parentbased_always_off", "01", true),
        ("always_on", "00", true),
    ] {
        let collector = TraceCollector::start().await;
        let listen = format!("127.0.0.1:{}", free_port());
        let mut proxy = redlockd();
        proxy.args(["serve", "--listen", &listen, "--metrics-listen", "127.0.0.1:0"]);
        proxy.args(["--nodes-urls", &cluster.nodes[0].url(), "--drain-delay", "0s"]);
        proxy
            .env("OTEL_EXPORTER_OTLP_ENDPOINT", &collector.url)
            .env("OTEL_TRACES_SAMPLER", sampler);
        let mut proxy = Process::spawn(proxy.stdout(Stdio::null()).stderr(Stdio::null()));

        until("a response", || async {
            let mut client =
                proto::lock_service_client::LockServiceClient::connect(format!("http://{listen}"))
                    .await
                    .ok()?;
            let request = proto::GetRequest { name: "a".to_owned(), ..Default::default() };
            client.get(with_traceparent(request, flags)).await.ok()
        })
        .await;

        // The proxy exports its remaining spans before it exits.
        proxy.signal(Signal::SIGTERM);
        proxy.wait_for_exit().await;
        assert_eq!(!collector.spans().is_empty(), is_traced, "{sampler}");
    }
}

/// The last spans are still buffered when the proxy receives SIGTERM.
#[tokio::test]
async fn shutdown_flushes_pending_spans() {
    let cluster = Deployment::nodes(3).patient().flags(&["--drain-delay", "0s"]).bootstrap().await;
    let collector = TraceCollector::start().await;
    let mut proxy = collector.proxy(&cluster, "1").await;

    let mut client = proxy.client().await;
    for number in 0..20 {
        granted(&mut client, request_for(&number.to_string())).await;
    }
    drop(client);

    proxy.process.signal(Signal::SIGTERM);
    proxy.process.wait_for_exit().await;

    let acquires = collector.spans().iter().filter(|span| span.name.ends_with("/Acquire")).count();
    assert_eq!(acquires, 20);
}

/// Covers a collector that accepts connections but never responds, and a port with no listener.
#[tokio::test]
async fn unavailable_collector_only_drops_spans() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let silent_collector = std::net::TcpListener::bind("127.0.0.1:0").unwrap();

    for address in
        [silent_collector.local_addr().unwrap().to_string(), format!("127.0.0.1:{}", free_port())]
    {
        let url = format!("http://{address}");
        let mut proxy = cluster
            .proxy()
            .flags(&["--tracing-otlp-endpoint", &url, "--tracing-sample-ratio", "1"])
            .flags(&["--drain-delay", "0s", "--drain-timeout", "10s"])
            .start()
            .await;
        let mut client = proxy.client().await;
        let before = proxy.resident_kib();

        // Produce twice as many spans as the export queue holds.
        let callers = (0..64).map(|caller| {
            let mut client = client.clone();
            async move {
                for _ in 0..25 {
                    let lock_id =
                        granted(&mut client, request_for(&caller.to_string())).await.lock_id;
                    assert_eq!(
                        release(&mut client, &lock_id).await,
                        proto::ReleaseOutcome::Released
                    );
                }
            }
        });
        futures::future::join_all(callers).await;

        let dropped = proxy.metric("redlock_spans_dropped_total").await;
        assert!(dropped > 2_000.0, "{dropped} spans were dropped");
        let growth = proxy.resident_kib().saturating_sub(before);
        assert!(growth < 64 * 1024, "{growth} KiB more");
        granted(&mut client, request_for(&address)).await;
        drop(client);

        let shutdown_started = Instant::now();
        proxy.process.signal(Signal::SIGTERM);
        proxy.process.wait_for_exit().await;
        assert!(
            shutdown_started.elapsed() < Duration::from_secs(8),
            "it waited {:?} for a collector that takes nothing",
            shutdown_started.elapsed()
        );
        assert!(!proxy.log().contains("graceful shutdown timed out"), "{}", proxy.log());
    }
}
