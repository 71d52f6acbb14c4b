//! Tests that the status page agrees with the commands about every lock type, and that it revokes
//! only the chosen lease.

use std::collections::BTreeSet;

use redlockd::proto::{AcquireRequest, LockMode, ReleaseRequest, RenewRequest};
use serde_json::Value;

use super::status_page::{basic_auth, get_page, http_request, page_url, wait_for_page};
use crate::api::access::permissions::AccessFixture;
use crate::support::*;

fn lease(name: &str, owner: &str) -> AcquireRequest {
    let reason = format!("work of {owner}");
    AcquireRequest { owner: owner.to_owned(), reason, ttl: seconds(240), ..request_for(name) }
}

fn reader(name: &str, owner: &str) -> AcquireRequest {
    AcquireRequest { mode: LockMode::Shared.into(), ..lease(name, owner) }
}

fn two_names(name: &str, other: &str, owner: &str) -> AcquireRequest {
    let more_names = vec![other.to_owned()];
    AcquireRequest { more_names, mode: LockMode::All.into(), ..lease(name, owner) }
}

fn subtree(name: &str, owner: &str) -> AcquireRequest {
    AcquireRequest { subtree: true, mode: LockMode::All.into(), ..lease(name, owner) }
}

fn long_hold(name: &str, owner: &str) -> AcquireRequest {
    AcquireRequest { hold_for: seconds(7_200), mode: LockMode::Hold.into(), ..lease(name, owner) }
}

/// Returns the text of a page from its headline to its events, without tags.
fn lock_section(page: &str) -> String {
    let (_, main) = page.split_once("<h1>").unwrap();
    let (section, _) = main.split_once("Recent events").unwrap_or_else(|| panic!("{page}"));
    let texts = section.split('<').map(|part| part.split_once('>').map_or(part, |(_, text)| text));
    texts.collect::<String>().replace("&quot;", "\"")
}

/// Returns the words of `text` in lower case, except those that change with time.
fn stable_words(text: &str) -> String {
    let is_time = |word: &str| word.starts_with(|first: char| first.is_ascii_digit());
    let text = text.to_lowercase();
    Vec::from_iter(text.split_whitespace().filter(|word| !is_time(word))).join(" ")
}

/// Returns every lease ID in `text`.
fn lease_ids(text: &str) -> BTreeSet<&str> {
    let ids = text.split("ease ").skip(1).filter_map(|rest| rest.get(..16));
    ids.filter(|id| id.bytes().all(|digit| digit.is_ascii_hexdigit())).collect()
}

/// Checks that the page of `name` has the word `sign`, the same leases as `get` with `flags`, and
/// every detail and waiter that `get` prints. Returns the page's text.
async fn assert_agrees_with_get(proxy: &Proxy, name: &str, flags: &[&str], sign: &str) -> String {
    let output = run(proxy, &[&["get", name], flags].concat()).stdout;
    let page = get_page(proxy, &page_url("/lock", name)).await.body;
    assert_contains(&page, &[&format!("\">{sign}</span></h1>")]);

    let text = lock_section(&page.replace("</li>", " ").replace("</p>", " "));
    assert_eq!(lease_ids(&text), lease_ids(&output), "{name}: {text}");

    let details = [
        "hold:",
        "held for",
        "reason:",
        "revoked:",
        "released:",
        "not released",
        "1 lock",
        "subtree:",
    ];
    for line in output.lines().map(str::trim) {
        if details.iter().any(|start| line.starts_with(start)) {
            assert_contains(&stable_words(&text), &[&stable_words(line)]);
        }
        if let Some(waiter) = line.strip_prefix("waits: ") {
            assert_contains(&text, &["Wait queue", waiter.split(' ').next().unwrap()]);
        }
        if let Some(waiter) = line.strip_prefix("waiting: ") {
            assert_contains(&text, &[&format!("{} is waiting", waiter.split(' ').next().unwrap())]);
        }
    }
    text
}

