//! Converts between [`ServerAddress`] and the released [`RedisAddress`], which cannot gain fields.
//!
//! A topology is stored as several lines in the `host` of a TCP transport. Options that differ from
//! the defaults precede that host, as in `?true?16383?HOST`.

use std::path::PathBuf;

use crate::node::address::topology::{Topology, host_list, join, slot_list};
use crate::node::address::{Location, RedisAddress, ServerAddress, Transport, UrlOptions};

impl From<ServerAddress> for RedisAddress {
    fn from(address: ServerAddress) -> Self {
        let ServerAddress { location, database, username, password, options } = address;

        let mut transport = location.into_transport();
        if let Transport::Tcp { host, .. } = &mut transport
            && options != UrlOptions::default()
        {
            let slot = options.slot.map(|slot| slot.to_string()).unwrap_or_default();
            *host = format!("?{}?{slot}?{host}", options.skips_verification);
        }
        Self { transport, database, username, password }
    }
}

impl From<&RedisAddress> for ServerAddress {
    fn from(address: &RedisAddress) -> Self {
        let RedisAddress { mut transport, database, username, password } = address.clone();

        let mut options = UrlOptions::default();
        if let Transport::Tcp { host, .. } = &mut transport
            && let Some((decoded, plain_host)) = split_options(host)
        {
            options = decoded;
            *host = plain_host.to_owned();
        }
        Self {
            location: Location::from_transport(transport),
            database,
            username,
            password,
            options,
        }
    }
}

/// Splits an encoded host. Returns `None` if it has no options.
fn split_options(host: &str) -> Option<(UrlOptions, &str)> {
    let (skips_verification, rest) = host.strip_prefix('?')?.split_once('?')?;
    let (slot, host) = rest.split_once('?')?;
    let options =
        UrlOptions { skips_verification: skips_verification == "true", slot: slot.parse().ok() };
    Some((options, host))
}

impl Location {
    pub(super) fn into_transport(self) -> Transport {
        match self {
            Self::Fixed(transport) => transport,
            Self::Discovered { topology, tls } => {
                Transport::Tcp { host: topology.to_lines(), port: 0, tls }
            }
        }
    }

    fn from_transport(transport: Transport) -> Self {
        if let Transport::Tcp { host, tls, .. } = &transport
            && let Some(topology) = Topology::from_lines(host)
        {
            return Self::Discovered { topology, tls: *tls };
        }
        Self::Fixed(transport)
    }
}

impl Topology {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_address_survives_the_released_type() {
        for url in [
            "redis://u:p@h:1/2",
            "redis+unix:///s?db=1",
            "redis://h:1?slots=16383",
            "rediss://[::1]:1/3?skip_verify=true",
            "redis+cluster://a,[::1]:7",
            "rediss+cluster://a:1?slots=1,2#insecure",
            "rediss+sentinel://a,b,c/m#insecure",
        ] {
            for mut address in ServerAddress::parse_nodes(url).unwrap() {
                address.set_sentinel_login(Some("watcher".into()), Some("/run/secret".into()));

                let released = RedisAddress::from(address.clone());
                assert_eq!(ServerAddress::from(&released), address, "{url}");
            }
        }
    }

    #[test]
    fn a_plain_address_keeps_its_host_and_masks_its_password() {
        let address = RedisAddress::parse("rediss://u:pa55@h:1").unwrap();

        assert_eq!(address.transport, Transport::Tcp { host: "h".into(), port: 1, tls: true });
        assert_eq!(format!("{address:?}"), "RedisAddress(rediss://u:***@h:1)");
    }
}
