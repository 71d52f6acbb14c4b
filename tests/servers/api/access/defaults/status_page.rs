//! Tests that opening the metrics port does not publish the status page.

use redlockd::proto::AcquireRequest;

use super::{http, remote_url, start_on_wildcard};
use crate::api::access::path_str;
use crate::support::private_network;
use crate::support::*;

const PAGES: [&str; 8] = [
    "/",
    "/index.json",
    "/lock?name=a",
    "/lock.json?name=a",
    "/locks",
    "/locks.json",
    "/login",
    "/revoke?name=a",
];

#[tokio::test]
async fn another_machine_gets_the_metrics_but_no_page() {
    if !private_network::enter() {
        return;
    }
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let proxy = start_on_wildcard(cluster.proxy()).await;
    let remote = remote_url(proxy.http);

    for path in PAGES {
        let (status, body) = http(&[], &format!("{remote}{path}"));
        assert_eq!(status, 403, "{path}");
        assert_contains(&body, &["own machine", "access.file", "public"]);
    }
    for path in ["/metrics", "/livez", "/readyz?verbose"] {
        assert_eq!(http(&[], &format!("{remote}{path}")).0, 200, "{path}");
    }
    assert_eq!(proxy.http_get("/lock?name=a").await.0, 200);
}

#[tokio::test]
async fn only_an_explicit_setting_opens_the_page() {
    if !private_network::enter() {
        return;
    }
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let directory = tempfile::tempdir().unwrap();
    let access = directory.path().join("access.toml");
    std::fs::write(&access, "[anybody]\nsee = [\"*\"]").unwrap();
    let printed = directory.path().join("printed.toml");
    let print = ["serve", "--print-config", "--nodes-urls", &cluster.urls()[0]];
    std::fs::write(&printed, redlockd().args(print).output().unwrap().stdout).unwrap();

    for (flags, expected) in [
        (["--page", "public"], 200),
        (["--page-hosts", "locks.example.com"], 200),
        (["--access-file", path_str(&access)], 200),
        (["--config", path_str(&printed)], 403),
        (["--page", "true"], 403),
        (["--access-enforce", "false"], 403),
    ] {
        let proxy = start_on_wildcard(cluster.proxy().flags(&flags)).await;
        let page = format!("{}/lock?name=a", remote_url(proxy.http));
        assert_eq!(http(&[], &page).0, expected, "{flags:?}");
    }
}

#[tokio::test]
async fn the_form_of_a_public_page_revokes_nothing() {
    if !private_network::enter() {
        return;
    }
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let flags = ["--page", "public", "--access-enforce", "false"];
    let proxy = start_on_wildcard(cluster.proxy().flags(&flags)).await;
    let mut client = proxy.client().await;
    let lease = granted(&mut client, AcquireRequest { ttl: seconds(60), ..request_for("a") }).await;

    for base in [remote_url(proxy.http), format!("http://{}", proxy.http)] {
        let form = ["--data", "name=a&reason=test&now=true"];
        assert_eq!(http(&form, &format!("{base}/revoke")).0, 403);
    }
    assert!(is_held(&mut client, &lease.lock_id).await);
}
