//! Tests the status page over plain HTTP requests. `make prove-browser` covers it with a real browser.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use redlockd::proto;
use serde_json::Value;
use url::form_urlencoded::Serializer;

use crate::api::access::permissions::AccessFixture;
use crate::support::*;

/// An HTTP response from the status page. `head` holds the status line and headers in lower case.
pub(super) struct PageResponse {
    pub status: u16,
    head: String,
    pub body: String,
}

impl PageResponse {
    pub(super) fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {}", self.body))
    }

    /// Returns the value of a form field in the page.
    pub(super) fn hidden(&self, field: &str) -> String {
        let (_, rest) =
            self.body.split_once(&format!("name=\"{field}\" value=\"")).expect("a form");
        rest.split('"').next().unwrap().to_owned()
    }
}

pub(super) async fn http_request(
    proxy: &Proxy,
    method: &str,
    path: &str,
    headers: &[String],
    form: &[(&str, &str)],
) -> PageResponse {
    let body = Serializer::new(String::new()).extend_pairs(form).finish();
    let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
    let head =
        format!("{method} {path} HTTP/1.0\r\ncontent-length: {}\r\n{headers}\r\n", body.len());

    let address = proxy.http;
    let response = tokio::task::spawn_blocking(move || {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.write_all((head + &body).as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    });

    let response = response.await.unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    PageResponse { status, head: head.to_lowercase(), body: body.to_owned() }
}

pub(super) async fn get_page(proxy: &Proxy, path: &str) -> PageResponse {
    http_request(proxy, "GET", path, &[], &[]).await
}

/// Reloads the page at `path` until it contains `text`.
pub(super) async fn wait_for_page(proxy: &Proxy, path: &str, text: &str) -> PageResponse {
    until(&format!("{text:?} on {path}"), || async {
        let page = get_page(proxy, path).await;
        page.body.contains(text).then_some(page)
    })
    .await
}

/// Returns the HTTP Basic header that a browser sends when the user enters `caller`'s token as the
/// password.
pub(super) fn basic_auth(caller: &str) -> Vec<String> {
    vec![format!("Authorization: Basic {}", STANDARD.encode(format!("me:rlt_{caller}")))]
}

pub(super) fn page_url(page: &str, name: &str) -> String {
    format!("{page}?{}", Serializer::new(String::new()).append_pair("name", name).finish())
}

async fn hold(proxy: &Proxy, name: &str, owner: &str) -> proto::Granted {
    let request =
        proto::AcquireRequest { owner: owner.to_owned(), ttl: seconds(60), ..request_for(name) };
    granted(&mut proxy.client().await, request).await
}

/// Checks the headers and content of the overview page of three nodes without locks.
async fn assert_idle_overview(proxy: &Proxy) {
    let page = wait_for_page(proxy, "/", "No lock is held.").await;
    assert_eq!(page.status, 200);
    assert_contains(&page.body, &["Locks are granted. 3 of 3 nodes can vote (quorum: 2)."]);
    assert_contains(
        &page.head,
        &[
            "default-src 'none'",
            "frame-ancestors 'none'",
            "no-referrer",
            "no-store",
            "nosniff",
            "x-frame-options: deny",
        ],
    );

    let version = concat!("Version ", env!("CARGO_PKG_VERSION"));
    assert_contains(&page.body, &["Cluster n1 +2", "<span>Proxy ", version, "<nav>"]);
    assert!(
        !page.body.contains("=\"/"),
        "an absolute URL breaks the page under a path prefix: {}",
        page.body
    );
    assert_eq!(page.head.matches("content-type: ").count(), 1, "{}", page.head);
}

#[tokio::test]
async fn page_shows_holders_and_waiters() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().named_nodes().start().await;
    assert_idle_overview(&proxy).await;

    let granted = hold(&proxy, "orders/42", "app@web-3:4711").await;
    let page = wait_for_page(&proxy, "/", "1 lock.").await;
    assert_contains(
        &page.body,
        &[
            "orders/42",
            "app@web-3:4711",
            "/locks?owner=app%40web-3\"",
            "Locks by owner",
            &cluster.nodes[0].address(),
        ],
    );

    let owner_page = wait_for_page(&proxy, "/locks?owner=app%40web-3", "1 lock.").await;
    assert_contains(&owner_page.body, &["Held by", "orders/42"]);

    let lock = get_page(&proxy, "/lock?name=orders%2F42").await;
    assert_contains(
        &lock.body,
        &[
            "Held by",
            "app@web-3:4711",
            "redlockd revoke --lease",
            "-- orders/42",
            "State on each node",
        ],
    );
    assert!(!lock.body.contains("<form action=\"./revoke\""), "the viewer is anonymous");

    let request = proto::AcquireRequest {
        owner: "bob".to_owned(),
        wait: seconds(60),
        ..request_for("orders/42")
    };
    let mut client = proxy.client().await;
    let waiter = tokio::spawn(async move { client.acquire(request).await });
    let queue_page = wait_for_page(&proxy, "/lock?name=orders%2F42", "bob").await;
    assert_contains(
        &queue_page.body,
        &[
            "Wait queue",
            "The waiting client can then acquire the lock.",
            "Recent events",
            "granted to ",
        ],
    );
    assert_contains(
        &get_page(&proxy, "/").await.body,
        &["Longest wait queues", "1 client waiting in total."],
    );
    waiter.abort();

    assert!([&page, &lock, &owner_page].iter().all(|page| !page.body.contains(&granted.lock_id)));

    let prefix_page = wait_for_page(&proxy, "/lock?name=ord", "Locks with this prefix").await;
    assert_contains(&prefix_page.body, &["This lock is not held.", "orders/42"]);
}

