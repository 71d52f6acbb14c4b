//! Tests the permission checks of every RPC and session message, for authorized, unauthorized and
//! unauthenticated clients.

use std::assert_matches;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt;
use nix::sys::signal::Signal;
use prost::Message;
use redlockd::client::{AcquireError, Client, LossReason};
use redlockd::proto::session_request::Message as ClientMessage;
use redlockd::proto::session_response::Message as ProxyMessage;
use redlockd::proto::{self, SessionRequest};
use sha2::{Digest, Sha256};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::{path_str, tls_flags};
use crate::support::certificates::Certificates;
use crate::support::*;

/// The authentication or permission that a request requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequiredAccess {
    Nothing,
    Identity,
    Lock,
    See,
    Force,
    Operate,
}

const RPC_REQUIREMENTS: [(&str, RequiredAccess); 22] = [
    ("Acquire", RequiredAccess::Lock),
    ("Release", RequiredAccess::Identity),
    ("Renew", RequiredAccess::Lock),
    ("RenewBatch", RequiredAccess::Lock),
    ("CallBatch", RequiredAccess::Lock),
    ("Check", RequiredAccess::Identity),
    ("Get", RequiredAccess::See),
    ("List", RequiredAccess::See),
    ("Watch", RequiredAccess::See),
    // Each session message is authorized separately.
    ("Session", RequiredAccess::Nothing),
    ("ListNodes", RequiredAccess::Operate),
    ("WhoAmI", RequiredAccess::Nothing),
    ("Revoke", RequiredAccess::Force),
    ("ListWaits", RequiredAccess::See),
    ("History", RequiredAccess::See),
    ("Overview", RequiredAccess::See),
    ("MoveNames", RequiredAccess::Operate),
    ("SetNodes", RequiredAccess::Operate),
    ("SetLimits", RequiredAccess::Operate),
    ("ConfirmStopped", RequiredAccess::Operate),
    ("EndQuarantine", RequiredAccess::Operate),
    ("ChangeHold", RequiredAccess::Force),
];

/// Access required by each session message. `renew` needs none because it can only refer to the
/// session's own leases; a separate test covers losing the permission.
const SESSION_MESSAGE_REQUIREMENTS: [(&str, RequiredAccess); 8] = [
    ("open", RequiredAccess::Nothing),
    ("acquire", RequiredAccess::Lock),
    ("adopt", RequiredAccess::Lock),
    ("release", RequiredAccess::Nothing),
    ("renew", RequiredAccess::Nothing),
    ("cancel", RequiredAccess::Nothing),
    ("keep_alive", RequiredAccess::Nothing),
    ("close", RequiredAccess::Nothing),
];

/// Test clients: the identity name, its entries in the access file, and the requirements it meets
/// for `orders/1`.
const CALLERS: [(&str, &str, &[RequiredAccess]); 5] = [
    ("", "", &[RequiredAccess::Nothing]),
    ("unknown", "", &[RequiredAccess::Nothing]),
    (
        "public",
        "see = [\"public/*\"]\nlock = [\"orders\"]",
        &[RequiredAccess::Nothing, RequiredAccess::Identity],
    ),
    (
        "worker",
        "lock = [\"orders/*\"]",
        &[
            RequiredAccess::Nothing,
            RequiredAccess::Identity,
            RequiredAccess::Lock,
            RequiredAccess::See,
        ],
    ),
    (
        "oncall",
        "operate = true\nforce = [\"orders/*\"]",
        &[
            RequiredAccess::Nothing,
            RequiredAccess::Identity,
            RequiredAccess::Force,
            RequiredAccess::Operate,
        ],
    ),
];

/// A temporary access file, with a token file for each test identity.
pub struct AccessFixture {
    directory: tempfile::TempDir,
}

