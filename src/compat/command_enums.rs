//! The released enums of subcommands. The program parses a `CommandLine`, which has them all.

use std::process::ExitCode;

use clap::{Parser, Subcommand};

use crate::commands::args::{
    BootstrapArgs, CanArgs, CheckArgs, CompletionsArgs, DevArgs, ManArgs, ReassignArgs, ServeArgs,
    TokenArgs,
};
use crate::commands::reassign;

/// A distributed lock service that runs Redlock on independent Redis servers and serves it over
/// gRPC.
///
/// Unless fencing tokens are checked, Redlock is an efficiency lock: it almost always keeps two
/// workers off the same job, but cannot guarantee it. If a double run would cause harm, send the
/// token with every read and write, and make the protected resource reject any token lower than the
/// highest it has seen.
#[derive(Debug, Parser)]
#[command(name = "redlockd", version, max_term_width = 100)]
pub struct Cli {
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The subcommands of `redlockd`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run the proxy
    Serve(ServeArgs),
    /// Start local Redis servers and a proxy for development
    Dev(DevArgs),
    /// Check the configured Redis servers for unsafe settings and other problems
    Check(CheckArgs),
    /// Initialise a new cluster so that its nodes can vote immediately
    Bootstrap(BootstrapArgs),
    /// Run a command while holding a lock
    Run(redlockd_cli::run::RunArgs),
    /// Acquire a lock and print its lock ID
    Acquire(redlockd_cli::acquire::AcquireArgs),
    /// Release a lock
    Release(redlockd_cli::release::ReleaseArgs),
    /// Extend the lease on a lock
    Renew(redlockd_cli::renew::RenewArgs),
    /// Show the holder and waiters of a lock
    Get(redlockd_cli::get::GetArgs),
    /// List held locks
    List(redlockd_cli::list::ListArgs),
    /// Show wait queues and deadlocks
    Waits(redlockd_cli::waits::WaitsArgs),
    /// Stream lock events as they happen
    Watch(redlockd_cli::watch::WatchArgs),
    /// Show recent lock events from one or more proxies
    History(redlockd_cli::history::HistoryArgs),
    /// Revoke the lease of a lock's current holder
    Revoke(redlockd_cli::revoke::RevokeArgs),
    /// Show a live view of cluster health, locks and waiters
    Top(redlockd_cli::top::TopArgs),
    /// Show the state of each Redis node, or change the node list
    Nodes(redlockd_cli::nodes::NodesArgs),
    /// List node groups, or migrate a name prefix between groups
    Groups(redlockd_cli::groups::GroupsArgs),
    /// Show this client's identity and permissions
    #[command(name = "whoami")]
    WhoAmI(redlockd_cli::whoami::WhoAmIArgs),
    /// Check whether an access file grants a permission to a client
    Can(CanArgs),
    /// Generate a bearer token and its entry for the access file
    Token(TokenArgs),
    /// Print a shell completion script
    Completions(CompletionsArgs),
    /// Write a man page for each command to a directory
    Man(ManArgs),
    /// Internal helper that `redlockd run` uses to start the user's command
    #[command(hide = true)]
    RunChild(redlockd_cli::run::RunChildArgs),
}

// The subcommands that were added after `Command` was released, because that enum cannot grow. A doc
// comment here would replace the program's description in the help.
#[doc(hidden)]
#[derive(Debug, Subcommand)]
#[non_exhaustive]
pub enum AddedCommand {
    /// Keep a lock unavailable for hours or days, without a running process
    Hold(redlockd_cli::hold::HoldArgs),
    /// End a hold early
    Unhold(redlockd_cli::unhold::UnholdArgs),
    /// Check whether a scheduled job has run
    Job(redlockd_cli::job::JobArgs),
    /// Change the cluster's maximum TTL
    Limits(redlockd_cli::settings::LimitsArgs),
}

impl AddedCommand {
    /// Runs the command against a proxy.
    pub async fn run(self) -> Result<redlockd_cli::ExitCode, redlockd_cli::CliError> {
        match self {
            Self::Hold(args) => redlockd_cli::hold::run(args).await,
            Self::Unhold(args) => redlockd_cli::unhold::run(args).await,
            Self::Job(args) => redlockd_cli::job::run(args).await,
            Self::Limits(args) => redlockd_cli::settings::limits(args).await,
        }
    }
}

// The added subcommands that connect to the Redis servers instead of a proxy.
#[doc(hidden)]
#[derive(Debug, Subcommand)]
#[non_exhaustive]
pub enum AddedServerCommand {
    /// Move a Redis server to this cluster, or give a copied cluster its own ID
    Reassign(ReassignArgs),
}

impl AddedServerCommand {
    /// Runs the command.
    pub fn run(self) -> ExitCode {
        let Self::Reassign(args) = self;
        reassign::run(&args)
    }
}