#[tokio::test]
async fn the_overview_ranks_refused_locks_and_callers() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let proxy = &deployment.proxy;
    hold(proxy, "hot", "me").await;
    let poll = proto::AcquireRequest { owner: "poller:7".to_owned(), ..request_for("hot") };
    contended(&mut proxy.client().await, poll).await;

    let page = wait_for_page(proxy, "/", "<bdi>hot</bdi></a></td><td class=\"number\">1<").await;
    assert_contains(&page.body, &["Most refused locks", "Busiest callers", "<bdi>127.0.0.1</bdi>"]);
    assert_contains(&page.body, &["<td><bdi>poller</bdi></td>", "Over a limit"]);
    let lock = get_page(proxy, "/lock?name=hot").await;
    assert_contains(&lock.body, &["refused 1 request", "most refused caller is <bdi>poller</bdi>"]);

    let activity = &get_page(proxy, "/index.json").await.json()["overview"]["activity"];
    assert_eq!(activity["contended"][0]["name"], "hot");
    assert_eq!(activity["callers"][0]["caller"], "127.0.0.1");
}

#[tokio::test]
async fn page_explains_an_outage_and_suggests_a_next_step() {
    let Deployment { mut cluster, proxy } = Deployment::nodes(3).patient().start().await;
    assert_contains(
        &get_page(&proxy, "/").await.body,
        &["Locks are granted. 3 of 3 nodes can vote (quorum: 2)."],
    );

    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    let page = wait_for_page(&proxy, "/", "No locks are granted").await;
    assert_contains(
        &page.body,
        &["1 node can vote, 2 are needed", " down: ", "Next step: ", "Start "],
    );

    let lock = get_page(&proxy, "/lock?name=a").await;
    assert_eq!(lock.status, 503);
    assert_contains(&lock.body, &["<div id=\"data\" data-live>", "http-equiv=\"refresh\""]);
}

#[tokio::test]
async fn pages_are_available_as_json() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    hold(proxy, "a", "me").await;

    let overview = until("the lock to show", || async {
        let overview = get_page(proxy, "/index.json").await.json();
        (overview["overview"]["locks"] == 1).then_some(overview)
    })
    .await;
    assert_eq!(overview["granting"], true, "{overview}");
    assert_eq!(overview["nodes"][0]["state"], "up", "{overview}");
    assert!(overview["nodes"][0]["uptime_ms"].is_number());
    assert!(overview["overview"]["first"][0]["time_left_ms"].is_number());

    let accept = ["Accept: application/json".to_owned()];
    let lock = http_request(proxy, "GET", "/lock?name=a", &accept, &[]).await;
    assert_contains(&lock.head, &["content-type: application/json"]);
    assert_eq!(lock.json()["held"]["owner"], "me");
    assert_eq!(lock.json()["name"], "a");

    let invalid = http_request(proxy, "GET", "/lock?name=", &accept, &[]).await;
    assert_eq!(invalid.status, 400);
    assert_eq!(invalid.json()["code"], "invalid_argument");
}