impl AccessFixture {
    pub fn new() -> Self {
        let access = Self { directory: tempfile::tempdir().unwrap() };
        CALLERS.iter().for_each(|(name, ..)| {
            std::fs::write(access.token(name), format!("rlt_{name}\n")).unwrap()
        });
        access.write(&CALLERS.map(|(name, permissions, _)| (name, permissions)));
        access
    }

    /// Replaces the access file with one table per `(identity, permissions)` entry.
    pub fn write(&self, callers: &[(&str, &str)]) {
        let table = |(name, permissions): &(&str, &str)| {
            let hash: String = Sha256::digest(format!("rlt_{name}"))
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect();
            format!("[{name}]\ntokens = [\"sha256:{hash} 2026-12 of a test\"]\n{permissions}\n")
        };
        let text: String =
            callers.iter().filter(|(_, permissions)| !permissions.is_empty()).map(table).collect();

        // Replace the file atomically, as Kubernetes does.
        let new = self.directory.path().join("new");
        std::fs::write(&new, text).unwrap();
        std::fs::rename(&new, self.file()).unwrap();
    }

    pub fn file(&self) -> PathBuf {
        self.directory.path().join("access.toml")
    }

    pub fn token(&self, name: &str) -> PathBuf {
        self.directory.path().join(format!("{name}.token"))
    }

    fn proxy_builder(&self, cluster: &Cluster) -> ProxyBuilder {
        cluster.proxy().flags(&["--access-file", path_str(&self.file())])
    }

    /// Starts a proxy with this access file and `flags`, and waits until every node can vote.
    pub async fn proxy(&self, cluster: &Cluster, flags: &[&str]) -> Proxy {
        self.proxy_builder(cluster).flags(flags).start().await
    }

    /// Runs a client command with the token of `caller`, or without a token if `caller` is empty.
    pub fn run_as(&self, proxy: &Proxy, caller: &str, args: &[&str]) -> CommandOutput {
        let token = self.token(caller);
        let token: &[&str] =
            if caller.is_empty() { &[] } else { &["--token-file", token.to_str().unwrap()] };
        let (command, rest) = args.split_first().unwrap();
        redlockd()
            .arg(command)
            .args(["--server", &proxy.url()])
            .args(token)
            .args(rest)
            .output()
            .unwrap()
            .into()
    }
}

/// A gRPC channel that adds a bearer token to every request.
pub type TokenChannel = InterceptedService<
    Channel,
    Box<dyn FnMut(Request<()>) -> Result<Request<()>, Status> + Send + Sync>,
>;

pub fn token_channel(channel: &Channel, caller: &'static str) -> TokenChannel {
    let add_token = move |mut request: Request<()>| {
        if !caller.is_empty() {
            request
                .metadata_mut()
                .insert("authorization", format!("Bearer rlt_{caller}").parse().unwrap());
        }
        Ok(request)
    };
    InterceptedService::new(channel.clone(), Box::new(add_token))
}

const NAME: &str = "orders/1";

/// Converts the error of one call in a batch to a status.
fn batch_error(code: u32, message: String) -> Status {
    assert_ne!(code, Code::Unauthenticated as u32, "an unknown caller fails the whole batch");
    Status::new((code as i32).into(), message)
}

