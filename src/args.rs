//! The command line.

use std::path::PathBuf;

use clap::builder::PossibleValuesParser;
use clap::{Arg, ArgMatches, Args, Command as ClapCommand, FromArgMatches, Parser, Subcommand, value_parser};
use clap_complete::Shell;

use crate::cli;
use crate::config::{KEYS, Layers, Origin};
use crate::engine::access::Right;
use crate::preflight::Format;

/// A lock service on N independent Redis servers (Redlock), over gRPC.
///
/// Without a checked fencing token Redlock is an efficiency lock: it keeps two workers off the same job nearly always, not
/// always. Where a double run would do harm, let the protected resource refuse a token lower than the highest it has seen.
#[derive(Debug, Parser)]
#[command(name = "redlockd", version, max_term_width = 100)]
pub struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// What to do.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run the proxy
    Serve(ServeArgs),
    /// Start real Redis servers on free loopback ports and a proxy in front of them
    Dev(DevArgs),
    /// Look at the configured servers themselves, and say what is wrong with them
    Check(CheckArgs),
    /// Say once that the configured servers are new, so that they vote at once
    Bootstrap(BootstrapArgs),
    /// Run a command under a lock
    Run(cli::run::RunArgs),
    /// Take a lock and print its lock id
    Acquire(cli::acquire::AcquireArgs),
    /// Give a lock back
    Release(cli::release::ReleaseArgs),
    /// Let the TTL of a lock count from now
    Renew(cli::renew::RenewArgs),
    /// Show who holds a name
    Get(cli::get::GetArgs),
    /// Show which names are held
    List(cli::list::ListArgs),
    /// Show who waits for which lock, and who waits for each other
    Waits(cli::waits::WaitsArgs),
    /// Show what becomes of locks, as it happens
    Watch(cli::watch::WatchArgs),
    /// Show what became of locks of late, by all proxies
    History(cli::history::HistoryArgs),
    /// Take a lock away from its holder
    Revoke(cli::revoke::RevokeArgs),
    /// Show whether locks are granted and who holds them, again and again
    Top(cli::top::TopArgs),
    /// Show the proxy's view of its nodes
    Nodes(cli::nodes::NodesArgs),
    /// Show the groups of nodes, and let names move from one to another
    Groups(cli::groups::GroupsArgs),
    /// Show who we are to the proxy, and what we may do
    #[command(name = "whoami")]
    WhoAmI(cli::whoami::WhoAmIArgs),
    /// Say whether an access file lets a caller do something
    Can(CanArgs),
    /// Make a token for a caller, and the line for the access file
    Token(TokenArgs),
    /// Print what a shell needs to complete our commands and flags
    Completions(CompletionsArgs),
    /// Write the manual pages into a folder, one for each command
    Man(ManArgs),
    /// The step between `run` and its command
    #[command(hide = true)]
    RunChild(cli::run::RunChildArgs),
}

/// `redlockd serve`.
#[derive(Args, Debug)]
#[command(
    after_help = "Every key can also be set in the file (--config) as `table.key`, and by the variable REDLOCKD_TABLE_KEY; \
                        a flag goes before a variable, a variable before the file. Passwords are taken from the file, the \
                        variables REDLOCKD_NODES_PASSWORD and REDLOCKD_FENCING_PASSWORD, or the files named by \
                        --nodes-password-file and --fencing-password-file."
)]
pub struct ServeArgs {
    /// TOML file with the configuration
    #[arg(long, env = "REDLOCKD_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// Check the configuration, print every error, and exit
    #[arg(long)]
    pub check_config: bool,
    /// Print every key with its value and where it came from, and exit
    #[arg(long)]
    pub print_config: bool,
    #[command(flatten)]
    keys: KeyFlags<true>,
}

/// `redlockd check`.
#[derive(Args, Debug)]
#[command(
    after_help = "Exit codes: 0 nothing was found, 1 findings, 64 the configuration is wrong, 69 a server can not be reached."
)]
pub struct CheckArgs {
    /// TOML file with the configuration
    #[arg(long, env = "REDLOCKD_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// How to print the findings; json is one object a line
    #[arg(short, long, value_enum, default_value = "text", value_name = "FORMAT")]
    pub output: Format,
    #[command(flatten)]
    keys: KeyFlags<true>,
}

/// `redlockd bootstrap`.
#[derive(Args, Debug)]
#[command(
    after_help = "New servers look like servers that have lost everything, and vote only after limits.max_ttl. Run this by hand, never from a \
                  manifest, and never after a loss: holders from before may still work. It opens no port, and proxies may run meanwhile.\n\n\
                  Exit codes: 0 every node votes, 64 the configuration is wrong, 69 some do not."
)]
pub struct BootstrapArgs {
    /// TOML file with the configuration of the proxies
    #[arg(long, env = "REDLOCKD_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// How long to wait for the servers
    #[arg(long, value_parser = humantime::parse_duration, default_value = "30s", value_name = "DURATION")]
    pub wait: std::time::Duration,
    #[command(flatten)]
    keys: KeyFlags<true>,
}