#[tokio::test]
async fn names_and_owners_are_html_escaped() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;

    let names = [
        "<script>alert(1)</script>",
        "a/b?c=%41&d#e f+g",
        "\"><img src=x onerror=alert(1)>",
        "größe/你好",
        "it's $(id) `x`",
    ];
    for name in names {
        hold(proxy, name, "<b>me</b>\"'&").await;
    }

    let page = wait_for_page(proxy, "/", &format!("{} locks.", names.len())).await;
    for name in names {
        let path = page_url("/lock", name).replace('&', "&amp;");
        assert!(
            page.body.contains(&format!("href=\".{path}\"")),
            "{name} is no link: {}",
            page.body
        );

        let lock = get_page(proxy, &page_url("/lock", name)).await;
        assert_contains(&lock.body, &["Held by", "&lt;b&gt;me&lt;/b&gt;"]);
        assert_eq!(get_page(proxy, &page_url("/lock.json", name)).await.json()["name"], name);
        for page in [&page.body, &lock.body] {
            assert!(!page.contains("<b>"), "{page}");
            assert!(!page.contains("<img"), "{page}");
            assert!(!page.contains("<script>alert"), "{page}");
        }
    }
}

#[tokio::test]
async fn page_can_be_disabled() {
    let deployment = Deployment::nodes(1).patient().flags(&["--page", "false"]).start().await;
    let proxy = &deployment.proxy;

    assert_eq!(get_page(proxy, "/").await.status, 404);
    assert_eq!(get_page(proxy, "/lock?name=a").await.status, 404);
    assert_eq!(get_page(proxy, "/readyz").await.status, 200);
}

#[tokio::test]
async fn unlisted_host_names_are_rejected() {
    let Deployment { cluster, proxy } =
        Deployment::nodes(1).patient().flags(&["--page-hosts", "locks.example.com"]).start().await;
    hold(&proxy, "orders/42", "me").await;
    let get_with_host = async |name: &str, path: &str| {
        http_request(&proxy, "GET", path, &[format!("Host: {name}:9464")], &[]).await
    };

    for path in [
        "/",
        "/lock?name=orders/42",
        "/locks",
        "/revoke?name=orders/42",
        "/login",
        "/index.json",
        "/lock.json?name=orders/42",
    ] {
        let refused = get_with_host("evil.example", path).await;
        assert_eq!(refused.status, 403, "{path}");
        assert_contains(&refused.body, &["evil.example", "page_hosts", "use the IP address"]);
        assert!(!refused.body.contains("redlockd revoke"), "{path}");
        assert!(!refused.body.contains(&cluster.nodes[0].address()), "{path}");
    }
    assert_eq!(
        get_with_host("evil.example", "/index.json").await.json()["code"],
        "permission_denied"
    );

    let hostname = nix::unistd::gethostname().unwrap().into_string().unwrap();
    for name in [
        "localhost",
        "127.0.0.1",
        "[::1]",
        "redlockd.locks.svc.cluster.local",
        "locks.example.com",
        &hostname,
    ] {
        assert_eq!(get_with_host(name, "/lock?name=orders/42").await.status, 200, "{name}");
    }

    for path in ["/metrics", "/livez", "/readyz?verbose"] {
        assert_eq!(get_with_host("evil.example", path).await.status, 200, "{path}");
    }
}