async fn call(channel: TokenChannel, method: &str, lock_id: &str) -> Result<(), Status> {
    let name = NAME.to_owned();
    let lock_id = lock_id.to_owned();
    if method == "RenewBatch" {
        let renewals =
            vec![proto::RenewRequest { lock_id, ttl: seconds(60), ..Default::default() }];
        let response = proto::batch_service_client::BatchServiceClient::new(channel)
            .renew_batch(proto::RenewBatchRequest { renewals })
            .await?;
        return match response.into_inner().results.remove(0).outcome {
            Some(proto::renew_result::Outcome::Failed(failed)) => {
                Err(batch_error(failed.code, failed.message))
            }
            _ => Ok(()),
        };
    }

    if method == "CallBatch" {
        // A request for several names gets `must_queue` without an attempt, but not before its
        // permissions are checked.
        let acquire = proto::AcquireRequest {
            more_names: vec!["orders/2".to_owned()],
            mode: proto::LockMode::All.into(),
            wait: seconds(60),
            ..request_for(&name)
        };
        let call = proto::Call { request: Some(proto::call::Request::Acquire(acquire)) };
        let response = proto::call_batch_service_client::CallBatchServiceClient::new(channel)
            .call_batch(proto::CallBatchRequest { calls: vec![call] })
            .await?;
        return match response.into_inner().results.remove(0).outcome {
            Some(proto::call_result::Outcome::Failed(failed)) => {
                Err(batch_error(failed.code, failed.message))
            }
            _ => Ok(()),
        };
    }

    if method == "ChangeHold" {
        let request = proto::ChangeHoldRequest { name, hold_for: seconds(1), ..Default::default() };
        return proto::hold_service_client::HoldServiceClient::new(channel)
            .change_hold(request)
            .await
            .map(drop);
    }

    if method == "ConfirmStopped" {
        let request = proto::ConfirmStoppedRequest { node: "n1".to_owned(), ..Default::default() };
        return proto::recovery_service_client::RecoveryServiceClient::new(channel)
            .confirm_stopped(request)
            .await
            .map(drop);
    }

    if method == "EndQuarantine" {
        return proto::quarantine_service_client::QuarantineServiceClient::new(channel)
            .end_quarantine(proto::EndQuarantineRequest::default())
            .await
            .map(drop);
    }

    if method.starts_with("Set") {
        let mut client = proto::settings_service_client::SettingsServiceClient::new(channel);
        let dry_run = true;
        let nodes = vec!["n1".to_owned()];
        return match method {
            "SetNodes" => client
                .set_nodes(proto::SetNodesRequest { nodes, dry_run, ..Default::default() })
                .await
                .map(drop),
            _ => client
                .set_limits(proto::SetLimitsRequest {
                    max_ttl: seconds(60),
                    dry_run,
                    ..Default::default()
                })
                .await
                .map(drop),
        };
    }

    if ["ListNodes", "WhoAmI", "Revoke", "ListWaits", "History", "Overview", "MoveNames"]
        .contains(&method)
    {
        return call_operator_service(channel, method).await;
    }
    call_lock_service(channel, method, lock_id).await
}

async fn call_operator_service(channel: TokenChannel, method: &str) -> Result<(), Status> {
    let name = NAME.to_owned();
    let mut client = proto::operator_service_client::OperatorServiceClient::new(channel);

    match method {
        "ListWaits" => {
            let request =
                proto::ListWaitsRequest { prefix: "orders/".to_owned(), ..Default::default() };
            client.list_waits(request).await.map(drop)
        }
        "History" => {
            let scope = Some(proto::history_request::Scope::Name(name));
            client.history(proto::HistoryRequest { scope, limit: 0 }).await.map(drop)
        }
        "ListNodes" => client.list_nodes(proto::ListNodesRequest {}).await.map(drop),
        "Revoke" => {
            let request =
                proto::RevokeRequest { name, reason: "a test".to_owned(), ..Default::default() };
            client.revoke(request).await.map(drop)
        }
        // The prefix is already in this group, so nothing migrates.
        "MoveNames" => {
            let prefix = "orders/".to_owned();
            let group = "default".to_owned();
            client
                .move_names(proto::MoveNamesRequest { prefix, group, ..Default::default() })
                .await
                .map(drop)
        }
        "Overview" => {
            let request =
                proto::OverviewRequest { prefix: "orders/".to_owned(), ..Default::default() };
            client.overview(request).await.map(drop)
        }
        _ => client.who_am_i(proto::WhoAmIRequest {}).await.map(drop),
    }
}

