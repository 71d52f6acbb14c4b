//! Tests the permission checks of every RPC and session message, for authorized, unauthorized and
//! unauthenticated clients.

use std::collections::BTreeMap;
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

const RPC_REQUIREMENTS: [(&str, RequiredAccess); 21] = [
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
    folder: tempfile::TempDir,
}

impl AccessFixture {
    pub fn new() -> Self {
        let access = Self { folder: tempfile::tempdir().unwrap() };
        CALLERS.iter().for_each(|(name, ..)| {
            std::fs::write(access.token(name), format!("rlt_{name}\n")).unwrap()
        });
        access.write(&CALLERS.map(|(name, rights, _)| (name, rights)));
        access
    }

    /// Replaces the access file with one table per `(identity, permissions)` entry.
    pub fn write(&self, callers: &[(&str, &str)]) {
        let table = |(name, rights): &(&str, &str)| {
            let hash: String = Sha256::digest(format!("rlt_{name}"))
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect();
            format!("[{name}]\ntokens = [\"sha256:{hash} 2026-12 of a test\"]\n{rights}\n")
        };
        let text: String =
            callers.iter().filter(|(_, rights)| !rights.is_empty()).map(table).collect();
        // Replace the file atomically, as Kubernetes does.
        let new = self.folder.path().join("new");
        std::fs::write(&new, text).unwrap();
        std::fs::rename(&new, self.file()).unwrap();
    }

    pub fn file(&self) -> PathBuf {
        self.folder.path().join("access.toml")
    }

    pub fn token(&self, name: &str) -> PathBuf {
        self.folder.path().join(format!("{name}.token"))
    }

    fn flags(&self) -> [String; 2] {
        ["--access-file".to_owned(), self.file().to_str().unwrap().to_owned()]
    }