#[tokio::test]
async fn the_page_agrees_with_get_about_every_lock_type() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let proxy = &deployment.proxy;
    let mut client = proxy.client().await;

    for request in [
        lease("exclusive", "ann"),
        lease("revoked", "ann"),
        reader("shared", "ann"),
        reader("shared", "bob"),
        two_names("one", "other", "ann"),
        subtree("//warehouse/eu", "ann"),
        lease("//shop/7", "ann"),
        long_hold("running", "ann"),
        // Slot 0 of this semaphore is free.
        lease("pool#1", "ann"),
        lease("pool#2", "bob"),
        AcquireRequest { slots: 2, ..lease("full", "ann") },
        AcquireRequest { slots: 2, ..lease("full", "bob") },
    ] {
        granted(&mut client, request).await;
    }
    for name in ["spaced", "spaced-pool#1"] {
        let lock_id = granted(&mut client, lease(name, "ann")).await.lock_id;
        client.release(ReleaseRequest { lock_id, keep_for: seconds(200) }).await.unwrap();
    }
    assert_eq!(run(proxy, &["hold", "frozen", "--for", "4h", "--reason", "freeze"]).code, 0);
    assert_eq!(run(proxy, &["revoke", "revoked", "--reason", "stuck"]).code, 0);

    let slots = ["--slots", "3"];
    let cases: [(&str, &[&str], &str, &[&str]); 14] = [
        ("unused", &[], "free", &["This lock is not held."]),
        ("exclusive", &[], "held", &["Held by ann", "Reason: work of ann"]),
        ("revoked", &[], "revoked", &["cannot be renewed"]),
        ("shared", &[], "shared", &["2 readers", "work of ann", "work of bob", "Held for"]),
        ("other", &[], "held", &["Held by ann"]),
        ("//warehouse/eu/7", &[], "blocked", &["//warehouse/eu and its subtree: held by ann"]),
        ("//warehouse/eu", &[], "held", &["Held by ann", "covers all names below"]),
        ("//shop", &[], "free", &["1 lock is held on a name nested"]),
        ("running", &[], "held", &["Not released", "redlockd revoke --lease"]),
        ("spaced", &[], "held", &["redlockd unhold"]),
        ("frozen", &[], "held", &["Hold: unavailable until", "redlockd unhold"]),
        ("pool", &slots, "semaphore", &["Slot 1: held by ann", "Slot 2: held by bob", "'pool#2'"]),
        ("full", &slots, "semaphore", &["2 slots taken", "Slot 0", "Slot 1"]),
        ("spaced-pool", &slots, "semaphore", &["Released: ", "redlockd unhold"]),
    ];
    for (name, flags, sign, expected) in cases {
        assert_contains(&assert_agrees_with_get(proxy, name, flags, sign).await, expected);
    }

    let mut waiters = tokio::task::JoinSet::new();
    for (name, flags, sign, _) in cases {
        let request = match name {
            "unused" | "//shop" | "pool" | "spaced-pool" => continue,
            "full" => AcquireRequest { slots: 2, ..lease(name, "waiter") },
            _ => lease(name, "waiter"),
        };
        let mut client = client.clone();
        waiters.spawn(async move {
            client.acquire(AcquireRequest { wait: seconds(200), ..request }).await
        });

        // This request waits in the queue of the subtree that blocks it.
        let queue = name.strip_suffix("/7").unwrap_or(name);
        wait_for_page(proxy, &page_url("/lock", queue), "Wait queue").await;
        assert_agrees_with_get(proxy, name, flags, sign).await;
    }
}