async fn call_lock_service(
    channel: TokenChannel,
    method: &str,
    lock_id: String,
) -> Result<(), Status> {
    let name = NAME.to_owned();
    let mut client = proto::lock_service_client::LockServiceClient::new(channel);

    match method {
        "Acquire" => client
            .acquire(proto::AcquireRequest { name, ttl: seconds(60), ..Default::default() })
            .await
            .map(drop),
        "Release" => {
            client.release(proto::ReleaseRequest { lock_id, ..Default::default() }).await.map(drop)
        }
        "Renew" => client
            .renew(proto::RenewRequest { lock_id, ttl: seconds(60), ..Default::default() })
            .await
            .map(drop),
        "Check" => client.check(proto::CheckRequest { lock_id }).await.map(drop),
        "Get" => client.get(proto::GetRequest { name, ..Default::default() }).await.map(drop),
        "List" => client
            .list(proto::ListRequest { prefix: "orders/".to_owned(), ..Default::default() })
            .await
            .map(drop),
        "Watch" => {
            let scope = Some(proto::watch_request::Scope::Name(name));
            client.watch(proto::WatchRequest { scope }).await.map(drop)
        }
        "Session" => client.session(futures::stream::pending()).await.map(drop),
        other => panic!("{other} has no test request"),
    }
}

/// Sends one session message and converts a failure response to a gRPC status. `NOT_FOUND` counts
/// as success.
async fn send_session_message(
    channel: TokenChannel,
    message: &str,
    lock_id: &str,
) -> Result<(), Status> {
    let request =
        proto::AcquireRequest { name: NAME.to_owned(), ttl: seconds(60), ..Default::default() };
    let message = match message {
        "open" => ClientMessage::Open(proto::SessionOpen::default()),
        "acquire" => {
            ClientMessage::Acquire(proto::SessionAcquire { request: Some(request), max_hold: None })
        }
        "adopt" => ClientMessage::Adopt(proto::SessionAdopt {
            lock_id: lock_id.to_owned(),
            ttl: seconds(60),
            ..Default::default()
        }),
        "release" => {
            ClientMessage::Release(proto::SessionRelease { lease: 7, ..Default::default() })
        }
        "renew" => {
            ClientMessage::Renew(proto::SessionRenew { lease: 7, ttl: None, ..Default::default() })
        }
        "cancel" => ClientMessage::Cancel(proto::SessionCancel { acquire: 7 }),
        "keep_alive" => ClientMessage::KeepAlive(proto::SessionKeepAlive {}),
        "close" => ClientMessage::Close(proto::SessionClose {}),
        other => panic!("{other} has no test request"),
    };

    // Some messages get no response, so follow up with one that always does.
    let renewal = ClientMessage::Renew(proto::SessionRenew { lease: 7, ..Default::default() });
    let messages = [(8, message), (9, renewal)];
    let messages = messages.map(|(seq, message)| SessionRequest { seq, message: Some(message) });
    let requests = futures::stream::iter(messages).chain(futures::stream::pending());

    let mut client = proto::lock_service_client::LockServiceClient::new(channel);
    let mut responses = client.session(requests).await?.into_inner();
    match responses.message().await?.and_then(|response| response.message) {
        Some(ProxyMessage::Failed(failed)) if failed.code != Code::NotFound as u32 => {
            Err(Status::new((failed.code as i32).into(), failed.message))
        }
        _ => Ok(()),
    }
}

fn assert_access_decision(
    caller: &str,
    what: &str,
    permitted: &[RequiredAccess],
    required: RequiredAccess,
    response: Result<(), Status>,
) {
    let code = response.as_ref().map_or_else(Status::code, |()| Code::Ok);
    let expected = match permitted {
        _ if permitted.contains(&required) => Code::Ok,
        [RequiredAccess::Nothing] => Code::Unauthenticated,
        _ => Code::PermissionDenied,
    };
    assert_eq!(code, expected, "{what} by {caller:?}: {response:?}");

    if let (Code::PermissionDenied, Err(status)) = (code, response) {
        let right = format!("{required:?}").to_lowercase();
        assert_contains(status.message(), &[caller, &right]);
        assert!(
            required == RequiredAccess::Operate || status.message().contains("orders/"),
            "{status:?}"
        );
        assert!(
            !status.message().contains("public/") && !status.message().contains('*'),
            "no patterns: {status:?}"
        );
    }
}