#[tokio::test]
async fn page_enforces_permissions_and_csrf_tokens() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let access = AccessFixture::new();
    access.write(&[
        ("oncall", "see = [\"*\"]\nforce = [\"orders/*\"]\noperate = true"),
        ("worker", "lock = [\"orders/*\", \"bills/*\"]"),
        ("billing", "see = [\"bills/*\"]"),
    ]);
    let proxy = access.proxy(&cluster, &[]).await;
    for name in ["orders/1", "bills/1"] {
        let output =
            access.run_as(&proxy, "worker", &["acquire", name, "--ttl", "1m", "--owner", "worker"]);
        assert_eq!(output.code, 0, "{}", output.stderr);
    }

    let anonymous = get_page(&proxy, "/").await;
    assert_eq!(anonymous.status, 401);
    assert_contains(&anonymous.head, &["www-authenticate: basic", "www-authenticate: bearer"]);
    assert!(!anonymous.body.contains("orders"));
    assert_eq!(http_request(&proxy, "GET", "/", &basic_auth("unknown"), &[]).await.status, 401);

    let overview = async |caller: &'static str| {
        until("the locks to show", || async {
            let page = http_request(&proxy, "GET", "/", &basic_auth(caller), &[]).await;
            let is_complete = page.body.contains("bills/1") && !page.body.contains("found so far");
            is_complete.then_some(page.body)
        })
        .await
    };
    let oncall_page = overview("oncall").await;
    let billing_page = overview("billing").await;
    assert_contains(&oncall_page, &["orders/1", "as oncall", &cluster.nodes[0].address()]);
    assert!(!billing_page.contains("orders/1"), "{billing_page}");
    assert!(!billing_page.contains(&cluster.nodes[0].address()), "{billing_page}");
    assert_contains(&billing_page, &["1 lock visible to you."]);
    assert_eq!(
        http_request(&proxy, "GET", "/lock?name=orders/1", &basic_auth("billing"), &[])
            .await
            .status,
        403
    );

    let search = http_request(&proxy, "GET", "/lock?name=bil", &basic_auth("billing"), &[]).await;
    assert_contains(&search.head, &["location: ./locks?prefix=bil"]);

    let oncall = basic_auth("oncall");
    let visible = http_request(&proxy, "GET", "/lock?name=bills/1", &oncall, &[]).await;
    assert_eq!(visible.status, 200);
    assert!(!visible.body.contains("/revoke\""));
    assert!(!visible.body.contains("redlockd revoke"));
    assert_eq!(http_request(&proxy, "GET", "/revoke?name=bills/1", &oncall, &[]).await.status, 403);

    let lease =
        http_request(&proxy, "GET", "/lock?name=orders/1", &oncall, &[]).await.hidden("lease");
    let path = format!("/revoke?name=orders/1&lease={lease}");
    let form = http_request(&proxy, "GET", &path, &oncall, &[]).await;
    assert_contains(&form.body, &["worker", "may keep working for up to"]);
    let csrf_token = form.hidden("slip");
    let fields = |csrf_token| {
        [("name", "orders/1"), ("lease", &*lease), ("reason", "it hangs"), ("slip", csrf_token)]
    };

    // Simulate cross-site request forgery: valid credentials, but no valid CSRF token.
    for forged in ["", "0123456789abcdef0123456789abcdef"] {
        assert_eq!(
            http_request(&proxy, "POST", "/revoke", &oncall, &fields(forged)).await.status,
            403
        );
    }

    let submitted = http_request(&proxy, "POST", "/revoke", &oncall, &fields(&csrf_token)).await;
    assert_eq!(submitted.status, 200, "{}", submitted.body);
    assert_contains(
        &http_request(&proxy, "GET", "/lock?name=orders/1", &oncall, &[]).await.body,
        &["Revoked: "],
    );
    http_request(&proxy, "POST", "/revoke", &oncall, &fields(&csrf_token)).await;
    assert_eq!(proxy.log().matches("a lock was revoked").count(), 1, "a CSRF token acts once");

    assert_contains(&proxy.log(), &["a lock was revoked", "it hangs", "oncall"]);
    assert!(!proxy.log().contains(&csrf_token));
    assert!(!proxy.log().contains("rlt_"));
}