    pub async fn proxy(&self, cluster: &Cluster, more: &[&str]) -> Proxy {
        let flags = self.flags();
        let flags: Vec<&str> =
            flags.iter().map(String::as_str).chain(more.iter().copied()).collect();
        Proxy::start(cluster, &flags).await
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

pub fn calls(channel: &Channel, caller: &'static str) -> TokenChannel {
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

async fn call(calls: TokenChannel, method: &str, lock_id: &str) -> Result<(), Status> {
    let (name, lock_id) = (NAME.to_owned(), lock_id.to_owned());
    if method == "RenewBatch" {
        let renewals =
            vec![proto::RenewRequest { lock_id, ttl: seconds(60), ..Default::default() }];
        let response = proto::batch_service_client::BatchServiceClient::new(calls)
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
        let response = proto::call_batch_service_client::CallBatchServiceClient::new(calls)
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
        return proto::hold_service_client::HoldServiceClient::new(calls)
            .change_hold(request)
            .await
            .map(drop);
    }
    if method == "ConfirmStopped" {
        let request = proto::ConfirmStoppedRequest { node: "n1".to_owned(), ..Default::default() };
        return proto::recovery_service_client::RecoveryServiceClient::new(calls)
            .confirm_stopped(request)
            .await
            .map(drop);
    }
    if method.starts_with("Set") {
        let (mut client, dry_run) =
            (proto::settings_service_client::SettingsServiceClient::new(calls), true);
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
        return call_operator_service(calls, method).await;
    }
    call_lock_service(calls, method, lock_id).await
}

async fn call_operator_service(calls: TokenChannel, method: &str) -> Result<(), Status> {
    let name = NAME.to_owned();
    let mut client = proto::operator_service_client::OperatorServiceClient::new(calls);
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
            let (prefix, group) = ("orders/".to_owned(), "default".to_owned());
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
    calls: TokenChannel,
    method: &str,
    lock_id: String,
) -> Result<(), Status> {
    let name = NAME.to_owned();
    let mut client = proto::lock_service_client::LockServiceClient::new(calls);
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
        other => panic!("{other} is not tried"),
    }
}

/// Sends one session message and converts a failure response to a gRPC status. `NOT_FOUND` counts
/// as success.
async fn send_session_message(
    calls: TokenChannel,
    message: &str,
    lock_id: &str,
) -> Result<(), Status> {
    let request =
        proto::AcquireRequest { name: NAME.to_owned(), ttl: seconds(60), ..Default::default() };
    let what = match message {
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
        other => panic!("{other} is not tried"),
    };
    // Some messages get no response, so follow up with one that always does.
    let messages = [
        (8, what),
        (
            9,
            ClientMessage::Renew(proto::SessionRenew { lease: 7, ttl: None, ..Default::default() }),
        ),
    ];
    let messages = messages.map(|(seq, message)| SessionRequest { seq, message: Some(message) });
    let requests = futures::stream::iter(messages).chain(futures::stream::pending());
    let mut client = proto::lock_service_client::LockServiceClient::new(calls);
    let mut answers = client.session(requests).await?.into_inner();
    match answers.message().await?.and_then(|answer| answer.message) {
        Some(ProxyMessage::Failed(failed)) if failed.code != Code::NotFound as u32 => {
            Err(Status::new((failed.code as i32).into(), failed.message))
        }
        _ => Ok(()),
    }
}

fn assert_access_decision(
    caller: &str,
    what: &str,
    has: &[RequiredAccess],
    needs: RequiredAccess,
    answer: Result<(), Status>,
) {
    let code = answer.as_ref().map_or_else(Status::code, |()| Code::Ok);
    let expected = match has {
        _ if has.contains(&needs) => Code::Ok,
        [RequiredAccess::Nothing] => Code::Unauthenticated,
        _ => Code::PermissionDenied,
    };
    assert_eq!(code, expected, "{what} by {caller:?}: {answer:?}");
    if let (Code::PermissionDenied, Err(status)) = (code, answer) {
        let right = format!("{needs:?}").to_lowercase();
        assert_contains(status.message(), &[caller, &right]);
        assert!(
            needs == RequiredAccess::Operate || status.message().contains("orders/"),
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
    let (cluster, access) = (Cluster::start(3), AccessFixture::new());
    let proxy = access.proxy(&cluster, &[]).await;
    let (methods, messages) = rpc_and_message_names();
    assert_eq!(
        methods,
        RPC_REQUIREMENTS.map(|(name, _)| name.to_owned()).into(),
        "each has its line"
    );
    assert_eq!(
        messages,
        SESSION_MESSAGE_REQUIREMENTS.map(|(name, _)| name.to_owned()).into(),
        "each has its line"
    );

    let channel = proxy.channel().await;
    let ran = access.run_as(&proxy, "worker", &["acquire", NAME, "-q", "--ttl", "1m"]);
    assert_eq!(ran.code, 0, "{}", ran.stderr);
    let lock_id = ran.stdout.trim();
    for (caller, _, has) in CALLERS {
        for (method, needs) in RPC_REQUIREMENTS {
            assert_access_decision(
                caller,
                method,
                has,
                needs,
                call(calls(&channel, caller), method, lock_id).await,
            );
        }
        for (message, needs) in SESSION_MESSAGE_REQUIREMENTS {
            assert_access_decision(
                caller,
                message,
                has,
                needs,
                send_session_message(calls(&channel, caller), message, lock_id).await,
            );
        }
    }
    assert!(proxy.metric("redlock_access_refusals_total{enforced=\"true\"}").await >= 20.0);
    assert!(proxy.metric("redlock_access_version").await > 0.0);
    assert_eq!(proxy.http_get("/readyz").await.0, 200, "probes show nothing");
    for secret in ["rlt_", "sha256:"] {
        assert!(
            !proxy.log().contains(secret) && !proxy.scrape().await.contains(secret),
            "{secret}"
        );
    }
}

/// Returns the names of all RPCs and all session messages in the protobuf schema.
fn rpc_and_message_names()
-> (std::collections::BTreeSet<String>, std::collections::BTreeSet<String>) {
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
    let (cluster, access) = (Cluster::start(3), AccessFixture::new());
    let proxy = access.proxy(&cluster, &["--log-level", "trace"]).await;
    let client = |caller| Client::builder([proxy.url()]).token_file(access.token(caller)).connect();
    let (worker, other) = (client("worker").await.unwrap(), client("public").await.unwrap());
    let stop = Arc::new(AtomicBool::new(false));
    let load = tokio::spawn({
        let stop = stop.clone();
        async move {
            let mut pairs = 0;
            while !stop.load(Ordering::Relaxed) {
                other
                    .lock("orders")
                    .acquire()
                    .await
                    .expect("every acquire succeeds")
                    .release()
                    .await
                    .expect("every release succeeds");
                pairs += 1;
            }
            other.shutdown().await;
            pairs
        }
    });
    let lease = worker.lock(NAME).ttl(Duration::from_secs(10)).acquire().await.unwrap();
    let changed = |word: &'static str| {
        let proxy = &proxy;
        until(word, move || async move {
            proxy.process.signal(Signal::SIGHUP);
            tokio::time::sleep(Duration::from_millis(50)).await;
            proxy.log().contains(word).then_some(())
        })
    };
    std::fs::write(access.file(), "[worker]\nlock = [\"orders/*\"").unwrap();
    changed("cannot reload the access file").await;
    worker
        .lock("orders/2")
        .acquire()
        .await
        .expect("the one from before is in force")
        .release()
        .await
        .unwrap();

    access.write(&[("worker", "lock = [\"orders/2\"]"), ("public", "lock = [\"orders\"]")]);
    changed("reloaded the access file").await;
    let refusal = worker.lock(NAME).acquire().await;
    assert!(
        matches!(&refusal, Err(AcquireError::NotAllowed(why)) if why.contains(NAME)),
        "{refusal:?}"
    );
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
    let (cluster, access) = (Cluster::start(3), AccessFixture::new());
    access.write(&[
        ("worker", "lock = [\"*\"]"),
        ("public", "see = [\"b/*\", \"d\"]"),
        ("oncall", "operate = true"),
    ]);
    let proxy = access.proxy(&cluster, &[]).await;
    let channel = proxy.channel().await;
    let mut public = proto::lock_service_client::LockServiceClient::new(calls(&channel, "public"));
    let mut events = public.watch(proto::WatchRequest::default()).await.unwrap().into_inner();
    let first = events.message().await.unwrap().unwrap();
    assert_eq!(first.kind(), proto::WatchEventKind::Complete);
    assert_contains(&first.detail, &["permission to see"]);
    for name in ["a", "b/1", "b/2", "c", "d"] {
        assert_eq!(access.run_as(&proxy, "worker", &["acquire", name, "--ttl", "1m"]).code, 0);
    }
    let mut seen = Vec::new();
    while seen.len() < 3 {
        seen.push(events.message().await.unwrap().unwrap().name);
    }
    assert_eq!(seen, ["b/1", "b/2", "d"]);

    let (mut listed, mut page_token) = (Vec::new(), String::new());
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
    let mut operator =
        proto::operator_service_client::OperatorServiceClient::new(calls(&channel, "public"));
    let past = operator.history(proto::HistoryRequest::default()).await.unwrap().into_inner();
    assert!(past.restricted);
    assert_eq!(
        past.events.into_iter().map(|event| event.name).collect::<Vec<_>>(),
        ["b/1", "b/2", "d"]
    );
    let all = access.run_as(&proxy, "worker", &["list"]);
    assert_eq!(
        (all.stdout.matches("b/").count(), all.stderr.contains("permission to see")),
        (2, false),
        "{}",
        all.stdout
    );
    let some = access.run_as(&proxy, "public", &["list"]);
    assert_eq!(some.code, 0);
    assert_contains(&some.stderr, &["permission to see"]);
    assert_eq!(access.run_as(&proxy, "oncall", &["list"]).code, 77);
}

#[tokio::test]
async fn protected_metrics_require_the_operate_permission() {
    let (cluster, access) = (Cluster::start(3), AccessFixture::new());
    let proxy = access.proxy(&cluster, &["--access-protect-metrics", "true"]).await;
    let get = |path: &str, caller: &str| -> (String, String) {
        let url = format!("http://{}{path}", proxy.http);
        let mut curl = Command::new("curl");
        curl.args(["-s", "--noproxy", "*", "-w", "\n%{http_code}", &url]);
        if !caller.is_empty() {
            curl.args(["-H", &format!("Authorization: Bearer rlt_{caller}")]);
        }
        let ran: CommandOutput = curl.output().unwrap().into();
        let (text, code) = ran.stdout.rsplit_once('\n').unwrap();
        (code.to_owned(), text.to_owned())
    };
    for path in ["/metrics", "/readyz?verbose"] {
        let codes = ["", "unknown", "worker", "oncall"].map(|caller| get(path, caller).0);
        assert_eq!(codes, ["401", "401", "403", "200"], "{path}");
        assert_contains(&get(path, "worker").1, &["worker lacks the `operate` permission"]);
    }
    assert_eq!([get("/livez", "").0, get("/readyz", "").0], ["200", "200"], "probes show nothing");
    assert_contains(&get("/metrics", "oncall").1, &["redlock_build_info"]);
}

#[tokio::test]
async fn commands_report_the_identity_and_the_missing_permission() {
    let (cluster, access) = (Cluster::start(3), AccessFixture::new());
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
    for (caller, args, code, words) in cases {
        let ran = access.run_as(&proxy, caller, args);
        assert_eq!(ran.code, code, "{caller} {args:?}: {}", ran.stderr);
        assert_contains(&format!("{}{}", ran.stdout, ran.stderr), words);
    }

    let dry = access.proxy(&cluster, &["--access-enforce", "false"]).await;
    assert_eq!(access.run_as(&dry, "", &["acquire", "x", "--ttl", "1m"]).code, 0);
    assert_contains(&dry.log(), &["access.enforce is false", "authentication required"]);
    assert!(dry.metric("redlock_access_refusals_total{enforced=\"false\"}").await >= 1.0);

    let can = |args: &[&str]| -> CommandOutput {
        redlockd().arg("can").args(args).arg("--access").arg(access.file()).output().unwrap().into()
    };
    for (args, code, words) in [
        (&["worker", "lock", NAME][..], 0, &["worker may lock", "orders/*"][..]),
        (&["worker", "lock", "order"], 1, &["may not", "closest pattern", "orders/*"]),
        (&["oncall", "operate"], 0, &["may operate"]),
        (&["nobody", "lock", "a"], 64, &["no identity", "nobody"]),
        (&["worker", "lock"], 64, &["a lock name is required"]),
    ] {
        let ran = can(args);
        assert_eq!(ran.code, code, "{args:?}: {}", ran.stderr);
        assert_contains(&format!("{}{}", ran.stdout, ran.stderr), words);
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
    let (cluster, access) = (Cluster::start(3), AccessFixture::new());
    let serve = |args: &[&str]| -> CommandOutput {
        let servers = ["--nodes-urls", &cluster.urls().join(",")].map(str::to_owned);
        redlockd()
            .arg("serve")
            .args(["--metrics-listen", "127.0.0.1:0"])
            .args(servers)
            .args(access.flags())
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
        let ran = serve(args);
        assert_eq!(ran.code, 64, "{}", ran.stderr);
        assert_contains(&ran.stderr, &["access.toml", "[worker] locks", "unknown key"]);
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

    let (cluster, access, files) = (Cluster::start(3), AccessFixture::new(), Certificates::new());
    let (cert, key) = (files.file("client.pem"), files.file("client-key.pem"));
    files.sign("worker.internal", &cert, &key);
    let mut text = std::fs::read_to_string(access.file()).unwrap();
    text.push_str("[machine]\ncertificates = [\"dns:worker.internal\"]\nlock = [\"machines/*\"]\n");
    std::fs::write(access.file(), text).unwrap();
    let path = |path: &Path| path.to_str().unwrap().to_owned();
    let tls = [
        "--tls-cert-file",
        &path(&files.cert),
        "--tls-key-file",
        &path(&files.key),
        "--tls-client-ca-file",
        &path(&files.ca),
    ]
    .map(str::to_owned);
    let proxy = access.proxy(&cluster, &tls.each_ref().map(String::as_str)).await;
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/servers/api/access/caller.py");
    let acquire = |name: &str, args: &[String]| -> CommandOutput {
        let always = [proxy.grpc.to_string(), path(&files.ca), name.to_owned()];
        Command::new(toolchains::VENV_PYTHON)
            .arg(&script)
            .args(always)
            .args(args)
            .output()
            .unwrap()
            .into()
    };
    let certificate = ["--cert".to_owned(), path(&cert), "--key".to_owned(), path(&key)];
    let token = |token: &str| ["--token".to_owned(), token.to_owned()];
    let cases: BTreeMap<&str, (&str, Vec<String>)> = [
        ("1 certificate", ("machines/1", certificate.to_vec())),
        ("2 token", ("orders/1", token("rlt_worker").to_vec())),
        (
            "3 token before certificate",
            ("machines/2", [&certificate[..], &token("rlt_worker")].concat()),
        ),
        ("4 wrong token", ("orders/2", token("rlt_x").to_vec())),
        ("5 nothing", ("orders/3", Vec::new())),
    ]
    .into();
    let codes: Vec<String> = cases
        .values()
        .map(|(name, args)| {
            let ran = acquire(name, args);
            assert_eq!(ran.code, 0, "{}", ran.stderr);
            ran.stdout.trim().to_owned()
        })
        .collect();
    assert_eq!(
        codes,
        ["granted", "granted", "PERMISSION_DENIED", "UNAUTHENTICATED", "UNAUTHENTICATED"]
    );
}