#[tokio::test]
async fn every_rpc_and_session_message_checks_permissions() {
    let cluster = Deployment::nodes(3).named_nodes().patient().bootstrap().await;
    let access = AccessFixture::new();
    let proxy = access.proxy(&cluster, &[]).await;

    let (methods, messages) = rpc_and_message_names();
    assert_eq!(
        methods,
        RPC_REQUIREMENTS.map(|(name, _)| name.to_owned()).into(),
        "each needs an entry in the table"
    );
    assert_eq!(
        messages,
        SESSION_MESSAGE_REQUIREMENTS.map(|(name, _)| name.to_owned()).into(),
        "each needs an entry in the table"
    );

    let channel = proxy.channel().await;
    let output = access.run_as(&proxy, "worker", &["acquire", NAME, "-q", "--ttl", "1m"]);
    assert_eq!(output.code, 0, "{}", output.stderr);
    let lock_id = output.stdout.trim();

    for (caller, _, permitted) in CALLERS {
        for (method, required) in RPC_REQUIREMENTS {
            let response = call(token_channel(&channel, caller), method, lock_id).await;
            assert_access_decision(caller, method, permitted, required, response);
        }
        for (message, required) in SESSION_MESSAGE_REQUIREMENTS {
            let response =
                send_session_message(token_channel(&channel, caller), message, lock_id).await;
            assert_access_decision(caller, message, permitted, required, response);
        }
    }

    assert!(proxy.metric("redlock_access_refusals_total{enforced=\"true\"}").await >= 20.0);
    assert!(proxy.metric("redlock_access_version").await > 0.0);
    assert_eq!(proxy.http_get("/readyz").await.0, 200, "probes show nothing");
    for secret in ["rlt_", "sha256:"] {
        assert!(!proxy.log().contains(secret), "{secret}");
        assert!(!proxy.scrape().await.contains(secret), "{secret}");
    }
}

/// Returns the names of all RPCs and all session messages in the protobuf schema.
fn rpc_and_message_names() -> (BTreeSet<String>, BTreeSet<String>) {
    let files = prost_types::FileDescriptorSet::decode(proto::DESCRIPTORS).unwrap().file;
    let methods = files.iter().flat_map(|file| &file.service).flat_map(|service| &service.method);
    let session = files
        .iter()
        .flat_map(|file| &file.message_type)
        .find(|message| message.name() == "SessionRequest")
        .unwrap();
    let messages = session.field.iter().filter(|field| field.oneof_index.is_some());
    (
        methods.map(|method| method.name().to_owned()).collect(),
        messages.map(|field| field.name().to_owned()).collect(),
    )
}

