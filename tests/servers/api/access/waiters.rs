//! Tests that wait queues and deadlock reports show only the lock names that the caller may see.

use redlockd::proto::lock_service_client::LockServiceClient;
use redlockd::proto::operator_service_client::OperatorServiceClient;
use redlockd::proto::{AcquireRequest, DeadlockPolicy, ListWaitsRequest};
use tonic::Code;

use super::permissions::{AccessFixture, token_channel};
use crate::support::*;

#[tokio::test]
async fn hidden_names_that_a_waiter_holds_are_left_out() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let access = AccessFixture::new();
    access.write(&[("worker", r#"lock = ["*"]"#), ("public", r#"lock = ["public/*"]"#)]);
    let proxy = access.proxy(&cluster, &[]).await;
    let open_proxy = cluster.proxy().start().await;
    let channel = proxy.channel().await;
    let mut client = open_proxy.client().await;

    let mut acquire_lock = async |name| {
        granted(&mut client, AcquireRequest { ttl: seconds(200), ..request_for(name) })
            .await
            .lock_id
    };
    let a = acquire_lock("public/a").await;
    let b = acquire_lock("public/b").await;
    let hidden = acquire_lock("merger").await;

    let waiting = |name, while_holding| AcquireRequest {
        wait: seconds(200),
        while_holding,
        ..request_for(name)
    };
    let spawn_acquire = |request: AcquireRequest| {
        let mut client = client.clone();
        tokio::spawn(async move { client.acquire(request).await })
    };
    let _first = spawn_acquire(waiting("public/a", vec![b, hidden]));
    let second = spawn_acquire(waiting("public/b", vec![a.clone()]));

    for (caller, may_see) in [("worker", true), ("public", false)] {
        let waits = until("the deadlock to be reported", || async {
            let waits = OperatorServiceClient::new(token_channel(&channel, caller))
                .list_waits(ListWaitsRequest::default())
                .await;
            Some(waits.unwrap().into_inner()).filter(|waits| !waits.deadlocks.is_empty())
        })
        .await;

        let page = |path: &str| {
            let token = format!("authorization: Bearer rlt_{caller}");
            let url = format!("http://{}{path}", proxy.http);
            let mut curl = std::process::Command::new("curl");
            curl.args(["-sf", "--noproxy", "*", "-H", &token, &url]);
            CommandOutput::from(curl.output().unwrap()).stdout
        };
        for text in [
            format!("{:?}", waits.lines),
            format!("{:?}", waits.deadlocks),
            access.run_as(&proxy, caller, &["get", "public/a", "-o", "json"]).stdout,
            page("/lock.json?name=public/a"),
            page("/index.json"),
        ] {
            assert_contains(&text, &["public/b"]);
            assert_eq!(text.contains("merger"), may_see, "{caller}: {text}");
        }
    }

    second.abort();
    let request =
        AcquireRequest { deadlock: DeadlockPolicy::Refuse.into(), ..waiting("public/b", vec![a]) };
    let error = LockServiceClient::new(token_channel(&channel, "public"))
        .acquire(request)
        .await
        .unwrap_err();
    assert_eq!(error.code(), Code::Aborted);
    assert!(!format!("{error:?}").contains("merger"), "{error:?}");
}
