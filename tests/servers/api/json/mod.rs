//! Tests the JSON API, using curl as the client.

use std::process::{Command, Stdio};

use serde_json::Value;

use crate::support::*;

mod cluster_id;
mod connections;
mod cors;
mod encodings;
mod failures;
mod transports;

/// An HTTP response parsed from curl's output.
#[derive(Debug)]
struct CurlResponse {
    status: u16,
    /// The HTTP version, such as `1.1` or `2`.
    version: String,
    /// The status line and headers, in lower case.
    head: String,
    body: Value,
}

impl CurlResponse {
    /// Asserts the HTTP status and error code, and that the message contains all `fragments`.
    #[track_caller]
    fn assert_error(&self, status: u16, code: &str, fragments: &[&str]) {
        assert_eq!(self.status, status, "{self:?}");
        assert_eq!(self.body["code"], code, "{self:?}");
        assert_contains(self.body["message"].as_str().expect("a message"), fragments);
    }

    /// Returns the decoded (`debug`) content of the error detail of type `kind`.
    fn detail(&self, kind: &str) -> &Value {
        let details = self.body["details"].as_array().expect("details");
        let detail = details.iter().find(|detail| detail["type"] == kind);
        &detail.unwrap_or_else(|| panic!("no {kind} in {self:?}"))["debug"]
    }
}

/// Builds a curl command for an RPC. `curl_args` holds extra options followed by the base URL.
fn curl(curl_args: &[&str], method: &str, body: &str) -> Command {
    let (url, options) = curl_args.split_last().unwrap();
    let mut command = Command::new("curl");
    command.args(["--silent", "--show-error", "--include", "--noproxy", "*", "--max-time", "60"]);
    command.args(["--write-out", "\n%{http_code} %{http_version}"]);
    if !options.iter().any(|option| option.starts_with("content-type")) {
        command.args(["--header", "content-type: application/json"]);
    }
    command
        .args(options)
        .args(["--data", body, &format!("{url}/redlock.v1.{method}")])
        .stdin(Stdio::null());
    command
}

fn call(curl_args: &[&str], method: &str, body: &str) -> CurlResponse {
    parse_response(&curl(curl_args, method, body).output().expect("curl").into())
}

/// Parses curl's output into a response.
fn parse_response(output: &CommandOutput) -> CurlResponse {
    let (text, end) =
        output.stdout.rsplit_once('\n').unwrap_or_else(|| panic!("no answer: {}", output.stderr));
    let (status, version) = end.split_once(' ').unwrap();
    let (head, body) =
        text.split_once("\r\n\r\n").unwrap_or_else(|| panic!("no answer: {}", output.stderr));
    let body = serde_json::from_str(body).unwrap_or_else(|error| panic!("{error}: {body:?}"));

    CurlResponse {
        status: status.parse().unwrap(),
        version: version.to_owned(),
        head: head.to_lowercase(),
        body,
    }
}

/// Acquires a lock with a TTL of one minute and returns the `granted` object.
#[track_caller]
fn acquire_lock(curl_args: &[&str], name: &str) -> Value {
    let response =
        call(curl_args, "LockService/Acquire", &format!(r#"{{"name": "{name}", "ttl": "60s"}}"#));
    assert_eq!(response.status, 200, "{response:?}");
    assert!(response.body["granted"].is_object(), "{response:?}");
    response.body["granted"].clone()
}

/// Calls an RPC whose only argument is the lock ID of `granted`.
fn call_with_lock_id(curl_args: &[&str], method: &str, granted: &Value) -> CurlResponse {
    call(curl_args, method, &serde_json::json!({ "lockId": granted["lockId"] }).to_string())
}