#[tokio::test]
async fn both_proxies_show_every_type_of_waiter_as_waiting() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let other = cluster.proxy().start().await;
    let mut client = proxy.client().await;

    let pool = |owner| AcquireRequest { slots: 2, ..lease("pool", owner) };
    let last = granted(&mut client, lease("last", "ann")).await.lock_id;
    let outer = granted(&mut client, lease("outer", "nested")).await.lock_id;
    for request in [
        subtree("//w/eu", "ann"),
        lease("//shop/eu/7", "ann"),
        lease("plain", "ann"),
        lease("//zone/1", "ann"),
        reader("cfg", "ann"),
        pool("ann"),
        pool("ann"),
    ] {
        granted(&mut client, request).await;
    }

    let mut waiters = tokio::task::JoinSet::new();
    for request in [
        lease("//w/eu/7", "picker"),
        reader("//w/eu/8", "auditor"),
        subtree("//shop/eu", "mover"),
        two_names("first", "last", "pair"),
        AcquireRequest { more_names: vec!["//zone".to_owned()], ..subtree("//depot", "both") },
        AcquireRequest { while_holding: vec![outer], ..lease("plain", "nested") },
        reader("plain", "viewer"),
        lease("cfg", "editor"),
        pool("third"),
    ] {
        let mut client = client.clone();
        waiters.spawn(async move {
            client.acquire(AcquireRequest { wait: seconds(200), ..request }).await
        });
    }

    let cases: [(&str, &[&str], &str, &str); 14] = [
        ("//w/eu/7", &[], "blocked", "picker is waiting for //w/eu, and has only reserved this"),
        ("//w/eu/8", &[], "blocked", "auditor is waiting for //w/eu"),
        ("//w/eu", &[], "held", "picker"),
        ("//shop/eu", &[], "reserved", "mover is waiting for the subtree of //shop/eu"),
        ("//shop", &[], "reserved", "mover is waiting for //shop/eu"),
        ("//shop/eu/8", &[], "blocked", "New requests for this name wait behind it."),
        ("//shop/eu/7", &[], "held", "mover is waiting for the subtree of //shop/eu"),
        ("//depot/1", &[], "reserved", "has only reserved //depot and its subtree"),
        ("first", &[], "reserved", "pair is waiting for last"),
        ("last", &[], "held", "pair"),
        ("outer", &[], "held", "Held by nested"),
        ("plain", &[], "held", "viewer"),
        ("cfg", &[], "shared", "editor"),
        ("pool", &["--slots", "2"], "semaphore", "third"),
    ];
    for proxy in [&proxy, &other] {
        wait_for_page(proxy, "/", "9 clients waiting in total").await;
        until("all reservations to be marked", async || {
            let listed = run(proxy, &["list"]).stdout;
            let owners = ["picker", "auditor", "mover", "pair", "both"];
            let is_unmarked = |line: &str| {
                owners.iter().any(|owner| line.contains(owner)) && !line.contains("(waiting)")
            };
            (!listed.lines().any(is_unmarked)).then_some(())
        })
        .await;
        for (name, flags, sign, expected) in cases {
            let text = assert_agrees_with_get(proxy, name, flags, sign).await;
            assert_contains(&text, &[expected]);
            if ["blocked", "reserved"].contains(&sign) {
                assert!(!text.contains("Held by") && !text.contains("revoke"), "{text}");
                assert!(run(proxy, &["get", name]).stdout.starts_with(sign), "{name}");
            }
        }

        for (name, requests) in [
            ("plain", &["exclusive", "shared"][..]),
            ("//shop/eu", &["subtree"]),
            ("//w/eu", &["a name below"]),
        ] {
            let page = get_page(proxy, &page_url("/lock", name)).await.body;
            let output = run(proxy, &["get", name]).stdout;
            let output = Vec::from_iter(output.split_whitespace()).join(" ");
            for request in requests {
                assert_contains(&page, &[&format!(">{request}</td>")]);
                assert_contains(&output, &[&format!("): {request}")]);
            }
        }

        let mut client = proxy.client().await;
        assert_eq!(get(&mut client, "//w").await.leases_below, 0, "only waiters are below");
        let first: Value =
            serde_json::from_str(&run(proxy, &["get", "first", "-o", "json"]).stdout).unwrap();
        assert!(first["waiting"] == true && first["waits_for"] == "last", "{first}");
        assert!(first["outcome"] == "held" && first["fencing_token"].is_null(), "{first}");

        let votes = run(proxy, &["get", "first"]).stdout;
        assert!(votes.contains(" waiter ") && !votes.contains("holder"), "{votes}");

        let listed = run(proxy, &["list"]).stdout;
        assert_contains(&listed, &["pair (waiting)", "picker (waiting)", "mover (waiting)"]);
        assert!(!listed.contains("nested (waiting)"), "{listed}");
        wait_for_page(proxy, "/locks", "<bdi>pair</bdi></a> (waiting)").await;
    }

    release(&mut client, &last).await;
    for proxy in [&proxy, &other] {
        wait_for_page(proxy, "/lock?name=first", ">held</span></h1>").await;
    }
}

