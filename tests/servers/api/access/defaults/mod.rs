//! Tests a proxy without an access file (`docs/access-control.md`, "Without an access file").

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;

use redlockd_server::proto_descriptors::DESCRIPTOR_POOL;
use serde_json::{Value, json};

use super::{path_str, tls_flags};
use crate::support::certificates::Certificates;
use crate::support::private_network::OWN_ADDRESS;
use crate::support::*;

mod client_ca;
mod remote_peers;
mod status_page;

const WILDCARD: [&str; 4] = ["--listen", "0.0.0.0:0", "--metrics-listen", "0.0.0.0:0"];

const PERMISSION_DENIED: u8 = tonic::Code::PermissionDenied as u8;
const UNAUTHENTICATED: u8 = tonic::Code::Unauthenticated as u8;

/// Starts a proxy that listens on all addresses. Its `grpc` and `http` are on loopback.
async fn start_on_wildcard(builder: ProxyBuilder) -> Proxy {
    let mut proxy = builder.flags(&WILDCARD).spawn().await;
    proxy.grpc.set_ip(Ipv4Addr::LOCALHOST.into());
    proxy.http.set_ip(Ipv4Addr::LOCALHOST.into());
    proxy.ready().await;
    proxy
}

/// Returns the URL at which other machines reach a wildcard listener.
fn remote_url(listener: SocketAddr) -> String {
    format!("http://{OWN_ADDRESS}:{}", listener.port())
}

/// Runs a client command against `server`.
fn run_at(server: &str, args: &[&str]) -> CommandOutput {
    redlockd().env("REDLOCKD_SERVER", server).args(args).output().unwrap().into()
}

fn curl() -> Command {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--show-error", "--noproxy", "*", "--max-time", "60"]);
    curl
}

/// Sends an HTTP request, and returns the status and the body.
fn http(curl_args: &[&str], url: &str) -> (u16, String) {
    let output = curl().args(curl_args).args(["--write-out", "\n%{http_code}", url]).output();
    let output = CommandOutput::from(output.unwrap());
    assert_eq!(output.code, 0, "{}", output.stderr);
    let (body, status) = output.stdout.rsplit_once('\n').unwrap();
    (status.parse().unwrap(), body.to_owned())
}

/// A way to reach the API: curl's options and the base URL.
#[derive(Clone, Copy, Debug)]
struct Route<'a>(&'a [&'a str], &'a str);

impl Route<'_> {
    /// Calls a unary method over JSON, and returns the HTTP status and the body.
    fn json(self, method: &str, request: &Value) -> (u16, Value) {
        let post = ["--header", "content-type: application/json", "--data", &request.to_string()];
        let (status, body) =
            http(&[self.0, &post].concat(), &format!("{}/redlock.v1.{method}", self.1));
        (status, serde_json::from_str(&body).unwrap())
    }

    /// Calls a unary method over gRPC, and returns the status code.
    fn grpc(self, method: &str, request: &Value) -> u8 {
        let (service, name) = method.split_once('/').unwrap();
        let service = DESCRIPTOR_POOL.get_service_by_name(&format!("redlock.v1.{service}"));
        let input = service.unwrap().methods().find(|it| it.name() == name).unwrap().input();
        let message = prost_reflect::DynamicMessage::deserialize(input, request).unwrap();
        let message = prost::Message::encode_to_vec(&message);
        let length = u32::try_from(message.len()).unwrap().to_be_bytes();
        let frame = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&frame, [&[0][..], &length, &message].concat()).unwrap();

        let mut call = curl();
        call.args(self.0).args([
            "--http2-prior-knowledge",
            "--dump-header",
            "-",
            "-o",
            "/dev/null",
        ]);
        call.args(["--header", "content-type: application/grpc"]);
        call.args(["--data-binary", &format!("@{}", path_str(frame.path()))]);
        let output = call.arg(format!("{}/redlock.v1.{method}", self.1)).output().unwrap();
        let output = CommandOutput::from(output);
        let status = output.stdout.lines().find_map(|line| line.strip_prefix("grpc-status: "));
        status.unwrap_or_else(|| panic!("{method}: {}", output.stderr)).trim().parse().unwrap()
    }

    /// Calls every unary method, and returns those that fail with the gRPC status `code`. Asserts
    /// that JSON has the same result.
    fn refused_methods(self, lock_id: &str, code: u8) -> BTreeSet<&'static str> {
        let http_status = if code == UNAUTHENTICATED { 401 } else { 403 };
        let mut refused = BTreeSet::new();
        for (method, request) in unary_requests(lock_id) {
            let is_refused = self.grpc(method, &request) == code;
            let (status, body) = self.json(method, &request);
            assert_eq!(status == http_status, is_refused, "{method} at {self:?}: {body}");
            if is_refused {
                refused.insert(method);
            }
        }
        refused
    }
}

