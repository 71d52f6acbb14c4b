//! Finds and verifies a node's primary by querying Redis Sentinel.
//!
//! A majority of the configured Sentinels must report the same primary.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use redlock_types::text;
use redlockd_engine::nodes::primary_selection::{SentinelAnswer, confirmed_primary};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::dialer::{Dialer, ServerEndpoint};
use crate::node::address::topology::HostPort;
use crate::node::address::{Password, ServerAddress};
use crate::node::connect::socket::RedisConnection;
use crate::node::pipeline::CommandTransport;
use crate::node::time_and_random::{Env, SystemEnv};
use crate::node::wire::resp::{self, RespReply, RespValue};
use crate::node::wire::server_info;
use crate::node::{ConnectionError, ConnectionStep, DiscoveredPrimary, LinkError};

/// The interval at which each Sentinel is queried for the primary.
const QUESTION_INTERVAL: Duration = Duration::from_secs(1);

/// How long a Sentinel may take to accept a connection and answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the login settings for the Sentinels that monitor `node`.
///
/// Connections to the Sentinels use TLS if the node does.
pub(super) fn login(
    node: &ServerAddress,
    username: Option<String>,
    password_file: Option<PathBuf>,
) -> ServerAddress {
    let password = password_file.map(|path| Password::File(path.into()));
    ServerAddress { database: 0, username, password, ..node.clone() }
}

/// A primary's address and the service's `config-epoch`, which changes with every failover.
type Primary = (HostPort, Option<u64>);

/// The latest result of querying one configured Sentinel.
#[derive(Clone, Debug, Default)]
struct SentinelState {
    answer: Option<SentinelAnswer<Primary>>,
    /// The number of other Sentinels that this one reports for the service.
    peers: usize,
    /// The error of the latest query, if it failed.
    error: Option<LinkError>,
}

impl SentinelState {
    /// Returns whether the latest query has named a primary.
    fn has_answered(&self) -> bool {
        self.answer.is_some() && self.error.is_none()
    }
}

/// The state of the periodic queries to one node's Sentinels, with their latest replies.
struct SentinelQueries {
    service: String,
    sentinels: Vec<ServerEndpoint>,
    login: ServerAddress,
    dialer: Arc<Dialer>,
    epoch: Instant,
    states: watch::Sender<Vec<SentinelState>>,
}

/// The state shared by all connections to one Sentinel-managed node.
pub(super) struct SentinelNode {
    poll: Arc<SentinelQueries>,
    /// One task per Sentinel. The tasks start with the first connection and end with the node.
    tasks: OnceLock<JoinSet<()>>,
}

impl SentinelNode {
    pub(super) fn new(
        service: String,
        sentinels: Vec<HostPort>,
        login: ServerAddress,
        dialer: Arc<Dialer>,
    ) -> Self {
        let states = watch::Sender::new(vec![SentinelState::default(); sentinels.len()]);
        let sentinels = sentinels.into_iter().map(ServerEndpoint::configured).collect();
        let poll =
            SentinelQueries { service, sentinels, login, dialer, epoch: SystemEnv.now(), states };
        Self { poll: Arc::new(poll), tasks: OnceLock::new() }
    }

    /// Returns the primary that a majority of the Sentinels reports, and its `config-epoch`. Waits for
    /// those that have not replied yet.
    pub(super) async fn find_primary(&self) -> Result<(ServerEndpoint, Option<u64>), LinkError> {
        let poll = &self.poll;
        self.tasks.get_or_init(|| {
            (0..poll.sentinels.len()).map(|index| poll.clone().run(index)).collect()
        });

        // After a timeout, the answers so far decide.
        let limit = poll.dialer.discovery_timeout();
        let _ = timeout(limit, poll.states.subscribe().wait_for(|states| poll.is_decided(states)))
            .await
            .is_ok();

        let states = poll.states.borrow();
        let (primary, epoch) = poll.confirmed(&states).ok_or_else(|| poll.no_majority(&states))?;
        Ok((poll.sentinels[0].announced(&primary.host, primary.port, None), *epoch))
    }

