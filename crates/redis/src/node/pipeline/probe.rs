//! Probes the server of a new connection, and remembers what later calls are checked against.

use redlock_types::text;
use redlockd_engine::nodes::membership_record::ANONYMOUS;

use super::{CommandTransport, PipelinePlanner};
use crate::node::wire::resp::{self, RespValue};
use crate::node::wire::server_info::{SETTINGS, field, parse_info, settings, unusable_info};
use crate::node::{ConnectionError, ServerInfo};

impl PipelinePlanner {
    /// Reads the server's identity, role and settings.
    ///
    /// `serves_slot` means that the node is a Redis Cluster hash slot. The result then does not
    /// report cluster mode, which would make the server unusable.
    pub async fn probe(
        &self,
        wire: &impl CommandTransport,
        serves_slot: bool,
    ) -> Result<ServerInfo, ConnectionError> {
        let answers = wire.exchange(1 + SETTINGS.len(), |out| {
            resp::write_command(out, &["INFO"]);
            for setting in SETTINGS {
                resp::write_command(out, &["CONFIG", "GET", setting]);
            }
        });
        let mut answers = answers.await?.into_iter();

        let info = match answers.next() {
            Some(Ok(RespValue::Bytes(info))) => {
                let info = String::from_utf8_lossy(&info);
                info.lines().map(|line| text::visible(line).into_owned() + "\n").collect::<String>()
            }
            Some(Err(error)) => return Err(ConnectionError::Server(resp::format_error(&error))),
            _ => {
                return Err(unusable_info(
                    "the server's reply to the Redis INFO command is not a string; check that this is a Redis server",
                ));
            }
        };

        let (settings, backlog_ttl) = settings(answers);
        *self.backlog_ttl.lock() = backlog_ttl;
        let mut probe = parse_info(&info, settings)?;
        if *probe.run_id == *ANONYMOUS && !self.is_lock_node {
            return Err(unusable_info(
                "the INFO reply lacks run_id, role or uptime_in_seconds, which a counter server \
                 needs; remove fencing.url",
            ));
        }

        probe.cluster &= !serves_slot;
        probe.run_id = self.bind_run_id(probe.run_id);
        self.on_probe(&probe);
        self.info.get_or_init(|| info.clone());

        if probe.unusable_reason().is_none() {
            self.monitor.on_info(&info)?;
        }
        Ok(probe)
    }

    pub(in crate::node) fn info_field(&self, name: &str) -> Option<&str> {
        field(self.info.get()?, name)
    }
}