#[tokio::test]
async fn a_waiting_reader_hides_no_granted_one_and_leaves_no_note() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let mut client = proxy.client().await;
    let blocker = granted(&mut client, lease("last", "ann")).await.lock_id;
    granted(&mut client, AcquireRequest { ttl: seconds(200), ..reader("cfg", "ann") }).await;

    // The reservation expires last, so the nodes report it for the whole lock.
    let request = AcquireRequest {
        more_names: vec!["last".to_owned()],
        ttl: seconds(290),
        wait: seconds(200),
        ..reader("cfg", "pair")
    };
    let mut waiting_client = client.clone();
    let waiter = tokio::spawn(async move { granted(&mut waiting_client, request).await });
    until("the reservation to be marked", async || {
        run(&proxy, &["get", "cfg"]).stdout.contains("pair has reserved").then_some(())
    })
    .await;

    let state: Value =
        serde_json::from_str(&run(&proxy, &["get", "cfg", "-o", "json"]).stdout).unwrap();
    assert!(state["owner"] == "ann" && state["waiting"].is_null(), "{state}");
    let listed = run(&proxy, &["list", "cfg"]).stdout;
    assert!(listed.contains("ann") && !listed.contains("(waiting)"), "{listed}");

    assert_contains(&run(&proxy, &["list", "--owner", "pair"]).stdout, &["pair (waiting)"]);

    // The note would otherwise expire while the test waits for its deletion.
    let note = cluster.nodes[0].cli(&["KEYS", "redlockd:about:*:reserved"]);
    assert_eq!(cluster.nodes[0].cli(&["PEXPIRE", &note, "3600000"]), "1", "{note}");

    release(&mut client, &blocker).await;
    release(&mut client, &waiter.await.unwrap().lock_id).await;
    until("the notes to be deleted", async || {
        cluster.nodes[0].cli(&["KEYS", "redlockd:about:*:reserved"]).is_empty().then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_waiting_hold_is_neither_a_hold_nor_a_holder() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let proxy = &deployment.proxy;
    let mut client = proxy.client().await;
    let blocker = granted(&mut client, subtree("//w", "ann")).await.lock_id;

    let request = |name, owner| AcquireRequest { wait: seconds(200), ..long_hold(name, owner) };
    let (mut keeper, mut other) = (client.clone(), client.clone());
    let (kept, revoked) = (request("//w/1", "keeper"), request("//w/2", "other"));
    let keeper = tokio::spawn(async move { granted(&mut keeper, kept).await });
    tokio::spawn(async move { other.acquire(revoked).await });

    let listed = until("the reservations to be marked", async || {
        let listed = run(proxy, &["list"]).stdout;
        (listed.contains("keeper (waiting)") && listed.contains("other (waiting)"))
            .then_some(listed)
    })
    .await;
    assert!(!listed.contains("hold until"), "{listed}");
    let state: Value =
        serde_json::from_str(&run(proxy, &["get", "//w/1", "-o", "json"]).stdout).unwrap();
    assert!(state["waiting"] == true && state["until"].is_null(), "{state}");

    let revoked = run(proxy, &["revoke", "//w/2", "--reason", "test"]).stdout;
    assert!(revoked.contains("other") && !revoked.contains("held by"), "{revoked}");

    release(&mut client, &blocker).await;
    keeper.await.unwrap();
    until("the granted hold to be listed", async || {
        run(proxy, &["list", "//w/1"]).stdout.contains("hold until").then_some(())
    })
    .await;
}

#[tokio::test]
async fn the_age_of_a_lease_excludes_its_wait() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let mut client = deployment.proxy.client().await;
    let blocker = granted(&mut client, lease("last", "ann")).await.lock_id;

    let request = two_names("first", "last", "pair");
    let request = AcquireRequest { wait: seconds(200), reason: String::new(), ..request };
    let mut waiting_client = client.clone();
    let waiter = tokio::spawn(async move { granted(&mut waiting_client, request).await });
    let age = || {
        let output = run(&deployment.proxy, &["get", "first", "-o", "json"]).stdout;
        serde_json::from_str::<Value>(&output).unwrap()["held_for_ms"].as_u64()
    };
    until("the reservation to be two seconds old", async || age().filter(|ms| *ms > 2_000)).await;

    let released = std::time::Instant::now();
    release(&mut client, &blocker).await;
    waiter.await.unwrap();
    // The stored time is rounded down.
    until("the age to start at the grant", async || {
        age().filter(|ms| u128::from(*ms) <= released.elapsed().as_millis() + 1)
    })
    .await;
}

