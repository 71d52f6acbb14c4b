//! Tests the status page over plain HTTP requests. `make test-page` covers it with a real browser.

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
struct PageResponse {
    status: u16,
    head: String,
    body: String,
}

impl PageResponse {
    fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {}", self.body))
    }

    /// Returns the value of a hidden form field in the page.
    fn hidden(&self, field: &str) -> String {
        let (_, rest) =
            self.body.split_once(&format!("name=\"{field}\" value=\"")).expect("a form");
        rest.split('"').next().unwrap().to_owned()
    }
}

async fn http_request(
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
    let answer = tokio::task::spawn_blocking(move || {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.write_all((head + &body).as_bytes()).unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        answer
    });
    let answer = answer.await.unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    PageResponse { status, head: head.to_lowercase(), body: body.to_owned() }
}

async fn get_page(proxy: &Proxy, path: &str) -> PageResponse {
    http_request(proxy, "GET", path, &[], &[]).await
}

/// Returns the HTTP Basic header that a browser sends when the user enters `caller`'s token as the
/// password.
fn basic_auth(caller: &str) -> Vec<String> {
    vec![format!("Authorization: Basic {}", STANDARD.encode(format!("me:rlt_{caller}")))]
}

fn address(page: &str, name: &str) -> String {
    format!("{page}?{}", Serializer::new(String::new()).append_pair("name", name).finish())
}

async fn hold(proxy: &Proxy, name: &str, owner: &str) -> proto::Granted {
    let request =
        proto::AcquireRequest { owner: owner.to_owned(), ttl: seconds(60), ..request_for(name) };
    granted(&mut proxy.client().await, request).await
}

/// Checks the headers and content of the overview page of three nodes without locks.
async fn assert_idle_overview(proxy: &Proxy) {
    let page = get_page(proxy, "/").await;
    assert_eq!(page.status, 200);
    assert_contains(
        &page.body,
        &["Locks are granted. 3 of 3 nodes can vote (quorum: 2).", "No lock is held."],
    );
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
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    assert_idle_overview(&proxy).await;

    let granted = hold(&proxy, "orders/42", "app@web-3:4711").await;
    let page = until("the lock to show", || async {
        let page = get_page(&proxy, "/").await;
        page.body.contains("orders/42").then_some(page)
    })
    .await;
    assert_contains(
        &page.body,
        &[
            "1 lock.",
            "app@web-3:4711",
            "/locks?owner=app%40web-3\"",
            "Locks by owner",
            &cluster.nodes[0].address(),
        ],
    );
    let of_owner = until("the owner's locks", || async {
        let page = get_page(&proxy, "/locks?owner=app%40web-3").await;
        page.body.contains("orders/42").then_some(page)
    })
    .await;
    assert_contains(&of_owner.body, &["Held by", "1 lock."]);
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
    assert!(!lock.body.contains("<form action=\"./revoke\""), "the page does not know who looks");
    let waits = proto::AcquireRequest {
        owner: "bob".to_owned(),
        wait: seconds(60),
        ..request_for("orders/42")
    };
    let mut client = proxy.client().await;
    let waiter = tokio::spawn(async move { client.acquire(waits).await });
    let line = until("the one who waits", || async {
        let page = get_page(&proxy, "/lock?name=orders%2F42").await;
        page.body.contains("bob").then_some(page)
    })
    .await;
    assert_contains(
        &line.body,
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
    assert!([&page, &lock, &of_owner].iter().all(|page| !page.body.contains(&granted.lock_id)));
    let beginning = until("the names that begin so", || async {
        let page = get_page(&proxy, "/lock?name=ord").await;
        page.body.contains("Locks with this prefix").then_some(page)
    })
    .await;
    assert_contains(&beginning.body, &["This lock is not held.", "orders/42"]);
}

#[tokio::test]
async fn page_explains_an_outage_and_suggests_a_next_step() {
    let mut cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    assert_contains(
        &get_page(&proxy, "/").await.body,
        &["Locks are granted. 3 of 3 nodes can vote (quorum: 2)."],
    );
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    let page = until("a lost quorum to show", || async {
        let page = get_page(&proxy, "/").await;
        page.body.contains("No locks are granted").then_some(page)
    })
    .await;
    assert_contains(
        &page.body,
        &["1 node can vote, 2 are needed", "is down", "Next step: ", "Start "],
    );
    assert_eq!(get_page(&proxy, "/lock?name=a").await.status, 503);
}

#[tokio::test]
async fn pages_are_available_as_json() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    hold(&proxy, "a", "me").await;
    let front = until("the lock to show", || async {
        let front = get_page(&proxy, "/index.json").await.json();
        (front["overview"]["locks"] == 1).then_some(front)
    })
    .await;
    assert_eq!(
        (&front["granting"], &front["nodes"][0]["state"]),
        (&true.into(), &"up".into()),
        "{front}"
    );
    assert!(
        front["nodes"][0]["uptime_ms"].is_number()
            && front["overview"]["first"][0]["time_left_ms"].is_number()
    );
    let accept = ["Accept: application/json".to_owned()];
    let lock = http_request(&proxy, "GET", "/lock?name=a", &accept, &[]).await;
    assert_contains(&lock.head, &["content-type: application/json"]);
    assert_eq!((&lock.json()["held"]["owner"], &lock.json()["name"]), (&"me".into(), &"a".into()));
    let wrong = http_request(&proxy, "GET", "/lock?name=", &accept, &[]).await;
    assert_eq!((wrong.status, &wrong.json()["code"]), (400, &"invalid_argument".into()));
}

