//! Tests that a call and a session reject an acquire in the same way.

use futures::{StreamExt, stream};
use redlockd::proto::lock_service_client::LockServiceClient;
use redlockd::proto::session_request::Message as ClientMessage;
use redlockd::proto::session_response::Message as ProxyMessage;
use redlockd::proto::{AcquireRequest, LockMode, SessionAcquire, SessionFailed, SessionRequest};
use tonic::Code;
use tonic::transport::Channel;

use super::TwoGroups;
use crate::api::access::permissions::{AccessFixture, TokenChannel, token_channel};
use crate::support::*;

async fn fail_in_session(
    client: &mut LockServiceClient<TokenChannel>,
    request: AcquireRequest,
) -> SessionFailed {
    let acquire = SessionAcquire { request: Some(request), max_hold: None };
    let message = SessionRequest { seq: 1, message: Some(ClientMessage::Acquire(acquire)) };
    let messages = stream::iter([message]).chain(stream::pending());

    let mut responses = client.session(messages).await.unwrap().into_inner();
    match responses.message().await.unwrap().unwrap().message {
        Some(ProxyMessage::Failed(failed)) => failed,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn calls_and_sessions_reject_an_acquire_with_the_same_error() {
    let groups = TwoGroups::bootstrap("\"eu/\"", &[]).await;
    let access = AccessFixture::new();
    access.write(&[("worker", "lock = [\"orders/*\", \"eu/*\"]\nmax_ttl = \"20s\"")]);
    let file = access.file();
    let proxy = groups.proxy().flags(&["--access-file", file.to_str().unwrap()]).start().await;
    let channel = Channel::from_shared(proxy.url()).unwrap().connect().await.unwrap();
    let mut client = LockServiceClient::new(token_channel(&channel, "worker"));

    let valid = || AcquireRequest { ttl: seconds(10), ..request_for("orders/1") };
    let together_with = |name: &str| AcquireRequest {
        mode: LockMode::All.into(),
        more_names: vec![name.to_owned()],
        ..valid()
    };
    let invalid = [
        ("name", AcquireRequest { name: String::new(), ..valid() }),
        ("ttl", AcquireRequest { ttl: seconds(21), ..valid() }),
        ("abandon", AcquireRequest { abandon: true, ..valid() }),
        ("more_names", together_with("eu/1")),
        // With two faults, both paths report the same one.
        ("reason", AcquireRequest { reason: "\n".to_owned(), abandon: true, ..valid() }),
        ("ttl", AcquireRequest { name: "denied".to_owned(), ttl: seconds(21), ..valid() }),
    ];
    let denied = [
        ("lock", AcquireRequest { name: "denied".to_owned(), ..valid() }),
        ("lock", together_with("denied")),
        ("force", AcquireRequest { take_over: true, wait: seconds(1), ..valid() }),
    ];

    let invalid = invalid.map(|case| (Code::InvalidArgument, case));
    let denied = denied.map(|case| (Code::PermissionDenied, case));
    for (code, (subject, request)) in invalid.into_iter().chain(denied) {
        let call = client.acquire(request.clone()).await.unwrap_err();
        assert_eq!(call.code(), code, "{call:?}");
        assert_contains(call.message(), &[subject]);

        let session = fail_in_session(&mut client, request).await;
        assert_eq!((session.code, &*session.message), (code as u32, call.message()));
    }
}