    /// Describes each Sentinel that names no primary within the discovery timeout.
    pub(super) async fn failed_sentinels(&self) -> Vec<String> {
        let poll = &self.poll;
        let mut changes = poll.states.subscribe();
        let all_answer = changes.wait_for(|states| states.iter().all(SentinelState::has_answered));
        let _ = timeout(poll.dialer.discovery_timeout(), all_answer).await.is_ok();

        let states = poll.states.borrow();
        let failed = (0..states.len()).filter(|index| !states[*index].has_answered());
        failed.map(|index| poll.describe_sentinel(&states, index).to_string()).collect()
    }

    pub(super) fn placement(
        &self,
        server: &ServerEndpoint,
        config_epoch: Option<u64>,
    ) -> DiscoveredPrimary {
        let states = self.poll.states.borrow();
        let known = states.iter().map(|state| state.peers + 1).max().unwrap_or_default();
        DiscoveredPrimary {
            config_epoch,
            unlisted_sentinels: known.saturating_sub(states.len()),
            ..DiscoveredPrimary::on(&server.address)
        }
    }

    /// Sends a pipeline to `server`, and fails unless the Sentinels confirm it as the primary.
    ///
    /// A majority must report that server both before the pipeline is sent and after its replies
    /// have arrived.
    pub(super) async fn exchange(
        &self,
        socket: &RedisConnection,
        server: (&ServerEndpoint, Option<u64>),
        commands: usize,
        write: impl FnOnce(&mut Vec<u8>) + Send,
    ) -> Result<Vec<RespReply>, ConnectionError> {
        self.confirm(server)?;
        let replies = socket.exchange(commands, write).await?;
        self.confirm(server).map(|()| replies)
    }

    fn confirm(
        &self,
        (server, epoch): (&ServerEndpoint, Option<u64>),
    ) -> Result<(), ConnectionError> {
        let states = self.poll.states.borrow();
        match self.poll.confirmed(&states) {
            Some((primary, current)) if *primary == server.address && *current == epoch => Ok(()),
            Some((primary, _)) => Err(ConnectionError::Closed(
                format!("the Sentinels have replaced the primary with {primary}").into(),
            )),
            None => Err(self.poll.no_majority(&states).into()),
        }
    }
}

impl SentinelQueries {
    fn elapsed(&self) -> Duration {
        SystemEnv.now() - self.epoch
    }

