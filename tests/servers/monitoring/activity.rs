//! Tests the rankings of contended locks and callers, and the series by prefix and by identity.

use redlockd::proto::operator_service_client::OperatorServiceClient;
use redlockd::proto::session_response::Message as ProxyMessage;
use redlockd::proto::{AcquireRequest, LockMode, OverviewRequest, RecentActivity};

use crate::api::access::permissions::{AccessFixture, token_channel};
use crate::api::session::client::RawSession;
use crate::cluster::groups::group_file;
use crate::support::batches::{acquire_call, call_batch};
use crate::support::*;

async fn activity(proxy: &Proxy, viewer: &'static str, prefix: &str) -> RecentActivity {
    let mut client = OperatorServiceClient::new(token_channel(&proxy.channel().await, viewer));
    let request = OverviewRequest { prefix: prefix.to_owned(), ..Default::default() };
    client.overview(request).await.unwrap().into_inner().activity.unwrap()
}

fn refusals(activity: &RecentActivity) -> Vec<(&str, u64)> {
    activity.contended.iter().map(|lock| (lock.name.as_str(), lock.refusals)).collect()
}

fn lasting(name: &str) -> AcquireRequest {
    AcquireRequest { ttl: seconds(200), ..request_for(name) }
}

async fn acquires(proxy: &Proxy, prefix: &str, outcome: &str) -> f64 {
    let labels = format!("prefix=\"{prefix}\",outcome=\"{outcome}\"");
    proxy.metric(&format!("redlock_prefix_acquires_total{{{labels}}}")).await
}