#[tokio::test]
async fn an_identity_that_may_only_operate_gets_the_nodes() {
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let access = AccessFixture::new();
    access.write(&[("admin", "operate = true"), ("nobody", "[anybody]\nlock = [\"*\"]")]);
    let proxy = access.proxy(&cluster, &[]).await;
    hold(&proxy, "secret", "me").await;

    for path in ["/", "/index.json"] {
        let page = http_request(&proxy, "GET", path, &basic_auth("admin"), &[]).await;
        assert_contains(&page.body, &["Locks are granted.", &cluster.nodes[0].address()]);
        assert!(page.status == 200 && !page.body.contains("secret"), "{}", page.body);
    }
    assert_eq!(http_request(&proxy, "GET", "/", &basic_auth("nobody"), &[]).await.status, 403);
}

#[tokio::test]
async fn one_viewer_cannot_use_up_the_searches_of_another() {
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let access = AccessFixture::new();
    access.write(&[("oncall", "see = [\"*\"]\noperate = true"), ("viewer", "see = [\"*\"]")]);
    let proxy = access.proxy(&cluster, &[]).await;

    let searches = (0..40).map(|number| ("viewer", format!("/lock?name=lock-{number}")));
    let others = ["/", "/locks?prefix=a"].map(|path| ("oncall", path.to_owned()));
    for (caller, path) in searches.chain(others) {
        let page = http_request(&proxy, "GET", &path, &basic_auth(caller), &[]).await;
        assert!(page.status == 200 && !page.body.contains("Cannot look up"), "{}", page.body);
    }
}

/// A busy machine can delay any one page load, so the test tries new proxies until one is prompt.
/// None is if the first scan waits for the scan interval of 2 s.
#[tokio::test]
async fn first_page_load_scans_the_locks_promptly() {
    until("a new proxy whose first page promptly shows the lock", || async {
        let deployment = Deployment::nodes(1).patient().start().await;
        let proxy = &deployment.proxy;
        hold(proxy, "a", "me").await;

        let started = Instant::now();
        let page = get_page(proxy, "/").await;
        let is_prompt = started.elapsed() < Duration::from_secs(1);
        (is_prompt && page.body.contains("1 lock.")).then_some(())
    })
    .await;
}

#[tokio::test]
async fn waiter_counts_include_all_proxies() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let proxies = [proxy, cluster.proxy().start().await];
    hold(&proxies[0], "a", "me").await;

    let mut waiters = tokio::task::JoinSet::new();
    // A proxy reports the details of at most 64 waiters.
    for (proxy, count) in proxies.iter().zip([1, 70]) {
        let client = proxy.client().await;
        for mut client in vec![client; count] {
            waiters.spawn(async move {
                client
                    .acquire(proto::AcquireRequest { wait: seconds(60), ..request_for("a") })
                    .await
            });
        }
    }

    for (path, text) in [
        ("/", ">71 clients waiting<"),
        ("/locks", ">71 clients waiting<"),
        ("/lock?name=a", "first of 71 waiting"),
    ] {
        wait_for_page(&proxies[0], path, text).await;
    }
}

#[tokio::test]
async fn the_last_renewal_is_shown_at_every_proxy() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let other = cluster.proxy().start().await;

    let request = proto::AcquireRequest {
        reason: "backup".to_owned(),
        ttl: seconds(240),
        ..request_for("a")
    };
    let lock_id = granted(&mut proxy.client().await, request).await.lock_id;
    until("the lease's metadata", async || {
        run(&other, &["get", "a"]).stdout.contains("backup").then_some(())
    })
    .await;
    assert!(!run(&other, &["get", "a"]).stdout.contains("renewed"));

    let before_renewal = Instant::now();
    assert_eq!(run(&proxy, &["renew", &lock_id, "--ttl", "4m"]).code, 0);
    let ago = until("the renewal to age", async || {
        get_page(&other, "/lock.json?name=a").await.json()["held"]["renewed_ago_ms"]
            .as_f64()
            .filter(|ms| *ms > 100.0)
    })
    .await;
    assert!(ago <= before_renewal.elapsed().as_secs_f64() * 1e3 + 10.0, "{ago} ms");
    assert_contains(&run(&other, &["get", "a"]).stdout, &["last renewed ", "reason: backup"]);
    assert_contains(&get_page(&other, "/lock?name=a").await.body, &["Last renewed"]);
}