#[tokio::test]
async fn removed_permission_applies_on_reload_without_affecting_others() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let access = AccessFixture::new();
    let proxy = access.proxy(&cluster, &["--log-level", "trace"]).await;
    let client = |caller| Client::builder([proxy.url()]).token_file(access.token(caller)).connect();
    let worker = client("worker").await.unwrap();
    let other = client("public").await.unwrap();

    let stop = Arc::new(AtomicBool::new(false));
    let load = tokio::spawn({
        let stop = stop.clone();
        async move {
            let mut cycles = 0;
            while !stop.load(Ordering::Relaxed) {
                let lease = other.lock("orders").acquire().await.expect("every acquire succeeds");
                lease.release().await.expect("every release succeeds");
                cycles += 1;
            }
            other.shutdown().await;
            cycles
        }
    });

    let lease = worker.lock(NAME).ttl(Duration::from_secs(10)).acquire().await.unwrap();
    let reload_until_logged = |text: &'static str| {
        let proxy = &proxy;
        until(text, move || async move {
            proxy.process.signal(Signal::SIGHUP);
            tokio::time::sleep(Duration::from_millis(50)).await;
            proxy.log().contains(text).then_some(())
        })
    };

    std::fs::write(access.file(), "[worker]\nlock = [\"orders/*\"").unwrap();
    reload_until_logged("cannot reload the access file").await;
    let second =
        worker.lock("orders/2").acquire().await.expect("the previous access file still applies");
    second.release().await.unwrap();

    access.write(&[("worker", "lock = [\"orders/2\"]"), ("public", "lock = [\"orders\"]")]);
    reload_until_logged("reloaded the access file").await;
    let refusal = worker.lock(NAME).acquire().await;
    assert_matches!(&refusal, Err(AcquireError::NotAllowed(why)) if why.contains(NAME));

    let lost = tokio::time::timeout(TEST_TIMEOUT, lease.lost())
        .await
        .expect("the holder is notified of the loss");
    assert_eq!(lost.reason, LossReason::Refused, "{lost}");
    assert_contains(&lost.detail, &["no longer permits this client"]);

    stop.store(true, Ordering::Relaxed);
    assert!(load.await.unwrap() > 3);
    worker.shutdown().await;
    assert!(!proxy.log().contains("rlt_worker"), "not even at `trace`");
}

#[tokio::test]
async fn list_watch_and_history_show_only_visible_locks() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let access = AccessFixture::new();
    access.write(&[
        ("worker", "lock = [\"*\"]"),
        ("public", "see = [\"b/*\", \"d\"]"),
        ("oncall", "operate = true"),
    ]);
    let proxy = access.proxy(&cluster, &[]).await;

    let channel = proxy.channel().await;
    let mut public =
        proto::lock_service_client::LockServiceClient::new(token_channel(&channel, "public"));
    let mut events = public.watch(proto::WatchRequest::default()).await.unwrap().into_inner();
    // A gap comes first if the subscriptions take more than a second.
    let mut marker = proto::WatchResponse::default();
    while marker.kind() != proto::WatchEventKind::Complete {
        marker =
            tokio::time::timeout(TEST_TIMEOUT, events.message()).await.unwrap().unwrap().unwrap();
    }
    assert_contains(&marker.detail, &["permission to see"]);

    for name in ["a", "b/1", "b/2", "c", "d"] {
        assert_eq!(access.run_as(&proxy, "worker", &["acquire", name, "--ttl", "1m"]).code, 0);
    }
    let mut seen = Vec::new();
    while seen.len() < 3 {
        seen.push(events.message().await.unwrap().unwrap().name);
    }
    assert_eq!(seen, ["b/1", "b/2", "d"]);

    let mut listed = Vec::new();
    let mut page_token = String::new();
    loop {
        let page = public
            .list(proto::ListRequest { page_size: 1, page_token, ..Default::default() })
            .await
            .unwrap()
            .into_inner();
        assert!(page.restricted);
        listed.extend(page.locks.into_iter().map(|lock| lock.name));
        page_token = page.next_page_token;
        if page_token.is_empty() {
            break;
        }
    }
    assert_eq!(listed, ["b/1", "b/2", "d"]);

    let mut operator = proto::operator_service_client::OperatorServiceClient::new(token_channel(
        &channel, "public",
    ));
    let history = operator.history(proto::HistoryRequest::default()).await.unwrap().into_inner();
    assert!(history.restricted);
    assert_eq!(
        history.events.into_iter().map(|event| event.name).collect::<Vec<_>>(),
        ["b/1", "b/2", "d"]
    );

    let all = access.run_as(&proxy, "worker", &["list"]);
    assert_eq!(all.stdout.matches("b/").count(), 2, "{}", all.stdout);
    assert!(!all.stderr.contains("permission to see"), "{}", all.stderr);

    let restricted = access.run_as(&proxy, "public", &["list"]);
    assert_eq!(restricted.code, 0);
    assert_contains(&restricted.stderr, &["permission to see"]);
    assert_eq!(access.run_as(&proxy, "oncall", &["list"]).code, 77);
}

