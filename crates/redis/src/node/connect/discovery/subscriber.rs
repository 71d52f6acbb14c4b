//! The pub/sub connection of a Redis Cluster or Sentinel node.
//!
//! It does not use the `fred` client, which discards the message with which a cluster member ends a
//! sharded subscription.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Buf, BytesMut};
use futures::future::BoxFuture;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Mutex;

use crate::node::connect::stream::AsyncStream;
use crate::node::wire::resp;
use crate::node::wire::resp::RespValue;
use crate::node::wire::secret_mask::SecretMask;
use crate::node::{ConnectionError, LinkError, PubSubChannel, PubSubConnection};
use crate::tls::nodes::describe_io_error;

/// A pub/sub connection that reads the server's messages directly from the socket.
pub(super) struct Subscriber {
    /// The channel prefix for sharded pub/sub on a Redis Cluster hash slot. `None` for ordinary
    /// pub/sub.
    slot_prefix: Option<String>,
    reader: Mutex<PushReader>,
}

struct PushReader {
    stream: Box<dyn AsyncStream>,
    secrets: SecretMask,
    received: BytesMut,
    /// The messages that arrived while a command was waiting for its confirmation.
    messages: VecDeque<Arc<str>>,
}

/// A message or confirmation that a server sends on a pub/sub connection.
enum PubSubPush {
    Message(Arc<str>),
    /// The confirmation of `command` for one channel.
    Confirmation {
        command: Arc<[u8]>,
        channel: Arc<[u8]>,
    },
}

impl Subscriber {
    /// Wraps a stream that has already logged in.
    pub(super) fn new(
        stream: Box<dyn AsyncStream>,
        secrets: SecretMask,
        slot_prefix: Option<String>,
    ) -> Self {
        let reader =
            PushReader { stream, secrets, received: BytesMut::new(), messages: VecDeque::new() };
        Self { slot_prefix, reader: Mutex::new(reader) }
    }

    /// Sends `subscribe` or `unsubscribe`, and waits for each channel's confirmation.
    async fn change(
        &self,
        command: &str,
        channels: &[PubSubChannel],
    ) -> Result<(), ConnectionError> {
        let command =
            if self.slot_prefix.is_some() { format!("s{command}") } else { command.into() };
        let prefix = self.slot_prefix.as_deref().unwrap_or_default();
        let names: Vec<String> =
            channels.iter().map(|channel| format!("{prefix}{channel}")).collect();
        let words: Vec<&str> = [&command].into_iter().chain(&names).map(String::as_str).collect();
        let mut request = Vec::new();
        resp::write_command(&mut request, &words);

        let reader = &mut *self.reader.lock().await;
        reader.stream.write_all(&request).await.map_err(|error| broken(&error))?;
        reader.stream.flush().await.map_err(|error| broken(&error))?;

        let mut pending = &names[..];
        while let [name, rest @ ..] = pending {
            match reader.read().await? {
                PubSubPush::Message(message) => reader.messages.push_back(message),
                PubSubPush::Confirmation { command: confirmed, channel }
                    if *confirmed == *command.as_bytes() && *channel == *name.as_bytes() =>
                {
                    pending = rest;
                }
                PubSubPush::Confirmation { .. } => return Err(ended_by_server()),
            }
        }
        Ok(())
    }
}

impl PushReader {
    /// Reads the next message or confirmation from the server. Cancel safe.
    async fn read(&mut self) -> Result<PubSubPush, ConnectionError> {
        loop {
            if let Some((reply, length)) = resp::read(&self.received).map_err(LinkError::other)? {
                self.received.advance(length);
                let reply =
                    reply.map_err(|error| LinkError::from_reply(&self.secrets.apply(&error)))?;
                return PubSubPush::parse(reply).ok_or_else(|| {
                    ConnectionError::Closed(
                        "the Redis server sent a malformed pub/sub message".into(),
                    )
                });
            }

            self.received.reserve(4 * 1024);
            match self.stream.read_buf(&mut self.received).await {
                Ok(0) => {
                    return Err(ConnectionError::Closed(
                        "connection closed by the Redis server".into(),
                    ));
                }
                Ok(_) => {}
                Err(error) => return Err(broken(&error)),
            }
        }
    }
}

impl PubSubPush {
    fn parse(reply: RespValue) -> Option<Self> {
        let RespValue::List(parts) = reply else { return None };
        match <[RespValue; 3]>::try_from(parts).ok()? {
            [_, _, RespValue::Bytes(message)] => {
                Some(Self::Message(String::from_utf8_lossy(&message).into()))
            }
            [RespValue::Bytes(command), RespValue::Bytes(channel), RespValue::Integer(_)] => {
                Some(Self::Confirmation { command, channel })
            }
            _ => None,
        }
    }
}

impl PubSubConnection for Subscriber {
    fn subscribe<'a>(
        &'a self,
        channels: &'a [PubSubChannel],
    ) -> BoxFuture<'a, Result<(), ConnectionError>> {
        Box::pin(self.change("subscribe", channels))
    }

    fn unsubscribe<'a>(
        &'a self,
        channels: &'a [PubSubChannel],
    ) -> BoxFuture<'a, Result<(), ConnectionError>> {
        Box::pin(self.change("unsubscribe", channels))
    }

    fn next(&mut self) -> BoxFuture<'_, Result<Arc<str>, ConnectionError>> {
        Box::pin(async {
            let reader = self.reader.get_mut();
            if let Some(message) = reader.messages.pop_front() {
                return Ok(message);
            }
            match reader.read().await? {
                PubSubPush::Message(message) => Ok(message),
                PubSubPush::Confirmation { .. } => Err(ended_by_server()),
            }
        })
    }
}

fn broken(error: &std::io::Error) -> ConnectionError {
    ConnectionError::Closed(describe_io_error(error).into())
}

fn ended_by_server() -> ConnectionError {
    ConnectionError::Closed(
        "the Redis server has ended the subscription, because the slot has moved".into(),
    )
}
