//! The in-memory server's replies to `INFO` and `CONFIG GET`.

use redlockd_redis::node::wire::resp::{RespReply, RespValue};

use super::Server;

/// The keys that a full server evicts (`maxmemory-policy`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionPolicy {
    NoEviction,
    /// Only keys with an expiry.
    Volatile,
    AllKeys,
}

impl EvictionPolicy {
    fn name(self) -> &'static str {
        match self {
            Self::NoEviction => "noeviction",
            Self::Volatile => "volatile-lru",
            Self::AllKeys => "allkeys-lru",
        }
    }
}

/// The counters of one server process.
#[derive(Default)]
pub struct Statistics {
    pub evicted_keys: u64,
    pub commands: u64,
}

impl Statistics {
    /// Returns the `INFO` section `stats` or `commandstats`. The latter lists no command.
    pub fn section(&self, name: &[u8]) -> String {
        let Self { evicted_keys, commands } = self;
        match name {
            b"stats" => format!(
                "# Stats\r\ntotal_commands_processed:{commands}\r\nevicted_keys:{evicted_keys}\r\n"
            ),
            _ => "# Commandstats\r\n".to_owned(),
        }
    }
}

impl Server {
    /// Runs `INFO`. `None` selects the default sections.
    pub(super) fn info(&self, section: Option<&[u8]>) -> RespValue {
        let statistics = &self.data.statistics;
        bulk(&match section {
            None => self.process_info() + &statistics.section(b"stats") + &self.replication_info(),
            Some(b"replication") => self.replication_info(),
            Some(other) => statistics.section(other),
        })
    }

    fn process_info(&self) -> String {
        let policy = self.eviction_policy.name();
        let mut info = format!(
            "redis_version:7.0.0\r\nuptime_in_seconds:0\r\n\
             maxmemory:1000000\r\nmaxmemory_policy:{policy}\r\n"
        );
        if !self.is_anonymous {
            info += &format!("run_id:{}\r\n", self.run_id);
        }
        info
    }

    fn replication_info(&self) -> String {
        let mut info = format!("role:master\r\n{}", self.replica.info());
        if !self.hides_replid {
            let replid2 = self.replid2.as_deref().unwrap_or("0");
            info += &format!("master_replid:{}\r\nmaster_replid2:{replid2}\r\n", self.replid);
        }
        info
    }

    /// Runs `CONFIG GET`.
    pub(super) fn config(&self, name: &str) -> RespReply {
        let value = match name {
            _ if self.forbids_config => return Err("ERR unknown command 'CONFIG'".into()),
            "appendonly" => "no",
            "repl-backlog-ttl" => "3600",
            _ => return Ok(RespValue::List(Vec::new())),
        };
        Ok(RespValue::List(vec![bulk(name), bulk(value)]))
    }
}

fn bulk(text: &str) -> RespValue {
    RespValue::Bytes(text.as_bytes().into())
}
