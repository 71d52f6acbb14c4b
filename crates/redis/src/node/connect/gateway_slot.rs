//! Keeps a node's keys in one hash slot of a sharded database that looks like one server.
//!
//! Proxies with another slot, or with none, would not see this node's locks. The unprefixed record
//! key therefore holds a *slot claim*, which is not a valid membership record in any version.

use std::sync::atomic::{AtomicBool, Ordering};

use redlockd_engine::membership::preflight::FailureCause;

use crate::node::pipeline::CommandTransport;
use crate::node::reserved_keys::RECORD_KEY;
use crate::node::wire::resp::{self, RespReply, RespValue};
use crate::node::wire::scripts::Scripts;
use crate::node::wire::slot_commands::{SlotAccess, SlotCommandRewriter};
use crate::node::{ConnectionError, LinkError};

/// The start of a slot claim, which ends with the slot number. This is a stored format.
const CLAIM_PREFIX: &str = "redlockd/slot ";

/// Returns the slot in the value of the unprefixed record key, or `None` if that is no slot claim.
pub fn claimed_slot(record: &str) -> Option<u16> {
    record.strip_prefix(CLAIM_PREFIX)?.parse().ok()
}

/// The hash slot in the URL of a node with a fixed address.
pub(super) struct GatewaySlot {
    slot: u16,
    commands: SlotCommandRewriter,
    /// Whether a proxy serves locks over the connection. `redlockd check` must claim nothing.
    is_in_use: AtomicBool,
}

impl GatewaySlot {
    pub(super) fn new(slot: u16, scripts: &Scripts) -> Self {
        Self {
            slot,
            commands: SlotCommandRewriter::new(slot, SlotAccess::Gateway, scripts),
            is_in_use: AtomicBool::new(false),
        }
    }

    pub(super) fn on_accepted(&self) {
        self.is_in_use.store(true, Ordering::Relaxed);
    }

    /// Returns a transport that confines its commands to the slot, and sends them over `socket`.
    pub(super) fn over<'a>(&'a self, socket: &'a impl CommandTransport) -> impl CommandTransport {
        SlotTransport { commands: &self.commands, socket }
    }

    /// Fails if other proxies use the database with another slot, or with none. If the connection is
    /// in use, also stores a missing claim.
    pub(super) async fn check_claim(
        &self,
        socket: &impl CommandTransport,
    ) -> Result<(), ConnectionError> {
        let mut stored = send(socket, &["GET", RECORD_KEY]).await?;
        if stored == RespValue::Nil && self.is_in_use.load(Ordering::Relaxed) {
            let claim = format!("{CLAIM_PREFIX}{}", self.slot);
            send(socket, &["SET", RECORD_KEY, &claim, "NX"]).await?;
            stored = send(socket, &["GET", RECORD_KEY]).await?;
        }

        let RespValue::Bytes(record) = stored else {
            return Ok(());
        };
        let their_url = match claimed_slot(&String::from_utf8_lossy(&record)) {
            Some(slot) if slot == self.slot => return Ok(()),
            Some(slot) => format!("with ?slots={slot}"),
            None => "without ?slots=".to_owned(),
        };

        let why = format!(
            "this proxy would not see the locks of other proxies on the database; use its URL \
             {their_url}, as they do. To change the slot, stop them, wait until their locks have \
             expired, and delete the key {RECORD_KEY}. That loses their long holds and the markers \
             of their --once-per jobs"
        );
        Err(LinkError::new(FailureCause::Explained, why).into())
    }
}

async fn send(
    socket: &impl CommandTransport,
    command: &[&str],
) -> Result<RespValue, ConnectionError> {
    let mut replies = socket.exchange(1, |out| resp::write_command(out, command)).await?;
    replies.remove(0).map_err(|error| ConnectionError::Server(resp::format_error(&error)))
}

struct SlotTransport<'a, Socket> {
    commands: &'a SlotCommandRewriter,
    socket: &'a Socket,
}

impl<Socket: CommandTransport> CommandTransport for SlotTransport<'_, Socket> {
    async fn exchange(
        &self,
        commands: usize,
        write: impl FnOnce(&mut Vec<u8>) + Send,
    ) -> Result<Vec<RespReply>, ConnectionError> {
        let mut pipeline = Vec::new();
        write(&mut pipeline);
        self.socket.exchange(commands, |out| _ = self.commands.rewrite(&pipeline, out)).await
    }
}