#[tokio::test]
async fn protected_metrics_require_the_operate_permission() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let access = AccessFixture::new();
    let proxy =
        access.proxy_builder(&cluster).flags(&["--access-protect-metrics", "true"]).spawn().await;
    proxy.ready().await;

    let get = |path: &str, caller: &str| -> (String, String) {
        let url = format!("http://{}{path}", proxy.http);
        let mut curl = Command::new("curl");
        curl.args(["-s", "--noproxy", "*", "-w", "\n%{http_code}", &url]);
        if !caller.is_empty() {
            curl.args(["-H", &format!("Authorization: Bearer rlt_{caller}")]);
        }
        let output: CommandOutput = curl.output().unwrap().into();
        let (text, code) = output.stdout.rsplit_once('\n').unwrap();
        (code.to_owned(), text.to_owned())
    };

    for path in ["/metrics", "/readyz?verbose"] {
        let codes = ["", "unknown", "worker", "oncall"].map(|caller| get(path, caller).0);
        assert_eq!(codes, ["401", "401", "403", "200"], "{path}");
        assert_contains(&get(path, "worker").1, &["worker lacks the `operate` permission"]);
    }

    for probe in ["/livez", "/readyz"] {
        assert_eq!(get(probe, "").0, "200", "{probe} needs no credentials");
    }
    assert_contains(&get("/metrics", "oncall").1, &["redlock_build_info"]);
}

#[tokio::test]
async fn commands_report_the_identity_and_the_missing_permission() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let access = AccessFixture::new();
    let proxy = access.proxy(&cluster, &[]).await;

    let cases: [(&str, &[&str], i32, &[&str]); 8] = [
        ("worker", &["whoami"], 0, &["worker", "orders/*"]),
        ("unknown", &["whoami"], 77, &["unknown", "token"]),
        ("worker", &["run", NAME, "--", "true"], 0, &[]),
        ("public", &["run", NAME, "--", "true"], 77, &["public", "`lock`", NAME]),
        ("", &["run", NAME, "--", "true"], 77, &["present a token"]),
        ("public", &["acquire", NAME], 77, &["PERMISSION_DENIED", "`lock`", NAME]),
        ("unknown", &["get", NAME], 77, &["UNAUTHENTICATED", "token"]),
        ("worker", &["nodes"], 77, &["`operate`"]),
    ];
    for (caller, args, code, fragments) in cases {
        let output = access.run_as(&proxy, caller, args);
        assert_eq!(output.code, code, "{caller} {args:?}: {}", output.stderr);
        assert_contains(&format!("{}{}", output.stdout, output.stderr), fragments);
    }

    let unenforced = access.proxy(&cluster, &["--access-enforce", "false"]).await;
    assert_eq!(access.run_as(&unenforced, "", &["acquire", "x", "--ttl", "1m"]).code, 0);
    assert_contains(&unenforced.log(), &["access.enforce is false", "authentication required"]);
    assert!(unenforced.metric("redlock_access_refusals_total{enforced=\"false\"}").await >= 1.0);

    let can = |args: &[&str]| -> CommandOutput {
        redlockd().arg("can").args(args).arg("--access").arg(access.file()).output().unwrap().into()
    };
    for (args, code, fragments) in [
        (&["worker", "lock", NAME][..], 0, &["worker may lock", "orders/*"][..]),
        (&["worker", "lock", "order"], 1, &["may not", "closest pattern", "orders/*"]),
        (&["oncall", "operate"], 0, &["may operate"]),
        (&["nobody", "lock", "a"], 64, &["no identity", "nobody"]),
        (&["worker", "lock"], 64, &["a lock name is required"]),
    ] {
        let output = can(args);
        assert_eq!(output.code, code, "{args:?}: {}", output.stderr);
        assert_contains(&format!("{}{}", output.stdout, output.stderr), fragments);
    }

    let token: CommandOutput =
        redlockd().args(["token", "ci \"runners\""]).output().unwrap().into();
    let line = token.stderr.lines().find(|line| line.starts_with("tokens")).unwrap();
    std::fs::write(access.file(), format!("[ci]\nlock = [\"*\"]\n{line}\n")).unwrap();
    std::fs::write(access.token("ci"), &token.stdout).unwrap();
    let other = access.proxy(&cluster, &[]).await;
    assert_contains(&access.run_as(&other, "ci", &["whoami"]).stdout, &["ci"]);
}