#[tokio::test]
async fn a_blocking_waiter_reveals_no_hidden_name() {
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let access = AccessFixture::new();
    access.write(&[("public", "see = [\"//a/*\", \"first\"]\n[anybody]\nlock = [\"*\"]")]);
    let proxy = access.proxy(&cluster, &[]).await;
    let mut client = proxy.client().await;

    let mut waiters = tokio::task::JoinSet::new();
    for (held, request) in
        [("//a/7", subtree("//a", "secret")), ("secret", two_names("first", "secret", "pair"))]
    {
        granted(&mut client, lease(held, "ann")).await;
        let mut client = client.clone();
        waiters.spawn(async move {
            client.acquire(AcquireRequest { wait: seconds(200), ..request }).await
        });
    }

    for (name, sign) in [("//a/8", "blocked"), ("first", "reserved")] {
        let output = until(sign, async || {
            let output = access.run_as(&proxy, "public", &["get", name]).stdout;
            output.starts_with(sign).then_some(output)
        })
        .await;
        let path = page_url("/lock.json", name);
        let json = http_request(&proxy, "GET", &path, &basic_auth("public"), &[]).await;
        assert!(json.status == 200 && !json.body.contains("secret"), "{}", json.body);
        assert_contains(&stable_words(&output), &["that you may not see"]);
    }
}

#[tokio::test]
async fn the_page_agrees_with_job_about_a_finished_period() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let proxy = &deployment.proxy;
    let period = ["--once-per", "month", "--time-zone", "Pacific/Kiritimati"];
    let mut job = redlockd();
    job.args(["run", "--server", &proxy.url()]).args(period).args(["report", "--", "true"]);
    assert!(job.status().unwrap().success());

    let output = run(proxy, &[&["job", "report"], &period[..]].concat()).stdout;
    let output = Vec::from_iter(output.split_whitespace());
    let at = output.windows(2).position(|words| words == ["succeeded", "at"]).unwrap();
    let (label, result) = (output[at - 1], output[at..at + 5].join(" "));

    let page = wait_for_page(proxy, "/lock?name=report", "Periods that are done").await.body;
    assert_contains(&lock_section(&page), &[label, &result, "the next one is not blocked"]);
    // A month in that time zone ends at 10:00 UTC.
    let end = ["for the period that ends at ", "T10:00:00Z", "The next period begins in "];
    assert_contains(&lock_section(&page), &end);

    let marker = lock_section(&get_page(proxy, &format!("/lock?name=report@{label}")).await.body);
    assert_contains(&marker, &[&result, "does not block the next period", "repeats the job"]);
    assert!(!marker.contains("for another") && !marker.contains("until"), "{marker}");
    assert_contains(&marker, &end);

    let overview = wait_for_page(proxy, "/", "period done").await.body;
    assert!(overview.contains("T10:00:00Z") && !overview.contains("hold until"), "{overview}");
}

