//! Tests CORS by simulating browser requests. `make test-page` covers it with a real browser.

use super::*;

const ACQUIRE: &str = "LockService/Acquire";

/// Sends a CORS preflight request and returns the response headers in lower case.
fn preflight(url: &str, version: &str, origin: &str) -> String {
    let (method, headers) = (
        "access-control-request-method: POST",
        "access-control-request-headers: authorization,content-type",
    );
    let way = [version, "-X", "OPTIONS", "-H", origin, "-H", method, "-H", headers, url];
    CommandOutput::from(curl(&way, ACQUIRE, "").output().expect("curl")).stdout.to_lowercase()
}

#[tokio::test]
async fn only_listed_origins_are_allowed() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start(
        &cluster,
        &["--cors-origins", "http://localhost:3000, HTTPS://App.Example.com:443/"],
    )
    .await;
    let url = proxy.url();
    let (ours, readable) = (
        "origin: https://app.example.com",
        "access-control-allow-origin: https://app.example.com\r",
    );
    for version in ["--http1.1", "--http2-prior-knowledge"] {
        assert_contains(
            &preflight(&url, version, ours),
            &[" 204", readable, "allow-methods: post", "allow-headers: authorization,content-type"],
        );
        let way = [version, "-H", ours, &url];
        let released = call_with_lock_id(&way, "LockService/Release", &take(&way, "a"));
        assert_contains(&released.head, &[" 200", readable, "vary: origin"]);
        let wrong = call(&way, ACQUIRE, "{}");
        wrong.assert_error(400, "invalid_argument", &["name"]);
        assert_contains(&wrong.head, &[readable, "expose-headers: retry-after"]);
        assert!(
            !call(&[version, &url], ACQUIRE, "{}").head.contains("access-control"),
            "it is no page"
        );

        for other in [
            "http://app.example.com",
            "https://app.example.com:8443",
            "https://app.example.com.other.example",
            "null",
        ] {
            let origin = format!("origin: {other}");
            let (asked, called) = (
                preflight(&url, version, &origin),
                call(&[version, "-H", &origin, &url], ACQUIRE, r#"{"name": "a"}"#),
            );
            called.assert_error(403, "permission_denied", &[other, "cors_origins"]);
            assert!(
                asked.contains(" 403") && !(asked + &called.head).contains("access-control"),
                "{other}"
            );
        }
    }
    cluster.wait_for_no_keys().await;
}
