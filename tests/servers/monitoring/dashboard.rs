//! Tests that every query of the Grafana dashboard returns data from a real Prometheus that scrapes
//! a real proxy.

use std::process::{Command, Stdio};

use serde_json::Value;

use super::{exercise_rpcs, with_every_metric};
use crate::support::*;

/// Returns the panel title and PromQL expression of every dashboard query.
fn queries() -> Vec<(String, String)> {
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/grafana/redlockd.json");
    let dashboard: Value = serde_json::from_str(&std::fs::read_to_string(file).unwrap()).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();

    let panel_queries = |panel: &Value| {
        let title = panel["title"].clone();
        let targets = panel["targets"].as_array().cloned().unwrap_or_default();
        targets.into_iter().map(move |target| {
            [&title, &target["expr"]].map(|text| text.as_str().unwrap().to_owned()).into()
        })
    };
    panels.iter().flat_map(panel_queries).collect()
}

#[tokio::test]
#[ignore = "slow"]
async fn every_dashboard_query_returns_data() {
    if !toolchains::has_program("prometheus") {
        return;
    }

    let (deployment, _access) = with_every_metric().await;
    let proxy = &deployment.proxy;

    let folder = tempfile::tempdir().unwrap();
    let config = folder.path().join("prometheus.yml");
    let port = free_port();
    let job = format!("{{job_name: redlockd, static_configs: [{{targets: ['{}']}}]}}", proxy.http);
    std::fs::write(
        &config,
        format!(
            "{{global: {{scrape_interval: 500ms, scrape_timeout: 500ms}}, scrape_configs: [{job}]}}"
        ),
    )
    .unwrap();

    let mut prometheus = Command::new("prometheus");
    prometheus.arg(format!("--config.file={}", config.display()));
    prometheus.arg(format!("--storage.tsdb.path={}", folder.path().join("data").display()));
    prometheus.arg(format!("--web.listen-address=127.0.0.1:{port}"));
    let _prometheus = Process::spawn(prometheus.stdout(Stdio::null()).stderr(Stdio::null()));

    let evaluate = |query: &str| -> Vec<f64> {
        let url = format!("http://127.0.0.1:{port}/api/v1/query");
        let query =
            format!("query={}", query.replace("$__rate_interval", "10s").replace("$proxy", ".*"));
        let output: CommandOutput = Command::new("curl")
            .args(["-sG", "--noproxy", "*", &url, "--data-urlencode", &query])
            .output()
            .unwrap()
            .into();

        let response: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
        assert!(response["status"] != "error", "{query}: {response}");
        let series = response["data"]["result"].as_array().cloned().unwrap_or_default();
        series.iter().filter_map(|sample| sample["value"][1].as_str()?.parse().ok()).collect()
    };

    let queries = queries();
    let mut round = 0;
    assert!(queries.len() > 30, "the test sees nothing: {queries:?}");
    for (title, query) in queries {
        until(&format!("an answer to {title}: {query}"), || {
            round += 1;
            let name = format!("orders/{round}");
            let evaluate = &evaluate;
            let query = &query;
            async move {
                // Rates need continuous traffic.
                exercise_rpcs(proxy, &name).await;
                evaluate(query).iter().any(|value| !value.is_nan()).then_some(())
            }
        })
        .await;
    }
}