#[tokio::test]
async fn names_and_owners_are_html_escaped() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start(&cluster, &[]).await;
    let names = [
        "<script>alert(1)</script>",
        "a/b?c=%41&d#e f+g",
        "\"><img src=x onerror=alert(1)>",
        "größe/你好",
        "it's $(id) `x`",
    ];
    for name in names {
        hold(&proxy, name, "<b>me</b>\"'&").await;
    }
    let page = until("all of them to show", || async {
        let page = get_page(&proxy, "/").await;
        page.body.contains(&format!("{} locks.", names.len())).then_some(page)
    })
    .await;
    for name in names {
        let path = address("/lock", name).replace('&', "&amp;");
        assert!(
            page.body.contains(&format!("href=\".{path}\"")),
            "{name} is no link: {}",
            page.body
        );
        let lock = get_page(&proxy, &address("/lock", name)).await;
        assert_contains(&lock.body, &["Held by", "&lt;b&gt;me&lt;/b&gt;"]);
        assert_eq!(get_page(&proxy, &address("/lock.json", name)).await.json()["name"], name);
        for page in [&page.body, &lock.body] {
            assert!(
                !page.contains("<b>") && !page.contains("<img") && !page.contains("<script>alert"),
                "{page}"
            );
        }
    }
}

#[tokio::test]
async fn page_can_be_disabled() {
    let cluster = Cluster::start(1);
    let proxy = Proxy::start(&cluster, &["--page", "false"]).await;
    assert_eq!(
        [get_page(&proxy, "/").await.status, get_page(&proxy, "/lock?name=a").await.status],
        [404, 404]
    );
    assert_eq!(get_page(&proxy, "/readyz").await.status, 200);
}

#[tokio::test]
async fn unlisted_host_names_are_rejected() {
    let cluster = Cluster::start(1);
    let proxy = Proxy::start(&cluster, &["--page-hosts", "locks.example.com"]).await;
    hold(&proxy, "orders/42", "me").await;
    let by = async |name: &str, path: &str| {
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
        let refused = by("evil.example", path).await;
        assert_eq!(refused.status, 403, "{path}");
        assert_contains(&refused.body, &["evil.example", "page_hosts", "use the IP address"]);
        assert!(
            !refused.body.contains("redlockd revoke")
                && !refused.body.contains(&cluster.nodes[0].address()),
            "{path}"
        );
    }
    assert_eq!(by("evil.example", "/index.json").await.json()["code"], "permission_denied");
    let machine = nix::unistd::gethostname().unwrap().into_string().unwrap();
    for name in [
        "localhost",
        "127.0.0.1",
        "[::1]",
        "redlockd.locks.svc.cluster.local",
        "locks.example.com",
        &machine,
    ] {
        assert_eq!(by(name, "/lock?name=orders/42").await.status, 200, "{name}");
    }
    for path in ["/metrics", "/livez", "/readyz?verbose"] {
        assert_eq!(by("evil.example", path).await.status, 200, "{path}");
    }
}