/// The proxy must report the error and exit before it serves any request.
#[tokio::test]
async fn invalid_access_file_is_rejected_at_startup() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let access = AccessFixture::new();

    let serve = |args: &[&str]| -> CommandOutput {
        redlockd()
            .arg("serve")
            .args(["--metrics-listen", "127.0.0.1:0"])
            .args(["--nodes-urls", &cluster.urls().join(",")])
            .args(["--access-file", path_str(&access.file())])
            .args(args)
            .output()
            .unwrap()
            .into()
    };
    assert_eq!(serve(&["--check-config"]).code, 0);

    // This address is reserved for documentation, and `--check-config` does not bind it.
    let plain = serve(&["--check-config", "--listen", "192.0.2.1:50051"]);
    assert_eq!(plain.code, 64, "{}", plain.stderr);
    assert_contains(&plain.stderr, &["tokens", "plaintext connections", "plaintext-tokens"]);

    std::fs::write(access.file(), "[worker]\nlocks = []").unwrap();
    for args in [&["--check-config"][..], &["--listen", "127.0.0.1:0"]] {
        let output = serve(args);
        assert_eq!(output.code, 64, "{}", output.stderr);
        assert_contains(&output.stderr, &["access.toml", "[worker] locks", "unknown key"]);
    }
}

/// Checks authentication from a non-Rust client: with a certificate, a token, both, a wrong token
/// and no credentials.
#[tokio::test]
#[ignore = "slow"]
async fn python_client_authenticates_with_a_certificate_or_a_token() {
    if !toolchains::has_venv() {
        return;
    }

    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let access = AccessFixture::new();
    let files = Certificates::new();
    let cert = files.file("client.pem");
    let key = files.file("client-key.pem");
    files.sign("worker.internal", &cert, &key);

    let mut text = std::fs::read_to_string(access.file()).unwrap();
    text.push_str("[machine]\ncertificates = [\"dns:worker.internal\"]\nlock = [\"machines/*\"]\n");
    std::fs::write(access.file(), text).unwrap();
    let proxy = access
        .proxy_builder(&cluster)
        .flags(&tls_flags(&files))
        .flags(&["--tls-client-ca-file", path_str(&files.ca)])
        .start()
        .await;

    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/servers/api/access/caller.py");
    let acquire = |name: &str, args: &[&str]| -> CommandOutput {
        Command::new(toolchains::VENV_PYTHON)
            .arg(&script)
            .args([&proxy.grpc.to_string(), path_str(&files.ca), name])
            .args(args)
            .output()
            .unwrap()
            .into()
    };

    let certificate = ["--cert", path_str(&cert), "--key", path_str(&key)];
    let token = ["--token", "rlt_worker"];
    let both = [&certificate[..], &token].concat();
    let cases: [(&str, &[&str], &str); 5] = [
        ("machines/1", &certificate, "granted"),
        ("orders/1", &token, "granted"),
        // A token takes precedence over a certificate.
        ("machines/2", &both, "PERMISSION_DENIED"),
        ("orders/2", &["--token", "rlt_x"], "UNAUTHENTICATED"),
        ("orders/3", &[], "UNAUTHENTICATED"),
    ];

    for (name, args, expected) in cases {
        let output = acquire(name, args);
        assert_eq!(output.code, 0, "{}", output.stderr);
        assert_eq!(output.stdout.trim(), expected, "{args:?}");
    }
}
