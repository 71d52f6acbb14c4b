//! The layout shared by all status pages: HTML head, navigation, lock search field and footer.

use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use redlockd_api::access::ANYBODY;
use redlockd_cluster::hash::sha256;
use redlockd_format::health::{HealthLevel, cluster_label};

use crate::html_builder::HtmlBuilder;

const STYLE: &str = include_str!("style.css");
const REFRESH_SCRIPT: &str = include_str!("auto_refresh.js");

/// The `Content-Security-Policy` header of every status page, which keeps injected markup from
/// running.
///
/// It allows only the built-in style sheet and script, and forms that submit to this origin.
pub(super) static CONTENT_SECURITY_POLICY: LazyLock<String> = LazyLock::new(|| {
    format!(
        "default-src 'none'; style-src {}; script-src {}; img-src data:; form-action 'self'; \
         base-uri 'none'; frame-ancestors 'none'",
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
    /// Whether the page reloads itself periodically.
    pub is_live: bool,
    /// Initial value of the search field.
    pub name: &'a str,
    /// URL of the JSON version of the page, or empty if there is none.
    pub json: String,
}

impl PageLayout<'_> {
    /// Renders a complete HTML document whose main content is written by `inside`.
    pub(super) fn render(&self, inside: impl FnOnce(&mut HtmlBuilder)) -> String {
        let mut page = HtmlBuilder::default();
        page.tag("html", &[("lang", &"en")], |html| {
            html.tag("head", &[], |head| self.head(head));
            html.tag("body", &[], |body| {
                self.header(body);
                body.tag("main", &[], inside);
                self.footer(body);
            });
        });
        page.finish()
    }

    fn head(&self, head: &mut HtmlBuilder) {
        head.void("meta", &[("charset", &"utf-8")]);
        head.void(
            "meta",
            &[("name", &"viewport"), ("content", &"width=device-width, initial-scale=1")],
        );
        head.leaf("title", &[], &self.title);
        head.void("link", &[("rel", &"icon"), ("href", &self.favicon_url())]);
        head.style(STYLE);

        if self.is_live {
            head.script(REFRESH_SCRIPT);
            // Without JavaScript a reload cannot wait for typing to finish, so reload less often.
            head.tag("noscript", &[], |head| {
                head.void("meta", &[("http-equiv", &"refresh"), ("content", &"15")])
            });
        }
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

    fn header(&self, body: &mut HtmlBuilder) {
        body.tag("header", &[], |header| {
            header.leaf("a", &[("href", &"./")], "redlockd");
            self.navigation(header);
            self.search_form(header);

            match self.identity {
                "" => {}
                ANYBODY => header.leaf("a", &[("href", &"./login")], "Log in"),
                identity => header.leaf("small", &[], format!("Logged in as {identity}")),
            }
            self.cluster_and_proxy(header);
        });
    }

    fn search_form(&self, header: &mut HtmlBuilder) {
        header.tag("form", &[("action", &"./lock")], |form| {
            form.void(
                "input",
                &[
                    ("name", &"name"),
                    ("type", &"search"),
                    ("aria-label", &"Lock name or prefix"),
                    ("placeholder", &"Lock name or prefix"),
                    ("value", &self.name),
                    ("autocapitalize", &"none"),
                    ("autocomplete", &"off"),
                    ("spellcheck", &"false"),
                    ("required", &""),
                ],
            );
            form.leaf("button", &[], "Search");
        });
    }

    fn cluster_and_proxy(&self, header: &mut HtmlBuilder) {
        let Some(ClusterAndProxy { cluster, proxy }) = self.source else { return };
        header.tag("p", &[("class", &"source")], |line| {
            if let Some(nodes) = cluster {
                line.leaf(
                    "span",
                    &[("title", &nodes.join(", "))],
                    format!("Cluster {}", cluster_label(nodes)),
                );
            }
            line.leaf("span", &[], format!("Proxy {proxy}"));
            line.leaf("span", &[], concat!("Version ", env!("CARGO_PKG_VERSION")));
        });
    }

    fn navigation(&self, header: &mut HtmlBuilder) {
        let Some(source) = self.source else { return };
        header.tag("nav", &[], |nav| {
            self.navigation_link(nav, "Overview", "./");
            self.navigation_link(nav, "Locks", "./locks");
            self.navigation_link(nav, "Waits", "./#waits");
            if source.cluster.is_some() {
                self.navigation_link(nav, "Nodes", "./#nodes");
            }
        });
    }

    fn navigation_link(&self, nav: &mut HtmlBuilder, label: &str, url: &str) {
        if label == self.section {
            nav.leaf("a", &[("href", &url), ("aria-current", &"page")], label);
        } else {
            nav.leaf("a", &[("href", &url)], label);
        }
    }

    fn footer(&self, body: &mut HtmlBuilder) {
        body.tag("footer", &[], |footer| {
            if self.is_live {
                footer.text("Refreshes every 5 seconds. ");
            }
            if !self.json.is_empty() {
                footer.leaf("a", &[("href", &self.json)], "View as JSON");
            }
        });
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
        };
        let page = layout.render(|_| {});
        assert_eq!(page.matches("<script>").count(), 1, "{page}");
        assert!(!page.contains("<b>") && !page.contains(" style="), "{page}");
    }
}
