//! Ends a quarantine as an operator who reads only the error of an acquire.

use super::{Proxy, request_for, run, until};

/// Waits until acquiring `name` fails with an error that names `redlockd nodes end-quarantine`, and
/// runs that command until it succeeds. Returns its arguments.
pub async fn follow_quarantine_advice(proxy: &Proxy, name: &str) -> String {
    let arguments = until("an error that names the command", async || {
        let error = proxy.client().await.acquire(request_for(name)).await.err()?;
        let mut commands = error.message().split('`').filter_map(|it| it.strip_prefix("redlockd "));
        commands.find(|command| command.starts_with("nodes end-quarantine")).map(str::to_owned)
    })
    .await;

    run_until_done(proxy, &Vec::from_iter(arguments.split(' '))).await;
    arguments
}

/// Repeats a command for as long as its error asks for that. Returns its standard output.
pub async fn run_until_done(proxy: &Proxy, args: &[&str]) -> String {
    until("the command to succeed", async || {
        let output = run(proxy, args);
        let should_repeat = output.stderr.to_lowercase().contains("repeat the command");
        assert!(output.code == 0 || should_repeat, "{}", output.stderr);
        (output.code == 0).then_some(output.stdout)
    })
    .await
}