#[tokio::test]
async fn a_revocation_ends_only_the_chosen_lease() {
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let access = AccessFixture::new();
    access.write(&[("oncall", "see = [\"*\"]\nforce = [\"*\"]\n[anybody]\nlock = [\"*\"]")]);
    let proxy = access.proxy(&cluster, &[]).await;
    let mut client = proxy.client().await;

    let oncall = basic_auth("oncall");
    let open = async |path: &str| http_request(&proxy, "GET", path, &oncall, &[]).await;
    let submit = async |name: &str, lease: &str, token: &str, reason: &str| {
        let fields = [("name", name), ("lease", lease), ("slip", token), ("reason", reason)];
        http_request(&proxy, "POST", "/revoke", &oncall, &fields).await
    };
    let only_form = async |name: &str| {
        let lease = open(&page_url("/lock", name)).await.hidden("lease");
        open(&format!("/revoke?name={name}&lease={lease}")).await
    };

    // The stuck reader's lease does not expire last.
    let stuck = AcquireRequest { ttl: seconds(120), ..reader("cfg", "stuck") };
    let stuck = granted(&mut client, stuck).await.lock_id;
    let healthy = granted(&mut client, reader("cfg", "healthy")).await.lock_id;
    let holders = get(&mut client, "cfg").await.holders;
    let [other, chosen] = [&*holders[0].lease, &*holders[1].lease];
    let buttons = [chosen, other].map(|id| format!("<button name=\"lease\" value=\"{id}\">"));
    assert_contains(&open("/lock?name=cfg").await.body, &[&buttons[0], &buttons[1]]);

    let form = open(&format!("/revoke?name=cfg&lease={chosen}")).await;
    assert_contains(&form.body, &["work of stuck", "The other holders keep their leases."]);
    assert!(!form.body.contains("sent to the holder"), "no reason reaches another proxy's holder");
    assert_eq!(open("/revoke?name=cfg").await.status, 400);
    for lease in [other, ""] {
        assert_eq!(submit("cfg", lease, &form.hidden("slip"), "why").await.status, 403);
    }

    let too_long = "ü".repeat(200);
    let form = submit("cfg", chosen, &form.hidden("slip"), &too_long).await;
    assert_eq!((form.status, form.hidden("reason")), (400, too_long));

    let token = form.hidden("slip");
    let click = || submit("cfg", chosen, &token, "why");
    for result in <[_; 2]>::from(tokio::join!(click(), click())) {
        assert_contains(&result.body, &["Revoked the lease of", "<bdi>stuck</bdi>"]);
        assert!(!result.body.contains("action=\"./revoke\""), "{}", result.body);
    }
    assert_eq!(proxy.log().matches("a lock was revoked").count(), 1);
    assert!(is_held(&mut client, &healthy).await && !is_held(&mut client, &stuck).await);

    // The browser's Back button loads the form again.
    release(&mut client, &stuck).await;
    let back = open(&format!("/revoke?name=cfg&lease={chosen}")).await;
    assert_contains(&back.body, &["<h1>The lease has ended</h1>"]);
    assert!(back.status == 200 && !back.body.contains("othing"), "{}", back.body);

    // The lock changes its holder while the form is open.
    let first = granted(&mut client, lease("job", "first")).await.lock_id;
    let form = only_form("job").await;
    release(&mut client, &first).await;
    let next = granted(&mut client, lease("job", "next")).await.lock_id;
    assert_eq!(submit("job", &form.hidden("lease"), &form.hidden("slip"), "why").await.status, 409);
    assert!(is_held(&mut client, &next).await);

    granted(&mut client, two_names("shelf", "stock", "next")).await;
    let form = only_form("shelf").await.body;
    assert_contains(&form, &["granted 1 other name", "./lock?name=stock"]);
    assert!(!only_form("job").await.body.contains("was granted"));

    // The only reader of the parent is the subtree lock.
    let lock_id = granted(&mut client, subtree("//a/b", "mover")).await.lock_id;
    // The nodes store the age of a parent's lease only from its first renewal.
    assert_contains(&only_form("//a").await.body, &["names that this page cannot list"]);
    client.renew(RenewRequest { lock_id, ttl: seconds(240), ..<_>::default() }).await.unwrap();
    until("the form to name the subtree lock", async || {
        only_form("//a").await.body.contains("<bdi>//a/b</bdi>").then_some(())
    })
    .await;

    granted(&mut client, long_hold("backup", "running")).await;
    let form = only_form("backup").await;
    assert_eq!(
        submit("backup", &form.hidden("lease"), &form.hidden("slip"), "why").await.status,
        200
    );
    assert_contains(&open("/lock?name=backup").await.body, &["redlockd revoke --now --lease"]);
}

#[tokio::test]
async fn the_pages_of_a_filtered_list_have_the_same_locks_as_list() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let proxy = &deployment.proxy;
    let mut client = proxy.client().await;
    for number in 0..330 {
        let owner = ["ann@web-1:1000", "ann@web-1:1001", "bob@web-1:1000"][number % 3];
        granted(&mut client, lease(&format!("orders/{number}"), owner)).await;
    }
    for (name, owner) in [("x", "bob@web-1:7"), ("y", "ann@web-1:1001")] {
        granted(&mut client, reader(name, owner)).await;
        granted(&mut client, reader(name, "bob@web-1:8")).await;
    }

    let name = |lock: &Value| lock["name"].as_str().unwrap().to_owned();
    let listed = |owner: &str| {
        let output = run(proxy, &["list", "--owner", owner, "-o", "json"]).stdout;
        Vec::from_iter(output.lines().map(|line| name(&serde_json::from_str(line).unwrap())))
    };
    let mut both_processes = [listed("ann@web-1:1000"), listed("ann@web-1:1001")].concat();
    both_processes.sort();

    for (owner, expected) in
        [("ann@web-1:1000", listed("ann@web-1:1000")), ("ann@web-1", both_processes)]
    {
        // The first request starts the scan, which need not finish in time.
        let (mut names, mut token) = (Vec::new(), String::new());
        while names.is_empty() || !token.is_empty() {
            let path = format!("/locks.json?owner={owner}&page_token={token}");
            let page = get_page(proxy, &path).await.json();
            let locks = page["first"].as_array().unwrap();
            names.extend(locks.iter().map(name));
            token = page["next_page_token"].as_str().unwrap().to_owned();
            assert!(token.is_empty() || locks.len() == 100, "a page has {} locks", locks.len());
        }
        assert_eq!(names, expected, "{owner}");

        let count = format!(">{} locks", expected.len());
        wait_for_page(proxy, &format!("/locks?owner={owner}"), &format!("{count}.")).await;
    }

    let page = wait_for_page(proxy, "/locks?prefix=orders&host=web-1", "Next page").await;
    assert_contains(&page.body, &["redlockd list --host=web-1 -- orders"]);

    let invalid = get_page(proxy, "/locks?prefix=orders&host=ann@web-1").await;
    assert_eq!((invalid.status, &*invalid.hidden("host")), (400, "ann@web-1"));
    let pasted = get_page(proxy, "/lock?name=orders/7+").await.body;
    assert_contains(&pasted, &["Did you mean <a href=\"./lock?name=orders%2F7\">"]);
}

