//! Converts between [`Topology`] and the released [`RedisAddress`], which cannot gain fields.
//!
//! The topology is stored as several lines in the `host` of a TCP transport.

use std::path::PathBuf;

use crate::node::address::topology::{Topology, host_list, join, slot_list};
use crate::node::address::{RedisAddress, Transport};

impl Topology {
    pub(crate) fn to_transport(&self, tls: bool) -> Transport {
        Transport::Tcp { host: self.to_lines(), port: 0, tls }
    }

    fn to_lines(&self) -> String {
        match self {
            Self::Slot { slot, slots, seeds } => {
                format!("cluster\n{}\n{slot}\n{}\n", join(seeds), join(slots))
            }
            Self::Sentinel { service, sentinels, username, password_file } => format!(
                "sentinel\n{}\n{service}\n{}\n{}",
                join(sentinels),
                username.as_deref().unwrap_or_default(),
                password_file.clone().unwrap_or_default().display(),
            ),
        }
    }

    fn from_lines(text: &str) -> Option<Self> {
        let lines: Vec<&str> = text.splitn(5, '\n').collect();
        match lines[..] {
            ["cluster", seeds, slot, slots, _] => Some(Self::Slot {
                slot: slot.parse().ok()?,
                slots: slot_list(slots).ok()?,
                seeds: host_list(seeds, 0).ok()?,
            }),
            ["sentinel", sentinels, service, username, password_file] => Some(Self::Sentinel {
                service: service.to_owned(),
                sentinels: host_list(sentinels, 0).ok()?,
                username: non_empty(username),
                password_file: non_empty(password_file).map(PathBuf::from),
            }),
            _ => None,
        }
    }
}

fn non_empty(text: &str) -> Option<String> {
    if text.is_empty() { None } else { Some(text.to_owned()) }
}

impl RedisAddress {
    /// Returns how the node's server is found, or `None` if the node has a fixed address.
    #[doc(hidden)]
    pub fn topology(&self) -> Option<Topology> {
        match &self.endpoint() {
            Transport::Tcp { host, .. } => Topology::from_lines(host),
            Transport::Unix { .. } => None,
        }
    }
}
