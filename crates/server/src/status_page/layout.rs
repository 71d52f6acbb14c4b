//! The layout shared by all status pages: HTML head, navigation, lock search field and footer.

use std::sync::LazyLock;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use maud::{DOCTYPE, Html, html};
use redlockd_api::access::ANYBODY;
use redlockd_format::health::{HealthLevel, cluster_label};
use redlockd_format::holder::end_time;
use redlockd_redis::hash::sha256;

const STYLE: &str = include_str!("style.css");
const REFRESH_SCRIPT: &str = include_str!("auto_refresh.js");

/// The `Content-Security-Policy` header of every status page, which keeps injected markup from
/// running.
///
/// It allows only the built-in style sheet and script. Forms and the script's refresh can reach
/// only this origin.
pub(super) static CONTENT_SECURITY_POLICY: LazyLock<String> = LazyLock::new(|| {
    format!(
        "default-src 'none'; style-src {}; script-src {}; img-src data:; connect-src 'self'; \
         form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
        hash_source(STYLE),
        hash_source(REFRESH_SCRIPT)
    )
});

/// Returns the source expression with which the policy allows an inline style sheet or script.
fn hash_source(text: &str) -> String {
    format!("'sha256-{}'", STANDARD.encode(sha256(text)))
}

/// The cluster that a status page describes, and the proxy that served the page.
pub(super) struct ClusterAndProxy {
    /// The addresses of the cluster's lock nodes, or `None` if the client may not list the nodes.
    pub cluster: Option<Vec<String>>,
    /// The proxy's host name and port.
    pub proxy: String,
}

/// Per-page settings for the shared layout.
pub(super) struct PageLayout<'a> {
    /// Title shown in the browser tab.
    pub title: String,
    /// Health level, which determines the favicon's colour.
    pub health_level: HealthLevel,
    /// The client's identity, or empty if the proxy has no access file.
    pub identity: &'a str,
    /// The cluster and proxy, or `None` if the client is not authenticated.
    pub source: Option<&'a ClusterAndProxy>,
    /// The label of the navigation link that leads to this page, or empty.
    pub section: &'a str,
    /// True if the page refreshes its data periodically.
    pub is_live: bool,
    /// Initial value of the search field.
    pub name: &'a str,
    /// URL of the JSON version of the page, or empty if there is none.
    pub json: String,
    /// The content above the data, such as a form. A refresh does not replace it.
    pub controls: Html,
}

impl PageLayout<'_> {
    /// Renders a complete HTML document around `data`.
    pub(super) fn render(&self, data: Html) -> String {
        let proxy = self.source.map_or("", |source| &source.proxy);
        let page = html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta charset="utf-8";
                    meta name="viewport" content="width=device-width, initial-scale=1";
                    title { (self.title) " · redlockd " (proxy) }
                    link #icon rel="icon" href=(self.favicon_url());
                    style { (Html::from_already_escaped_const(STYLE)) }
                    @if self.is_live {
                        script { (Html::from_already_escaped_const(REFRESH_SCRIPT)) }
                        // A reload discards typed text, so it happens less often.
                        noscript { meta http-equiv="refresh" content="15"; }
                    }
                }
                body {
                    p #stale role="status" {}
                    (self.header())
                    main { (self.controls) div #data data-live[self.is_live] { (data) } }
                    footer { @if !self.json.is_empty() { a href=(self.json) { "View as JSON" } } }
                }
            }
        };
        page.into_string()
    }

    fn favicon_url(&self) -> String {
        let colour = match self.health_level {
            HealthLevel::Good => "1a7f37",
            HealthLevel::Fair => "e0a63a",
            HealthLevel::Bad => "c1121f",
        };
        format!(
            "data:image/svg+xml,%3Csvg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 8 \
             8'%3E%3Ccircle cx='4' cy='4' r='4' fill='%23{colour}'/%3E%3C/svg%3E"
        )
    }

    fn header(&self) -> Html {
        let link = |label: &str, url: &str| {
            let current = (label == self.section).then_some("page");
            html! { a href=(url) aria-current=[current] { (label) } }
        };
        html! {
            header {
                a href="./" { "redlockd" }
                @if let Some(source) = self.source {
                    nav {
                        (link("Overview", "./")) (link("Locks", "./locks"))
                        (link("Waits", "./#waits"))
                        @if source.cluster.is_some() { (link("Nodes", "./#nodes")) }
                    }
                }
                form action="./lock" {
                    input name="name" type="search" aria-label="Lock name or prefix"
                        placeholder="Lock name or prefix" value=(self.name) autocapitalize="none"
                        autocomplete="off" spellcheck="false" required;
                    button { "Search" }
                }
                @match self.identity {
                    "" => {},
                    ANYBODY => a href="./login" { "Log in" },
                    identity => small { "Logged in as " (identity) },
                }
                p.source {
                    @if let Some(ClusterAndProxy { cluster, proxy }) = self.source {
                        @if let Some(nodes) = cluster {
                            span title=(nodes.join(", ")) { "Cluster " (cluster_label(nodes)) }
                        }
                        span { "Proxy " (proxy) }
                        span { "Version " (env!("CARGO_PKG_VERSION")) }
                    }
                    span #updated { "Data from " (end_time(Duration::ZERO)) }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn injected_scripts_cannot_run() {
        assert!(
            CONTENT_SECURITY_POLICY.starts_with("default-src 'none'")
                && !CONTENT_SECURITY_POLICY.contains("unsafe")
                && !CONTENT_SECURITY_POLICY.contains('*')
        );
        assert_eq!(CONTENT_SECURITY_POLICY.matches("'sha256-").count(), 2);
        let source = ClusterAndProxy {
            cluster: Some(vec!["\"><script>".to_owned()]),
            proxy: "<b>".to_owned(),
        };
        let layout = PageLayout {
            source: Some(&source),
            section: "",
            title: "</title><script>".to_owned(),
            health_level: HealthLevel::Good,
            identity: "<b>",
            is_live: true,
            name: "\"><script>",
            json: "./lock.json?name=\"><script>".to_owned(),
            controls: Html::default(),
        };
        let page = layout.render(Html::default());
        assert_eq!(page.matches("<script>").count(), 1, "{page}");
        assert!(!page.contains("<b>") && !page.contains(" style="), "{page}");
    }
}