#[tokio::test]
async fn a_refusal_counts_once_on_every_transport() {
    let flags = ["--metrics-prefixes", "cache/,orders/"];
    let deployment = Deployment::nodes(1).patient().flags(&flags).start().await;
    let proxy = &deployment.proxy;
    let mut client = proxy.client().await;
    let hot = || lasting("cache/home");
    let waiting = || AcquireRequest { wait: millis(20), ..hot() };
    granted(&mut client, hot()).await;
    granted(&mut client, lasting("orders/quiet")).await;

    contended(&mut client, hot()).await;
    contended(&mut client, waiting()).await;
    call_batch(proxy, vec![acquire_call(hot())]).await.unwrap();

    let mut session = RawSession::open(proxy).await;
    session.acquire(hot());
    session.find(|message| matches!(message, ProxyMessage::Contended(_)).then_some(())).await;

    let json = std::process::Command::new("curl")
        .args(["-sf", "--noproxy", "*", "-H", "content-type: application/json"])
        .args(["-d", r#"{"name": "cache/home"}"#])
        .arg(format!("{}/redlock.v1.LockService/Acquire", proxy.url()))
        .output();
    assert_contains(&CommandOutput::from(json.unwrap()).stdout, &["contended"]);

    assert_eq!(acquires(proxy, "cache/", "contended").await, 5.0);
    assert_eq!(acquires(proxy, "cache/", "granted").await, 1.0);
    assert_eq!(acquires(proxy, "orders/", "contended").await, 0.0);

    // These callers go on waiting in another request.
    call_batch(proxy, vec![acquire_call(waiting())]).await.unwrap();
    let request_id = b"the ID of a split wait".to_vec().into();
    contended(&mut client, AcquireRequest { further_wait: seconds(9), request_id, ..waiting() })
        .await;

    assert_eq!(acquires(proxy, "cache/", "contended").await, 5.0);
    let activity = activity(proxy, "", "").await;
    assert_eq!(refusals(&activity), [("cache/home", 5)]);
    let [caller] = &activity.callers[..] else { panic!("{activity:?}") };
    assert_eq!((caller.caller.as_str(), caller.rejections), ("127.0.0.1", 0));
    assert!(caller.requests >= 9, "{caller:?}");
}

#[tokio::test]
async fn each_part_of_a_split_wait_adds_only_its_own_time() {
    let flags = ["--metrics-prefixes", "crawl/,idle/"];
    let deployment = Deployment::nodes(1).patient().flags(&flags).start().await;
    let proxy = &deployment.proxy;
    let mut client = proxy.client().await;
    granted(&mut client, lasting("crawl/a")).await;

    let started = std::time::Instant::now();
    let part = AcquireRequest {
        wait: millis(1_500),
        waited: seconds(3_600),
        further_wait: seconds(9),
        request_id: b"the ID of a split wait".to_vec().into(),
        attempt: 2,
        ..lasting("crawl/a")
    };
    contended(&mut client, part).await;

    let series = |prefix| format!("redlock_prefix_wait_seconds_total{{prefix=\"{prefix}\"}}");
    let waited = proxy.metric(&series("crawl/")).await;
    assert!((1.0..=started.elapsed().as_secs_f64()).contains(&waited), "{waited}");
    assert_eq!(proxy.metric(&series("idle/")).await, 0.0);
    assert_eq!(acquires(proxy, "crawl/", "contended").await, 0.0);
}

#[tokio::test]
async fn a_refusal_counts_for_the_blocking_lock_in_every_group() {
    let default = Deployment::nodes(1).patient().without_bootstrap();
    let eu = Deployment::nodes(1).without_bootstrap();
    let file = group_file("'eu/'", &eu.urls(), "");
    let builder =
        default.proxy().config_file(file.path()).flags(&["--metrics-prefixes", "//,eu/,eu/b"]);
    builder.bootstrap().await;
    let proxy = &builder.start().await;
    let mut client = proxy.client().await;

    let pool = || AcquireRequest { slots: 2, ..lasting("eu/pool") };
    let all = |name| AcquireRequest { mode: LockMode::All.into(), ..lasting(name) };
    let both = || AcquireRequest { more_names: vec!["eu/b".to_owned()], ..all("eu/a") };
    for holder in [pool(), pool(), lasting("eu/b"), AcquireRequest { subtree: true, ..all("//x") }]
    {
        granted(&mut client, holder).await;
    }
    for refused in [pool(), pool(), pool(), both(), both(), lasting("//x/7")] {
        contended(&mut client, refused).await;
    }

    let ranking = [("eu/pool", 3), ("eu/b", 2), ("//x", 1)];
    assert_eq!(refusals(&activity(proxy, "", "").await), ranking);
    assert_eq!(refusals(&activity(proxy, "", "eu/").await), ranking[..2]);
    for (prefix, count) in [("eu/", 5.0), ("eu/b", 2.0), ("//", 1.0)] {
        assert_eq!(acquires(proxy, prefix, "contended").await, count, "{prefix}");
    }

    let mut session = RawSession::open(proxy).await;
    for waiter in [pool(), lasting("eu/b"), lasting("//x/7")] {
        session.acquire(AcquireRequest { wait: seconds(100), ..waiter });
    }
    for (prefix, count) in [("eu/", 2), ("eu/b", 1), ("//", 1)] {
        proxy
            .wait_for_metric(&format!("redlock_prefix_waiters{{prefix=\"{prefix}\"}}"), count)
            .await;
    }
    session.close();
    proxy.wait_for_metric("redlock_prefix_waiters{prefix=\"eu/\"}", 0).await;
}

/// Has `worker` and `public` refused once each, and returns how often `worker` was then rejected.
async fn load_as_two_identities(access: &AccessFixture, proxy: &Proxy) -> u64 {
    use redlockd::proto::lock_service_client::LockServiceClient;

    let channel = proxy.channel().await;
    for (identity, name) in [("public", "public/1"), ("worker", "orders/1")] {
        assert_eq!(access.run_as(proxy, "oncall", &["acquire", name, "--ttl", "200s"]).code, 0);
        let mut client = LockServiceClient::new(token_channel(&channel, identity));
        client.acquire(request_for(name)).await.unwrap();
    }

    let mut worker = LockServiceClient::new(token_channel(&channel, "worker"));
    let mut rejections = 0;
    for number in 0..20 {
        let response = worker.acquire(request_for(&format!("orders/other/{number}"))).await;
        rejections += u64::from(response.is_err());
    }
    assert!(rejections > 0);
    rejections
}

fn access_with_a_rate_limit() -> AccessFixture {
    let access = AccessFixture::new();
    access.write(&[
        ("worker", "lock = ['orders/*']\nrate = 1"),
        ("public", "lock = ['public/*']"),
        ("oncall", "lock = ['*']\noperate = true"),
        ("anybody", "operate = true"),
    ]);
    access
}

#[tokio::test]
async fn a_viewer_sees_only_its_own_locks_and_identity() {
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let access = access_with_a_rate_limit();
    let proxy = access.proxy(&cluster, &[]).await;
    let rejections = load_as_two_identities(&access, &proxy).await;

    let all = activity(&proxy, "oncall", "").await;
    assert_eq!(refusals(&all), [("orders/1", 1), ("public/1", 1)]);
    let first = &all.callers[0];
    assert_eq!((&*first.caller, first.requests, first.rejections), ("worker", 21, rejections));

    let own = activity(&proxy, "public", "").await;
    assert_eq!(refusals(&own), [("public/1", 1)]);
    assert!(own.own_identity_only && !all.own_identity_only);
    assert_eq!(Vec::from_iter(own.callers.iter().map(|it| &it.caller)), ["public"]);

    let top = access.run_as(&proxy, "public", &["top"]).stdout;
    assert_contains(&top, &["At this proxy", "CONTENDED LOCK", "YOUR IDENTITY"]);
    assert!(!top.contains("worker") && !top.contains("Cannot list"), "{top}");
}

#[tokio::test]
async fn a_lock_names_the_identity_or_else_the_owner_that_it_refuses_most() {
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let access = AccessFixture::new();
    access.write(&[
        ("worker", "lock = ['*']"),
        ("public", "lock = ['*']"),
        ("oncall", "lock = ['*']\noperate = true"),
    ]);
    let proxy = access.proxy(&cluster, &[]).await;
    let acquire = |identity, owner| {
        access.run_as(&proxy, identity, &["acquire", "hot", "--ttl", "200s", "--owner", owner]).code
    };

    assert_eq!(acquire("oncall", "holder"), 0);
    for owner in ["poller@web-1:1", "poller@web-1:2", "poller@web-1:3"] {
        assert_eq!(acquire("worker", owner), 1);
    }
    for _ in 0..2 {
        assert_eq!(acquire("public", "batch@web-2:1"), 1);
    }

    for (viewer, caller) in [("oncall", "worker"), ("worker", "worker"), ("public", "poller@web-1")]
    {
        let lock = &activity(&proxy, viewer, "").await.contended[0];
        assert_eq!((&*lock.most_refused, lock.most_refused_count, lock.refusals), (caller, 3, 5));
    }
}

#[tokio::test]
async fn identities_are_published_only_on_protected_metrics() {
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let access = access_with_a_rate_limit();
    let protect = ["--access-protect-metrics", "true"];

    let proxy = access.proxy(&cluster, &protect).await;
    assert_contains(&proxy.scrape().await, &["rejections_total{identity=\"worker\"} 0"]);
    let rejections = load_as_two_identities(&access, &proxy).await;
    proxy.wait_for_metric("redlock_identity_requests_total{identity=\"worker\"}", 21).await;
    let rejected = "redlock_identity_rejections_total{identity=\"worker\"}";
    proxy.wait_for_metric(rejected, rejections as u32).await;

    for flags in [Vec::new(), [protect, ["--access-enforce", "false"]].concat()] {
        let text = access.proxy(&cluster, &flags).await.scrape().await;
        assert!(!text.contains("worker"), "{flags:?}");
    }
}

#[tokio::test]
async fn top_adds_up_the_listed_proxies_and_names_a_missing_one() {
    let Deployment { cluster, proxy: first } = Deployment::nodes(1).patient().start().await;
    let second = cluster.proxy().start().await;
    granted(&mut first.client().await, lasting("hot")).await;
    for proxy in [&first, &second, &second] {
        contended(&mut proxy.client().await, lasting("hot")).await;
    }

    let down = format!("127.0.0.1:{}", free_port());
    let servers = [first.url(), second.url(), down.clone()].join(",");
    let output = redlockd().args(["top", "--server", &servers]).output().unwrap();
    let words = Vec::from_iter(str::from_utf8(&output.stdout).unwrap().split_whitespace());
    assert_contains(
        &words.join(" "),
        &[&format!("{down} are missing"), "At 2 of 3 proxies", "REFUSED hot test 3 "],
    );
}