/// Returns a request for each unary method. None of them changes the cluster.
fn unary_requests(lock_id: &str) -> Vec<(&'static str, Value)> {
    let renewal = json!({ "lockId": lock_id, "ttl": "60s" });
    let acquire = json!({ "name": "unused", "ttl": "1s" });
    vec![
        ("LockService/Acquire", acquire.clone()),
        ("LockService/Renew", renewal.clone()),
        ("LockService/Check", json!({ "lockId": lock_id })),
        ("LockService/Release", json!({ "lockId": lock_id })),
        ("LockService/Get", json!({ "name": "a" })),
        ("LockService/List", json!({})),
        ("BatchService/RenewBatch", json!({ "renewals": [renewal] })),
        ("CallBatchService/CallBatch", json!({ "calls": [{ "acquire": acquire }] })),
        ("OperatorService/ListNodes", json!({})),
        ("OperatorService/WhoAmI", json!({})),
        ("OperatorService/Revoke", json!({ "name": "free", "reason": "test", "now": true })),
        ("OperatorService/ListWaits", json!({})),
        ("OperatorService/History", json!({ "name": "a" })),
        ("OperatorService/Overview", json!({})),
        ("OperatorService/MoveNames", json!({ "prefix": "a/", "group": "unknown" })),
        ("SettingsService/SetNodes", json!({ "onDataLoss": "resume", "dryRun": true })),
        ("SettingsService/SetLimits", json!({ "maxTtl": "60s", "dryRun": true })),
        ("RecoveryService/ConfirmStopped", json!({ "node": "unknown" })),
        ("QuarantineService/EndQuarantine", json!({})),
        ("HoldService/ChangeHold", json!({ "name": "free", "holdFor": "0s" })),
    ]
}

/// A new method must get a decision about who may call it.
#[test]
fn the_requests_cover_every_method() {
    let streams = ["LockService/Watch", "LockService/Session"];
    let tested = unary_requests("").into_iter().map(|(method, _)| method).chain(streams);

    let mut served = BTreeSet::new();
    for service in DESCRIPTOR_POOL.services().filter(|it| it.package_name() == "redlock.v1") {
        served.extend(service.methods().map(|it| format!("{}/{}", service.name(), it.name())));
    }
    assert_eq!(tested.map(str::to_owned).collect::<BTreeSet<_>>(), served);
}

#[tokio::test]
async fn check_notes_only_the_restrictions_that_a_client_can_meet() {
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let files = Certificates::new();
    let access = files.file("access.toml");
    std::fs::write(&access, "[anybody]\nlock = [\"*\"]").unwrap();
    let notes = |flags: &[&[&str]]| {
        let mut check = redlockd();
        check
            .args(["check", "--nodes-urls", &cluster.urls()[0]])
            .args(PATIENT)
            .args(flags.concat());
        let output = CommandOutput::from(check.output().unwrap());
        let subjects = ["revoke --now", "status page", "need a certificate"];
        (output.code, Vec::from_iter(subjects.into_iter().filter(|it| output.stderr.contains(it))))
    };

    let (code, on_loopback) = notes(&[]);
    assert!(on_loopback.is_empty(), "{on_loopback:?}");

    let client_ca = [&tls_flags(&files)[..], &["--tls-client-ca-file", path_str(&files.ca)]];
    let cases: [(&[&str], &[&str]); 6] = [
        (&[], &["revoke --now", "status page"]),
        (&["--access-enforce", "false"], &["status page"]),
        (&["--page", "public"], &["revoke --now"]),
        (&["--page", "false"], &["revoke --now"]),
        (&client_ca.concat(), &["status page", "need a certificate"]),
        (&["--access-file", path_str(&access)], &["status page"]),
    ];
    for (flags, expected) in cases {
        assert_eq!(notes(&[&WILDCARD, flags]), (code, expected.to_vec()), "{flags:?}");
    }
}
