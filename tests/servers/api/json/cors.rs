//! Tests CORS by simulating browser requests. `make prove-browser` covers it with a real browser.

use super::*;

const ACQUIRE: &str = "LockService/Acquire";

/// Sends a CORS preflight request and returns the response headers in lower case.
fn preflight(url: &str, version: &str, origin: &str) -> String {
    let method = "access-control-request-method: POST";
    let headers = "access-control-request-headers: authorization,content-type";
    let curl_args = [version, "-X", "OPTIONS", "-H", origin, "-H", method, "-H", headers, url];
    CommandOutput::from(curl(&curl_args, ACQUIRE, "").output().expect("curl")).stdout.to_lowercase()
}

#[tokio::test]
async fn only_listed_origins_are_allowed() {
    let flags = ["--cors-origins", "http://localhost:3000, HTTPS://App.Example.com:443/"];
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().flags(&flags).start().await;
    let url = proxy.url();

    let listed_origin = "origin: https://app.example.com";
    let allow_origin = "access-control-allow-origin: https://app.example.com\r";
    for version in ["--http1.1", "--http2-prior-knowledge"] {
        assert_contains(
            &preflight(&url, version, listed_origin),
            &[
                " 204",
                allow_origin,
                "allow-methods: post",
                "allow-headers: authorization,content-type",
            ],
        );

        let curl_args = [version, "-H", listed_origin, &url];
        let released =
            call_with_lock_id(&curl_args, "LockService/Release", &acquire_lock(&curl_args, "a"));
        assert_contains(&released.head, &[" 200", allow_origin, "vary: origin"]);

        let invalid = call(&curl_args, ACQUIRE, "{}");
        invalid.assert_error(400, "invalid_argument", &["name"]);
        assert_contains(&invalid.head, &[allow_origin, "expose-headers: retry-after"]);

        let without_origin = call(&[version, &url], ACQUIRE, "{}");
        assert!(!without_origin.head.contains("access-control"), "{without_origin:?}");

        for other in [
            "http://app.example.com",
            "https://app.example.com:8443",
            "https://app.example.com.other.example",
            "null",
        ] {
            let origin = format!("origin: {other}");
            let preflight_response = preflight(&url, version, &origin);
            assert!(preflight_response.contains(" 403"), "{other}");
            assert!(!preflight_response.contains("access-control"), "{other}");

            let response = call(&[version, "-H", &origin, &url], ACQUIRE, r#"{"name": "a"}"#);
            response.assert_error(403, "permission_denied", &[other, "cors_origins"]);
            assert!(!response.head.contains("access-control"), "{other}");
        }
    }

    cluster.wait_for_no_keys().await;
}
