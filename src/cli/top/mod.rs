//! `redlockd top`: what the page of a proxy shows, in a terminal.

use std::io::IsTerminal;
use std::time::Duration;

use clap::Args;

use crate::client::address::Calls;
use crate::out::{self, Told};
use crate::proto::operator_service_client::OperatorServiceClient;
use crate::proto::{ListNodesRequest, ListWaitsRequest, OverviewRequest};

use super::{CliError, ClientArgs, ExitCode, PATIENCE};

mod board;
mod terminal;

use board::{Board, Look};
use terminal::Screen;

/// Arguments.
#[derive(Args, Debug)]
#[command(
    after_help = "In a terminal it goes on until q or Ctrl-C; elsewhere it prints once. Colours can be turned off by NO_COLOR."
)]
pub struct TopArgs {
    /// Print so often, a screen after the other, and end
    #[arg(short = 'n', long, value_name = "TIMES")]
    times: Option<u32>,
    /// How often to look again
    #[arg(short = 'd', long, default_value = "2s", value_parser = humantime::parse_duration, value_name = "DURATION")]
    delay: Duration,
    /// Only names that begin so
    #[arg(long, default_value = "", hide_default_value = true, value_name = "PREFIX")]
    prefix: String,
    #[command(flatten)]
    client: ClientArgs,
}

/// Shows whether locks are granted, and who holds what.
pub async fn run(args: TopArgs) -> Result<ExitCode, CliError> {
    let mut calls = args.client.connect(Duration::ZERO, PATIENCE).await?;
    let is_terminal = std::io::stdout().is_terminal();
    let in_colour = is_terminal && std::env::var_os("NO_COLOR").is_none_or(|no| no.is_empty());
    if args.times.is_some() || !is_terminal || !std::io::stdin().is_terminal() {
        for time in 0..args.times.unwrap_or(1) {
            if time > 0 {
                tokio::time::sleep(args.delay).await;
            }
            let board = ask(&calls, &args.prefix).await?;
            let told = out::written(&board.text(in_colour, usize::MAX)).map_err(CliError::untold)?;
            if told == Told::Unread {
                break;
            }
        }
        return Ok(ExitCode::DONE);
    }
    let mut screen = Screen::open().map_err(CliError::untold)?;
    let mut board = ask(&calls, &args.prefix).await?;
    loop {
        if !screen.show(&board.text(in_colour, screen.rows())) || screen.is_left_within(args.delay).await {
            return Ok(ExitCode::DONE);
        }
        match ask(&calls, &args.prefix).await {
            Ok(new) => board = new,
            Err(error) => {
                board.head(Look::Bad, format!("No answer: {error}"));
                // Another one of the list may answer, or the same again.
                if let Ok(new) = args.client.connect(Duration::ZERO, PATIENCE).await {
                    calls = new;
                }
            }
        }
    }
}

async fn ask(calls: &Calls, prefix: &str) -> Result<Board, CliError> {
    let mut client = OperatorServiceClient::new(calls.clone());
    let request = OverviewRequest { prefix: prefix.to_owned(), ..OverviewRequest::default() };
    let overview = client.overview(request).await?.into_inner();
    // Not everybody may know of them.
    let nodes = client.list_nodes(ListNodesRequest {}).await.ok().map(tonic::Response::into_inner);
    let waits = client.list_waits(ListWaitsRequest { prefix: prefix.to_owned(), limit: 0 }).await?.into_inner();
    Ok(Board::of(&overview, &waits, nodes.as_ref()))
}