#[tokio::test]
async fn a_shared_lock_is_ranked_by_its_oldest_holder() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let mut client = proxy.client().await;

    // The scan reads a lock with many holders separately.
    for (name, newer_readers) in [("few", 1), ("many", 30)] {
        granted(&mut client, AcquireRequest { ttl: seconds(120), ..reader(name, "stuck") }).await;
        for _ in 0..newer_readers {
            // Without a reason, the nodes store no age until the first renewal.
            granted(&mut client, AcquireRequest { reason: String::new(), ..reader(name, "newer") })
                .await;
        }
    }

    let longest = until("both locks to be ranked", async || {
        let page = get_page(proxy, "/index.json").await.json();
        page["overview"]["longest_held"].as_array().filter(|locks| locks.len() == 2).cloned()
    })
    .await;
    assert!(longest.iter().all(|lock| lock["owner"] == "stuck"), "{longest:?}");
}

#[tokio::test]
async fn a_failed_lookup_is_not_shown_as_an_empty_result() {
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let access = AccessFixture::new();
    access.write(&[("oncall", "see = [\"*\"]\noperate = true\nrate = 2")]);
    let proxy = access.proxy(&cluster, &[]).await;

    let open = async |path: &str, text: &str| {
        until(text, async || {
            // A request that follows at once would not even be authenticated.
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            let page = http_request(&proxy, "GET", path, &basic_auth("oncall"), &[]).await;
            page.body.contains(text).then_some(page)
        })
        .await
    };
    let page = open("/", "Cannot look up the wait queues").await.body;
    assert!(!page.contains("No clients are waiting"), "{page}");
    let page = open("/lock?name=a", "Cannot look up the events").await.body;
    assert!(!page.contains("No events"), "{page}");
    let page = open("/lock?name=a", "Cannot look up whether this name has semaphore").await.body;
    assert!(page.contains(">unknown</span></h1>") && !page.contains("is not held"), "{page}");

    let json = open("/index.json", "failed_lookups").await.json();
    assert!(json["waits"].is_null() && json["failed_lookups"]["waits"].is_string(), "{json}");
}

#[tokio::test]
async fn a_path_below_a_hidden_subtree_lock_is_not_called_free() {
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let access = AccessFixture::new();
    access.write(&[("oncall", "see = [\"//a/*\"]\n[anybody]\nlock = [\"*\"]")]);
    let proxy = access.proxy(&cluster, &[]).await;
    let mut client = proxy.client().await;
    let mode = LockMode::All.into();
    granted(&mut client, AcquireRequest { subtree: true, mode, ..lease("//a", "mover") }).await;

    let page = http_request(&proxy, "GET", "/lock?name=//a/7", &basic_auth("oncall"), &[]).await;
    assert_contains(&page.body, &[">blocked</span></h1>", "A subtree lock is held or reserved"]);
    assert!(!page.body.contains("mover"), "{}", page.body);
}

#[tokio::test]
async fn a_job_with_hidden_markers_is_not_called_free() {
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let access = AccessFixture::new();
    access.write(&[("viewer", "see = [\"report\"]"), ("oncall", "see = [\"report*\"]")]);
    let proxy = access.proxy(&cluster, &[]).await;
    let open = async |caller| {
        http_request(&proxy, "GET", "/lock?name=report", &basic_auth(caller), &[]).await.body
    };

    assert_contains(&open("viewer").await, &[">not held</span></h1>", "may not see its markers"]);
    assert_contains(&open("oncall").await, &[">free</span></h1>"]);
}