#[tokio::test]
async fn page_enforces_permissions_and_csrf_tokens() {
    let (cluster, access) = (Cluster::start(3), AccessFixture::new());
    access.write(&[
        ("oncall", "see = [\"*\"]\nforce = [\"orders/*\"]\noperate = true"),
        ("worker", "lock = [\"orders/*\", \"bills/*\"]"),
        ("billing", "see = [\"bills/*\"]"),
    ]);
    let proxy = access.proxy(&cluster, &[]).await;
    for name in ["orders/1", "bills/1"] {
        let ran =
            access.run_as(&proxy, "worker", &["acquire", name, "--ttl", "1m", "--owner", "worker"]);
        assert_eq!(ran.code, 0, "{}", ran.stderr);
    }
    let stranger = get_page(&proxy, "/").await;
    assert_eq!(stranger.status, 401);
    assert_contains(&stranger.head, &["www-authenticate: basic", "www-authenticate: bearer"]);
    assert!(!stranger.body.contains("orders"));
    assert_eq!(http_request(&proxy, "GET", "/", &basic_auth("unknown"), &[]).await.status, 401);

    let front = async |caller: &'static str| {
        until("the locks to show", || async {
            let page = http_request(&proxy, "GET", "/", &basic_auth(caller), &[]).await;
            page.body.contains("bills/1").then_some(page.body)
        })
        .await
    };
    let (all, some) = (front("oncall").await, front("billing").await);
    assert_contains(&all, &["orders/1", "as oncall", &cluster.nodes[0].address()]);
    assert!(!some.contains("orders/1") && !some.contains(&cluster.nodes[0].address()), "{some}");
    assert_contains(&some, &["1 lock visible to you."]);
    assert_eq!(
        http_request(&proxy, "GET", "/lock?name=orders/1", &basic_auth("billing"), &[])
            .await
            .status,
        403
    );

    let oncall = basic_auth("oncall");
    let visible = http_request(&proxy, "GET", "/lock?name=bills/1", &oncall, &[]).await;
    assert!(
        visible.status == 200
            && !visible.body.contains("/revoke\"")
            && !visible.body.contains("redlockd revoke")
    );
    assert_eq!(http_request(&proxy, "GET", "/revoke?name=bills/1", &oncall, &[]).await.status, 403);
    assert_contains(
        &http_request(&proxy, "GET", "/lock?name=orders/1", &oncall, &[]).await.body,
        &["<form action=\"./revoke\""],
    );
    let opened = http_request(&proxy, "GET", "/revoke?name=orders/1", &oncall, &[]).await;
    assert_contains(&opened.body, &["worker", "may keep working for up to", "never two holders"]);
    let (lease, csrf_token) = (opened.hidden("lease"), opened.hidden("slip"));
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
    let sent = http_request(&proxy, "POST", "/revoke", &oncall, &fields(&csrf_token)).await;
    assert_eq!(sent.status, 303, "{}", sent.body);
    assert_contains(&sent.head, &["location: ./lock?name=orders%2f1"]);
    assert_contains(
        &http_request(&proxy, "GET", "/lock?name=orders/1", &oncall, &[]).await.body,
        &["Revoked: "],
    );
    assert_eq!(
        http_request(&proxy, "POST", "/revoke", &oncall, &fields(&csrf_token)).await.status,
        403,
        "it counts once"
    );
    assert_contains(&proxy.log(), &["a lock was revoked", "it hangs", "oncall"]);
    assert!(!proxy.log().contains(&csrf_token) && !proxy.log().contains("rlt_"));
}

/// A busy machine can delay any one page load, so the test tries new proxies until one is prompt.
/// None is if the first scan waits for the scan interval of 2 s.
#[tokio::test]
async fn first_page_load_scans_the_locks_promptly() {
    until("a new proxy whose first page promptly shows the lock", || async {
        let cluster = Cluster::start(1);
        let proxy = Proxy::start(&cluster, &[]).await;
        hold(&proxy, "a", "me").await;

        let asked = Instant::now();
        let page = get_page(&proxy, "/").await;
        let is_prompt = asked.elapsed() < Duration::from_secs(1);
        is_prompt.then(|| assert_contains(&page.body, &["1 lock."]))
    })
    .await;
}

#[tokio::test]
async fn waiter_counts_include_all_proxies() {
    let cluster = Cluster::start(3);
    let proxies = [Proxy::start(&cluster, &[]).await, Proxy::start(&cluster, &[]).await];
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
        ("/", ", 71 clients waiting<"),
        ("/locks", ", 71 clients waiting<"),
        ("/lock?name=a", "first of 71 waiting"),
    ] {
        until(text, async || get_page(&proxies[0], path).await.body.contains(text).then_some(()))
            .await;
    }
}

#[tokio::test]
async fn the_last_renewal_is_shown_at_every_proxy() {
    let cluster = Cluster::start(3);
    let [proxy, other] = [Proxy::start(&cluster, &[]).await, Proxy::start(&cluster, &[]).await];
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