    fn confirmed<'a>(&self, states: &'a [SentinelState]) -> Option<&'a Primary> {
        let answers = states.iter().filter_map(|state| state.answer.as_ref());
        confirmed_primary(answers, states.len(), self.elapsed())
    }

    /// Returns whether a majority agrees, or every Sentinel has replied or failed.
    fn is_decided(&self, states: &[SentinelState]) -> bool {
        self.confirmed(states).is_some()
            || states.iter().all(|state| state.answer.is_some() || state.error.is_some())
    }

    /// Explains why a Sentinel does not contribute to a majority.
    fn describe_sentinel(&self, states: &[SentinelState], index: usize) -> LinkError {
        let address = &self.sentinels[index].address;
        if let Some(error) = &states[index].error {
            return error.clone().at(address);
        }
        let Some(answer) = &states[index].answer else {
            return self.sentinels[index].no_response().at(address);
        };

        let duplicate = states[..index]
            .iter()
            .position(|other| other.answer.as_ref().is_some_and(|other| other.id == answer.id));
        LinkError::other(match duplicate {
            Some(other) => format!("{address} is the same as {}", self.sentinels[other].address),
            None => format!("{address} names {}", answer.primary.0),
        })
    }

    fn no_majority(&self, states: &[SentinelState]) -> LinkError {
        let answers =
            Vec::from_iter((0..states.len()).map(|it| self.describe_sentinel(states, it)));
        LinkError::combine("no majority of the Sentinels agrees on the primary", &answers)
            .in_step(ConnectionStep::SentinelMajority)
    }

    /// Queries one Sentinel for the primary once per interval. Never returns.
    async fn run(self: Arc<Self>, index: usize) {
        let mut socket = None;
        loop {
            let sent_at = self.elapsed();
            let answer = timeout(ANSWER_TIMEOUT, self.ask(index, &mut socket, sent_at)).await;
            let answer = match answer {
                Ok(answer) => answer.map_err(LinkError::other),
                Err(_) => Err(self.sentinels[index].no_response()),
            };

            self.states.send_modify(|states| match answer {
                Ok(state) => states[index] = state,
                Err(error) => {
                    socket = None;
                    states[index].error = Some(error);
                }
            });
            SystemEnv.sleep_until(self.epoch + sent_at + QUESTION_INTERVAL).await;
        }
    }

    async fn ask(
        &self,
        index: usize,
        socket: &mut Option<RedisConnection>,
        sent_at: Duration,
    ) -> Result<SentinelState, String> {
        let socket = match socket {
            Some(socket) => socket,
            None => {
                let opened = self.dialer.open(&self.sentinels[index], &self.login).await;
                socket.insert(opened.map_err(|error| explain(&error))?)
            }
        };

        let replies = socket.exchange(3, |out| {
            resp::write_command(out, &["SENTINEL", "MYID"]);
            resp::write_command(out, &["SENTINEL", "GET-MASTER-ADDR-BY-NAME", &self.service]);
            resp::write_command(out, &["SENTINEL", "MASTER", &self.service]);
        });
        let mut replies = replies.await.map_err(|error| error.to_string())?.into_iter();
        let id = match replies.next() {
            // Released ACL rules forbid `INFO`, so it is only a fallback for Redis 6.0.
            Some(Err(error)) if error.starts_with("ERR Unknown sentinel subcommand") => {
                read_run_id(socket).await?
            }
            reply => reply.map(strings).transpose()?.unwrap_or_default().concat(),
        };

        let mut replies = replies.map(strings);
        let address = replies.next().transpose()?.unwrap_or_default();
        let details = replies.next().and_then(Result::ok).unwrap_or_default();

        let [host, port] = &address[..] else {
            return Err(format!("the Sentinel monitors no service named {}", self.service));
        };
        let port =
            port.parse().map_err(|_| "the Sentinel reports an invalid port for the primary")?;

        let epoch = parse_field(&details, "config-epoch");
        let primary = (HostPort { host: host.clone(), port }, epoch);
        Ok(SentinelState {
            answer: Some(SentinelAnswer::new(id, primary, sent_at)),
            peers: parse_field(&details, "num-other-sentinels").unwrap_or_default(),
            error: None,
        })
    }
}

/// Reads the ID of a Sentinel's process.
async fn read_run_id(socket: &RedisConnection) -> Result<String, String> {
    let replies = socket.exchange(1, |out| resp::write_command(out, &["INFO", "server"]));
    let reply = replies.await.map_err(|error| error.to_string())?.pop();

    let info = match &reply {
        Some(Ok(RespValue::Bytes(info))) => String::from_utf8_lossy(info),
        _ => "".into(),
    };
    let run_id = server_info::field(&info, "run_id");
    Ok(run_id.ok_or("the Sentinel reports its ID neither in SENTINEL MYID nor in INFO")?.to_owned())
}

/// Parses the value of `name` in a list of alternating names and values.
fn parse_field<T: std::str::FromStr>(fields: &[String], name: &str) -> Option<T> {
    let [_, value] = fields.as_chunks().0.iter().find(|[field, _]| field == name)?;
    value.parse().ok()
}

/// Returns the strings of a Sentinel's reply.
fn strings(reply: RespReply) -> Result<Vec<String>, String> {
    let values = match reply.map_err(|error| explain_reply(&error))? {
        RespValue::List(values) => values,
        value => vec![value],
    };
    let strings = values.into_iter().filter_map(|value| match value {
        RespValue::Bytes(bytes) => {
            Some(text::visible(&String::from_utf8_lossy(&bytes)).into_owned())
        }
        _ => None,
    });
    Ok(strings.collect())
}

/// Describes a server's error reply to a `SENTINEL` command.
fn explain_reply(error: &str) -> String {
    if error.contains("unknown command") {
        return "the server is not a Sentinel".to_owned();
    }
    explain(&LinkError::from_reply(error))
}

/// Appends a suggested fix to an error message from a Sentinel.
fn explain(error: &LinkError) -> String {
    if error.failure.step == ConnectionStep::Login {
        "the Sentinel refused the login; set nodes.sentinel_username and \
         nodes.sentinel_password_file"
            .into()
    } else {
        error.to_string()
    }
}
