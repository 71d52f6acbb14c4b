//! Tests that opening the metrics port does not publish the status page.

use redlockd::proto::AcquireRequest;

use super::{http, remote_url, start_on_wildcard};
use crate::api::access::{path_str, tls_flags};
use crate::support::certificates::Certificates;
use crate::support::private_network;
use crate::support::*;

const ANYBODY_MAY_LOCK: &str = r#"anybody = { lock = ["*"] }"#;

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
    std::fs::write(&access, ANYBODY_MAY_LOCK).unwrap();
    let printed = directory.path().join("printed.toml");
    let print = ["serve", "--print-config", "--nodes-urls", &cluster.urls()[0]];
    std::fs::write(&printed, redlockd().args(print).output().unwrap().stdout).unwrap();

    for (flags, expected) in [
        (["--page", "public"], 200),
        (["--page-hosts", "locks.example.com"], 200),
        (["--access-file", path_str(&access)], 401),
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
async fn with_an_access_file_another_machine_must_log_in() {
    if !private_network::enter() {
        return;
    }
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let files = Certificates::new();
    let token = CommandOutput::from(redlockd().args(["token", "oncall"]).output().unwrap());
    let tokens = token.stderr.lines().find(|line| line.starts_with("tokens")).unwrap();
    let oncall = format!("[oncall]\n{tokens}\nsee = [\"*\"]");
    let login = format!("oncall:{}", token.stdout.trim());
    let access = files.file("access.toml");

    // The server's certificate names only 127.0.0.1.
    let redirect = format!("::{}:", private_network::OWN_ADDRESS);
    let local = ["--include", "--cacert", path_str(&files.ca)];
    let remote = [&local[..], &["--connect-to", &redirect]].concat();
    let as_user = |user| [&remote[..], &["--user", user]].concat();

    for (anybody, enforce, page, anonymous_status) in [
        (ANYBODY_MAY_LOCK, "true", "true", 401),
        (ANYBODY_MAY_LOCK, "false", "true", 401),
        ("", "false", "true", 401),
        (ANYBODY_MAY_LOCK, "true", "public", 200),
    ] {
        std::fs::write(&access, format!("{anybody}\n{oncall}")).unwrap();
        let flags = ["--access-file", path_str(&access), "--access-enforce", enforce];
        let more = ["--page", page, "--tls-metrics", "true", "--metrics-listen", "0.0.0.0:0"];
        let proxy =
            cluster.proxy().flags(&tls_flags(&files)).flags(&flags).flags(&more).spawn().await;
        let base = format!("https://127.0.0.1:{}", proxy.http.port());
        let case = format!("{anybody:?}, enforce = {enforce}, page = {page}");

        let overview = format!("{base}/index.json");
        assert_eq!(http(&local, &overview).0, 200, "{case}");
        assert_eq!(http(&as_user(&login), &overview).0, 200, "{case}");
        assert_eq!(http(&as_user("oncall:wrong"), &overview).0, 401, "{case}");
        assert_eq!(http(&remote, &overview).0, anonymous_status, "{case}");
        assert_eq!(http(&remote, &format!("{base}/metrics")).0, 200, "{case}");
        if anonymous_status == 401 {
            for path in PAGES {
                let (status, response) = http(&remote, &format!("{base}{path}"));
                assert_eq!(status, 401, "{path} with {case}");
                assert_contains(&response, &["www-authenticate: Basic", "must log in"]);
            }
        }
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
