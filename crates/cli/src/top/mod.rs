//! The `redlockd top` command, a terminal version of the status page.

use std::io::IsTerminal;
use std::time::Duration;

use clap::Args;
use redlock_client::address::Calls;
use redlock_proto::operator_service_client::OperatorServiceClient;
use redlock_proto::{ListNodesRequest, ListWaitsRequest, OverviewRequest};
use tonic::Response;

use super::{CliError, ClientArgs, ExitCode};
use crate::client_args::{OutputFormat, REQUEST_TIMEOUT};
use crate::output::{self, WriteOutcome};

mod activity;
mod dashboard;
mod terminal;

use activity::CombinedActivity;
use dashboard::{Dashboard, DashboardData, LineStyle};
use terminal::{AlternateScreenGuard, TerminalEvent};

/// Arguments of `redlockd top`.
#[derive(Args, Debug)]
#[command(
    after_help = "In a terminal, the display refreshes until you press q or Ctrl-C. Otherwise it \
        is printed once. Set NO_COLOR to disable colours. Each proxy counts only its own refusals \
        and callers, so list all proxies in --server.",
    mut_arg("output", |output| output.hide(true))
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

/// Shows the cluster's health, locks, wait queues and callers, refreshing them if run in a terminal.
pub async fn run(args: TopArgs) -> Result<ExitCode, CliError> {
    if args.client.output == OutputFormat::Json {
        return Err(CliError::usage(
            "`top` has no JSON output; pass `-o json` to `redlockd nodes`, `list` or `waits`",
        ));
    }

    let calls = args.client.connect(REQUEST_TIMEOUT).await?;
    let is_terminal = std::io::stdout().is_terminal();
    let in_colour = is_terminal && std::env::var_os("NO_COLOR").is_none_or(|no| no.is_empty());

    if args.times.is_some() || !is_terminal || !std::io::stdin().is_terminal() {
        print_snapshots(&calls, &args, in_colour).await?;
    } else {
        show_until_quit(calls, &args, in_colour).await?;
    }
    Ok(ExitCode::DONE)
}

/// Prints the dashboard `--times` times, or until stdout is closed.
async fn print_snapshots(calls: &Calls, args: &TopArgs, in_colour: bool) -> Result<(), CliError> {
    for time in 0..args.times.unwrap_or(1) {
        if time > 0 {
            tokio::time::sleep(args.delay).await;
        }

        let snapshot = fetch_snapshot(calls, args).await?;
        let text = Dashboard::new(&snapshot, terminal::columns()).text(in_colour, usize::MAX);
        if output::written(&text).map_err(CliError::output)? == WriteOutcome::Unread {
            break;
        }
    }
    Ok(())
}

/// Refreshes the dashboard on the alternate screen until the user quits.
async fn show_until_quit(
    mut calls: Calls,
    args: &TopArgs,
    in_colour: bool,
) -> Result<(), CliError> {
    let mut screen = AlternateScreenGuard::open().map_err(CliError::output)?;
    let Some(first) = screen.unless_quit(fetch_snapshot(&calls, args)).await else { return Ok(()) };
    let mut snapshot = first?;
    let mut failure = None;

    loop {
        let mut refresh = std::pin::pin!(tokio::time::sleep(args.delay));
        loop {
            let rows = screen.rows().saturating_sub(failure.is_some().into());
            let mut board = Dashboard::fitting(&snapshot, terminal::columns(), rows);
            if let Some(error) = &failure {
                board.add_banner(LineStyle::Bad, format!("Refresh failed: {error}"));
            }
            if !screen.show(&board.text(in_colour, screen.rows())) {
                return Ok(());
            }

            tokio::select! {
                event = screen.next_event() => match event {
                    TerminalEvent::Quit => return Ok(()),
                    TerminalEvent::Resized => {}
                },
                () = &mut refresh => break,
            }
        }

        let Some(fetched) = screen.unless_quit(fetch_snapshot(&calls, args)).await else {
            return Ok(());
        };
        match fetched {
            Ok(new) => {
                snapshot = new;
                failure = None;
            }
            Err(error) => {
                failure = Some(error);
                // Reconnect to whichever configured proxy is reachable.
                let connect = args.client.connect(REQUEST_TIMEOUT);
                let Some(connected) = screen.unless_quit(connect).await else { return Ok(()) };
                if let Ok(new) = connected {
                    calls = new;
                }
            }
        }
    }
}

/// Fetches the data for one screen. Fails only without an overview.
async fn fetch_snapshot(calls: &Calls, args: &TopArgs) -> Result<DashboardData, CliError> {
    let TopArgs { prefix, host, .. } = args;
    let mut client = OperatorServiceClient::new(calls.clone());
    let request = OverviewRequest {
        prefix: prefix.clone(),
        host: host.clone(),
        ..OverviewRequest::default()
    };
    let overview = client.overview(request).await?.into_inner();

    let request = ListWaitsRequest { prefix: prefix.clone(), limit: 0 };
    let waits = client.list_waits(request).await.map(Response::into_inner).map_err(CliError::from);

    // Only a caller that may list the nodes gets their addresses in the overview.
    let mut nodes = None;
    if !overview.cluster.is_empty() {
        let response = client.list_nodes(ListNodesRequest {}).await;
        nodes = Some(response.map(Response::into_inner).map_err(CliError::from));
    }

    let proxies = args.client.servers.proxies()?;
    let mut activity = CombinedActivity::default();
    if proxies.len() > 1 {
        activity = CombinedActivity::fetch(&proxies, prefix).await;
    } else {
        activity.add(&overview);
    }
    Ok(DashboardData { overview, waits, nodes, activity })
}