/// `redlockd dev`.
#[derive(Args, Debug)]
pub struct DevArgs {
    /// How many lock nodes to start, 1 to 9
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u8).range(1..=9))]
    pub nodes: u8,
    /// The server program [default: redis-server or valkey-server on PATH]
    #[arg(long, value_name = "PROGRAM")]
    pub redis_server: Option<PathBuf>,
    /// TOML file with the configuration
    #[arg(long, env = "REDLOCKD_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    keys: KeyFlags<false>,
}

/// `redlockd can`.
#[derive(Args, Debug)]
#[command(after_help = "Exit codes: 0 it may, 1 it may not, 64 the file or a value is wrong.")]
pub struct CanArgs {
    /// An identity of the file, or what a caller shows: spiffe://.., dns:HOST or uid:NUMBER
    pub who: String,
    /// What it wants to do
    #[arg(value_parser = PossibleValuesParser::new(Right::ALL.map(Right::as_str)))]
    pub right: String,
    /// The lock; nothing with `operate`
    #[arg(default_value = "", hide_default_value = true)]
    pub name: String,
    /// The access file
    #[arg(long, env = "REDLOCKD_ACCESS_FILE", value_name = "FILE")]
    pub access: PathBuf,
}

/// `redlockd token`.
#[derive(Args, Debug)]
pub struct TokenArgs {
    /// What it is for: stands in the access file beside it
    pub name: String,
}

/// `redlockd completions`.
#[derive(Args, Debug)]
pub struct CompletionsArgs {
    /// The shell
    pub shell: Shell,
}

/// `redlockd man`.
#[derive(Args, Debug)]
pub struct ManArgs {
    /// Is made if it is not there
    pub folder: PathBuf,
}

impl ServeArgs {
    /// What was configured: file, then environment, then flags.
    pub fn layers(&self) -> Layers {
        layers(self.config.as_ref(), &self.keys.0)
    }
}

impl CheckArgs {
    /// What was configured: file, then environment, then flags.
    pub fn layers(&self) -> Layers {
        layers(self.config.as_ref(), &self.keys.0)
    }
}

impl BootstrapArgs {
    /// What was configured, for a cluster that is new.
    pub fn layers(&self) -> Layers {
        layers(self.config.as_ref(), &[&self.keys.0[..], &[("nodes.bootstrap", "now".to_owned())]].concat())
    }
}

impl DevArgs {
    /// What was configured; the servers come later.
    pub fn layers(&self) -> Layers {
        layers(self.config.as_ref(), &self.keys.0)
    }
}

fn layers(file: Option<&PathBuf>, flags: &[(&'static str, String)]) -> Layers {
    let mut layers = Layers::default();
    // A variable that is there but empty names no file.
    if let Some(file) = file.filter(|file| !file.as_os_str().is_empty()) {
        layers.add_file(file);
    }
    layers.add_variables(std::env::vars_os());
    for (path, value) in flags {
        layers.set(path, value.clone(), Origin::Flag(path.replace(['.', '_'], "-")));
    }
    layers.add_opentelemetry(|name| std::env::var(name).ok());
    layers
}

/// A flag for every key that may have one; `SERVERS`: also for those that name servers.
#[derive(Debug)]
struct KeyFlags<const SERVERS: bool>(Vec<(&'static str, String)>);

fn names_servers(path: &str) -> bool {
    path == "nodes.urls" || path == "fencing.url"
}

impl<const SERVERS: bool> Args for KeyFlags<SERVERS> {
    fn augment_args(command: ClapCommand) -> ClapCommand {
        let keys = KEYS.iter().filter(|key| SERVERS || !names_servers(key.path));
        keys.fold(command, |command, key| {
            let Some(flag) = key.flag() else { return command };
            let default = if key.default().is_empty() { String::new() } else { format!(" [default: {}]", key.default()) };
            let help = format!("{}{default} [env: {}]", key.help, key.variable());
            command.arg(Arg::new(key.path).long(flag).value_name("VALUE").help(help).help_heading("Configuration"))
        })
    }

    fn augment_args_for_update(command: ClapCommand) -> ClapCommand {
        Self::augment_args(command)
    }
}

impl<const SERVERS: bool> FromArgMatches for KeyFlags<SERVERS> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let value = |path| matches.try_get_one::<String>(path).ok().flatten().cloned();
        Ok(Self(KEYS.iter().filter_map(|key| Some((key.path, value(key.path)?))).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
