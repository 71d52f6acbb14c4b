//! Encodes and decodes the operation that reads and updates a server's identity (`identity.lua`).

use std::sync::Arc;
use std::time::Duration;

use redlockd_engine::lease::validity::ceil_millis;
use redlockd_engine::nodes::membership_record::MembershipRecord;
use redlockd_engine::nodes::node_identity::{
    AddressHash, IdentityReading, IdentityUpdate, InUseEntry, NodeIdentity,
};

use crate::node::calls::{Call, CallReply, ExpiringEntries};
use crate::node::operation::{Argument, Function, OrderingConstraint};
use crate::node::reserved_keys::IDENTITY_KEY;
use crate::node::{BatchReplies, BatchRoundTripLimit, Connection, ConnectionError, Operation};

/// Builds the operation that applies `update` and reads the identity.
pub fn operation(update: &IdentityUpdate) -> Operation {
    let mode = match update {
        IdentityUpdate { is_rename: true, .. } => "rename",
        IdentityUpdate { needs_record: true, .. } => "needs_record",
        _ => "",
    };
    let texts = [
        update.expected.to_string(),
        update.new.as_ref().map(ToString::to_string).unwrap_or_default(),
        update.config_epoch.map(|epoch| epoch.to_string()).unwrap_or_default(),
        mode.to_owned(),
    ];
    let in_use = update.in_use.iter().flat_map(|entry| {
        [Argument::Text(entry.to_string().into()), ceil_millis(entry.ttl).into()]
    });

    let arguments = texts.map(|text| Argument::Text(text.into()));
    Call::<ExpiringEntries>::new(Function::UpdateIdentity, IDENTITY_KEY, arguments)
        .with_list(in_use)
        // No other operation uses the identity.
        .with_ordering(OrderingConstraint::Any)
        .into()
}

/// The server process at the other end of a connection.
#[derive(Clone, Debug, Default)]
pub struct ConnectedServer {
    run_id: Arc<str>,
    endpoint: Arc<str>,
    address: AddressHash,
    evicts_any_key: bool,
}

impl ConnectedServer {
    /// Describes the server of `connection`. `address` is the node's configured address.
    pub fn new(connection: &dyn Connection, address: &str, run_id: &Arc<str>) -> Self {
        let endpoint = connection.endpoint().unwrap_or_else(|| address.into());
        let policy = connection.info_field("maxmemory_policy").unwrap_or_default();
        let has_evicted = connection.info_field("evicted_keys").is_some_and(|count| count != "0");
        let evicts_any_key = has_evicted && policy.starts_with("allkeys");
        Self { run_id: run_id.clone(), endpoint, address: AddressHash::of(address), evicts_any_key }
    }

    /// Applies `update` in a call of its own. Returns the identity, and the whole reply.
    pub async fn exchange(
        &self,
        connection: &dyn Connection,
        update: &IdentityUpdate,
    ) -> Result<(IdentityReading, BatchReplies), ConnectionError> {
        let op = operation(update);
        let replies = connection.execute(&[&op], BatchRoundTripLimit::OneRoundTrip).await?;
        Ok((self.decode(&replies, 0)?, replies))
    }

    /// Decodes the reply to the [`operation`] at `index` of a batch.
    pub(in crate::node) fn decode(
        &self,
        replies: &BatchReplies,
        index: usize,
    ) -> Result<IdentityReading, ConnectionError> {
        let reply = replies.replies.get(index).cloned();
        let entries = reply.map(ExpiringEntries::decode).transpose();
        let entries = entries.map_err(|error| ConnectionError::Server(error.to_string().into()))?;
        let Some([(identity, _), in_use @ ..]) = entries.as_deref() else {
            return Err(ConnectionError::Server("the server returned no identity".into()));
        };

        let mut reading = IdentityReading::default();
        reading.text = identity.clone();
        reading.identity = NodeIdentity::parse(&reading.text);
        reading.record = MembershipRecord::parse(&replies.record);
        reading.in_use = in_use
            .iter()
            .filter_map(|(text, ms)| InUseEntry::parse(text, Duration::from_millis(*ms)))
            .collect();
        reading.run_id = self.run_id.clone();
        reading.endpoint = self.endpoint.clone();
        reading.evicts_any_key = self.evicts_any_key;
        reading.node_ms = replies.time.as_millis();
        reading.address = self.address;
        Ok(reading)
    }
}
