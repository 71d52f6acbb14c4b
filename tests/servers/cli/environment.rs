//! Tests that empty environment variables count as unset.

use super::{DONE, USAGE, assert_failed};
use crate::support::*;

#[tokio::test]
async fn empty_variables_are_ignored() {
    let run = |args: &[&str]| -> CommandOutput {
        let names =
            ["CONFIG", "SERVER", "CA_FILE", "CERT_FILE", "KEY_FILE", "TOKEN_FILE", "SERVER_NAME"];
        redlockd()
            .args(args)
            .envs(names.map(|name| (format!("REDLOCKD_{name}"), "")))
            .output()
            .unwrap()
            .into()
    };

    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let serve = [
        "serve",
        "--check-config",
        "--nodes-urls",
        &cluster.nodes[0].url(),
        "--fencing-counter",
        "quorum",
    ];

    for args in [&serve[..], &["nodes", "--server", &proxy.url()]] {
        let output = run(args);
        assert_eq!(output.code, DONE, "{args:?}: {}", output.stderr);
    }

    // An empty flag is usually a mistake in a script, so it stays an error.
    assert_failed(&run(&[&serve[..], &["--config", ""]].concat()), USAGE, &["--config"]);
}
