//! The `redlockd top` command, a terminal version of the status page.

use std::io::IsTerminal;
use std::time::Duration;

use clap::Args;
use redlock_client::address::Calls;
use redlock_proto::operator_service_client::OperatorServiceClient;
use redlock_proto::{ListNodesRequest, ListWaitsRequest, OverviewRequest};

use super::{CliError, ClientArgs, ExitCode, REQUEST_TIMEOUT};
use crate::output::{self, WriteOutcome};

mod dashboard;
mod terminal;

use dashboard::{Dashboard, DashboardData, LineStyle};
use terminal::{AlternateScreenGuard, TerminalEvent};

/// Arguments of `redlockd top`.
#[derive(Args, Debug)]
#[command(
    after_help = "In a terminal, the display refreshes until you press q or Ctrl-C. Otherwise it \
        is printed once. Set NO_COLOR to disable colours."
)]
pub struct TopArgs {
    /// Print the dashboard this many times, then exit
    #[arg(short = 'n', long, value_name = "TIMES")]
    times: Option<u32>,
    /// Time between refreshes
    #[arg(short = 'd', long, default_value = "2s", value_parser = crate::duration_flag::parse, value_name = "DURATION")]
    delay: Duration,
    /// Show only locks whose names have this prefix
    #[arg(long, default_value = "", hide_default_value = true, value_name = "PREFIX")]
    prefix: String,
    /// Show only locks held by a client on this host, such as web-3 for the owner app@web-3:4711
    #[arg(long, default_value = "", hide_default_value = true, value_name = "HOST")]
    host: String,
    #[command(flatten)]
    client: ClientArgs,
}

/// Shows the cluster's health, held locks and wait queues, refreshing them if run in a terminal.
pub async fn run(args: TopArgs) -> Result<ExitCode, CliError> {
    let mut calls = args.client.connect(Duration::ZERO, REQUEST_TIMEOUT).await?;
    let is_terminal = std::io::stdout().is_terminal();
    let in_colour = is_terminal && std::env::var_os("NO_COLOR").is_none_or(|no| no.is_empty());
    if args.times.is_some() || !is_terminal || !std::io::stdin().is_terminal() {
        for time in 0..args.times.unwrap_or(1) {
            if time > 0 {
                tokio::time::sleep(args.delay).await;
            }
            let board = Dashboard::new(&fetch_snapshot(&calls, &args).await?, terminal::columns());
            let written =
                output::written(&board.text(in_colour, usize::MAX)).map_err(CliError::output)?;
            if written == WriteOutcome::Unread {
                break;
            }
        }
        return Ok(ExitCode::DONE);
    }
    let mut screen = AlternateScreenGuard::open().map_err(CliError::output)?;
    let (mut snapshot, mut failure) = (fetch_snapshot(&calls, &args).await?, None);
    loop {
        let mut refresh = std::pin::pin!(tokio::time::sleep(args.delay));
        loop {
            let mut board = Dashboard::new(&snapshot, terminal::columns());
            failure.iter().for_each(|error| {
                board.add_banner(LineStyle::Bad, format!("Refresh failed: {error}"))
            });
            if !screen.show(&board.text(in_colour, screen.rows())) {
                return Ok(ExitCode::DONE);
            }
            tokio::select! {
                event = screen.next_event() => if event == TerminalEvent::Quit { return Ok(ExitCode::DONE) },
                () = &mut refresh => break,
            }
        }
        failure = fetch_snapshot(&calls, &args).await.map(|new| snapshot = new).err();
        // Reconnect to whichever configured proxy is reachable.
        if failure.is_some()
            && let Ok(new) = args.client.connect(Duration::ZERO, REQUEST_TIMEOUT).await
        {
            calls = new;
        }
    }
}

async fn fetch_snapshot(
    calls: &Calls,
    TopArgs { prefix, host, .. }: &TopArgs,
) -> Result<DashboardData, CliError> {
    let mut client = OperatorServiceClient::new(calls.clone());
    let request = OverviewRequest {
        prefix: prefix.clone(),
        host: host.clone(),
        ..OverviewRequest::default()
    };
    let overview = client.overview(request).await?.into_inner();
    if !host.is_empty() && overview.version.is_empty() {
        let text =
            "this proxy version cannot filter by host; use a newer proxy or `redlockd list --host`"
                .to_owned();
        return Err(CliError { text, code: ExitCode::UNAVAILABLE });
    }
    // Listing nodes requires the `operate` permission, so a failure is not an error.
    let nodes = client.list_nodes(ListNodesRequest {}).await.ok().map(tonic::Response::into_inner);
    let waits = client
        .list_waits(ListWaitsRequest { prefix: prefix.clone(), limit: 0 })
        .await?
        .into_inner();
    Ok(DashboardData { overview, waits, nodes })
}
