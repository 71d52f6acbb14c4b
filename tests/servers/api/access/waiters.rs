//! Tests that wait queues and deadlock reports show only the lock names that the caller may see.

use redlockd::proto::lock_service_client::LockServiceClient;
use redlockd::proto::operator_service_client::OperatorServiceClient;
use redlockd::proto::{AcquireRequest, DeadlockPolicy, ListWaitsRequest};
use tonic::Code;

use super::permissions::{AccessFixture, calls};
use crate::support::*;

#[tokio::test]
async fn hidden_names_that_a_waiter_holds_are_left_out() {
    let (cluster, access) = (Cluster::start(3), AccessFixture::new());
    access.write(&[("worker", r#"lock = ["*"]"#), ("public", r#"lock = ["public/*"]"#)]);
    let (proxy, open) = (access.proxy(&cluster, &[]).await, Proxy::start(&cluster, &[]).await);
    let (channel, mut client) = (proxy.channel().await, open.client().await);
    let mut take = async |name| {
        granted(&mut client, AcquireRequest { ttl: seconds(200), ..request_for(name) })
            .await
            .lock_id
    };
    let [a, b, hidden] = [take("public/a").await, take("public/b").await, take("merger").await];
    let waiting = |name, while_holding| AcquireRequest {
        wait: seconds(200),
        while_holding,
        ..request_for(name)
    };
    let [_first, second] =
        [waiting("public/a", vec![b, hidden]), waiting("public/b", vec![a.clone()])].map(
            |request| {
                let mut client = client.clone();
                tokio::spawn(async move { client.acquire(request).await })
            },
        );

    for (caller, may_see) in [("worker", true), ("public", false)] {
        let waits = until("the deadlock to be reported", || async {
            let waits = OperatorServiceClient::new(calls(&channel, caller))
                .list_waits(ListWaitsRequest::default())
                .await;
            Some(waits.unwrap().into_inner()).filter(|waits| !waits.deadlocks.is_empty())
        })
        .await;
        let page = |path: &str| {
            let (token, url) = (
                format!("authorization: Bearer rlt_{caller}"),
                format!("http://{}{path}", proxy.http),
            );
            CommandOutput::from(
                std::process::Command::new("curl")
                    .args(["-sf", "-H", &token, &url])
                    .output()
                    .unwrap(),
            )
            .stdout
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
    let error =
        LockServiceClient::new(calls(&channel, "public")).acquire(request).await.unwrap_err();
    assert_eq!(error.code(), Code::Aborted);
    assert!(!format!("{error:?}").contains("merger"), "{error:?}");
}
