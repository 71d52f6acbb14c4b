//! The byte stream of a command connection: buffers commands, and matches replies to round trips.
//!
//! The calling task reads and writes the socket itself. Concurrent calls read their replies in the
//! order in which their commands were sent.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use tokio::io::AsyncWrite;
use tokio_util::io::poll_read_buf;

use super::stream::AsyncStream;
use crate::node::pipeline::CommandTransport;
use crate::node::wire::resp::{self, RespReply, RespValue};
use crate::node::wire::secret_mask::SecretMask;
use crate::node::{ConnectionError, LinkError};
use crate::tls::nodes::describe_io_error;

/// The buffer space that is reserved before each read.
const READ_BUFFER_BYTES: usize = 16 * 1024;

/// The maximum buffer capacity that is retained between calls.
const MAX_RETAINED_BYTES: usize = 256 * 1024;

/// The maximum number of unexpected bytes to quote in an error message.
const MAX_QUOTED_BYTES: usize = 200;

/// The reply to each command inside a transaction.
const QUEUED: &[u8] = b"+QUEUED\r\n";

/// A stream with its buffers and its unfinished round trips.
pub(super) struct SocketState {
    socket: Box<dyn AsyncStream>,
    pub secrets: SecretMask,
    outgoing: Vec<u8>,
    sent: usize,
    incoming: BytesMut,
    /// One entry per round trip that awaits its replies, oldest first.
    ///
    /// The oldest reads the socket and notices if the connection closes. The others store their
    /// waker here until their turn.
    in_flight: VecDeque<Option<Waker>>,
    /// The number of finished round trips, which is also the sequence number of the oldest one in
    /// flight.
    finished: u64,
    close_reason: Option<Arc<str>>,
    /// The waker of the task that waits for the connection to close.
    close_waker: Option<Waker>,
}

impl CommandTransport for Arc<Mutex<SocketState>> {
    async fn exchange(
        &self,
        commands: usize,
        write: impl FnOnce(&mut Vec<u8>) + Send,
    ) -> Result<Vec<RespReply>, ConnectionError> {
        let sequence = self.lock().begin(write).map_err(LinkError::other)?;
        let mut cancel_guard = CloseOnCancel { state: self, finished: false };
        let mut answers = Vec::with_capacity(commands);
        let outcome =
            poll_fn(|context| self.lock().poll_answers(context, sequence, commands, &mut answers))
                .await;
        cancel_guard.finished = true;

        match outcome {
            Ok(()) => Ok(answers),
            // A server often sends an error before it closes the connection. Prefer that as the
            // reason.
            Err(why) => Err(ConnectionError::Closed(
                answers
                    .into_iter()
                    .find_map(Result::err)
                    .map_or(why.into(), |error| LinkError::from_reply(&error)),
            )),
        }
    }
}

/// A guard that closes the connection if a call is dropped. Otherwise the next call would read the
/// dropped call's reply.
struct CloseOnCancel<'a> {
    state: &'a Mutex<SocketState>,
    finished: bool,
}

impl Drop for CloseOnCancel<'_> {
    fn drop(&mut self) {
        if !self.finished {
            let why = "the Redis connection was closed because a call was cancelled before its \
                       reply arrived";
            self.state.lock().close(why.into());
        }
    }
}

impl SocketState {
    pub(super) fn new(socket: Box<dyn AsyncStream>) -> Self {
        Self {
            socket,
            secrets: SecretMask::default(),
            outgoing: Vec::new(),
            sent: 0,
            incoming: BytesMut::new(),
            in_flight: VecDeque::new(),
            finished: 0,
            close_reason: None,
            close_waker: None,
        }
    }

    /// Returns the stream, and the mask for its errors. Discards any buffered bytes.
    pub(super) fn into_stream(self) -> (Box<dyn AsyncStream>, SecretMask) {
        (self.socket, self.secrets)
    }

    /// Buffers the commands of a round trip, and returns its sequence number.
    fn begin(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> Result<u64, Arc<str>> {
        if let Some(why) = &self.close_reason {
            return Err(why.clone());
        }

        self.outgoing.drain(..std::mem::take(&mut self.sent));
        self.outgoing.shrink_to(MAX_RETAINED_BYTES);
        write(&mut self.outgoing);

        let sequence = self.finished + self.in_flight.len() as u64;
        self.in_flight.push_back(None);
        Ok(sequence)
    }

    fn poll_answers(
        &mut self,
        context: &mut Context<'_>,
        sequence: u64,
        commands: usize,
        answers: &mut Vec<RespReply>,
    ) -> Poll<Result<(), Arc<str>>> {
        if let Some(why) = &self.close_reason {
            return Poll::Ready(Err(why.clone()));
        }

        if let position @ 1.. = (sequence - self.finished) as usize {
            self.in_flight[position] = Some(context.waker().clone());
            // After a write error, the oldest round trip fails and closes the connection.
            let _ = self.poll_send(context);
            return Poll::Pending;
        }

        let outcome = match ready!(self.poll_exchange(context, commands, answers)) {
            Ok(()) => {
                // Trailing data would be mistaken for the reply to the next call.
                if self.in_flight.len() == 1 && !self.incoming.is_empty() {
                    self.close(self.unexpected_data_error());
                }
                Ok(())
            }
            Err(why) => {
                self.close(why.clone());
                Err(why)
            }
        };

        self.finish_oldest_round_trip(context);
        Poll::Ready(outcome)
    }

    /// Passes the socket on to the next round trip, or to the task that waits for a close.
    fn finish_oldest_round_trip(&mut self, context: &Context<'_>) {
        self.in_flight.pop_front();
        self.finished += 1;
        if let Some(next) = self.in_flight.front_mut().and_then(Option::take) {
            next.wake();
        }

        // The calling task needs no wake-up, because it polls for a close after its reply.
        if let Some(close_waker) =
            self.close_waker.take_if(|close_waker| !close_waker.will_wake(context.waker()))
        {
            close_waker.wake();
        }
    }

    fn poll_exchange(
        &mut self,
        context: &mut Context<'_>,
        commands: usize,
        answers: &mut Vec<RespReply>,
    ) -> Poll<Result<(), Arc<str>>> {
        let sent = self.poll_send(context);

        // Read even if the write is incomplete: the server may have sent an error before closing.
        while answers.len() < commands {
            // This is the most frequent reply, and the parser would allocate its text.
            if self.incoming.starts_with(QUEUED) {
                self.incoming.advance(QUEUED.len());
                answers.push(Ok(RespValue::Done));
                continue;
            }

            match resp::read(&self.incoming)? {
                Some((answer, length)) => {
                    self.incoming.advance(length);
                    answers.push(answer.map_err(|error| self.secrets.apply(&error).into()));
                }
                None => match (self.poll_receive(context), &sent) {
                    (Poll::Ready(received), _) => received?,
                    (Poll::Pending, Poll::Ready(Err(error))) => {
                        return Poll::Ready(Err(error.to_string().into()));
                    }
                    (Poll::Pending, _) => return Poll::Pending,
                },
            }
        }

        // The unsent bytes belong to later round trips, if there are any.
        if self.in_flight.len() > 1 {
            Poll::Ready(Ok(()))
        } else {
            sent.map_err(|error| error.to_string().into())
        }
    }

    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.outgoing.len() {
            let unsent = &self.outgoing[self.sent..];
            match ready!(Pin::new(&mut self.socket).poll_write(context, unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.sent += written,
            }
        }
        Pin::new(&mut self.socket).poll_flush(context)
    }

    /// Reads at least one byte. Fails if the connection has closed.
    fn poll_receive(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Arc<str>>> {
        if self.incoming.is_empty() && self.incoming.capacity() > MAX_RETAINED_BYTES {
            self.incoming = BytesMut::new();
        }

        self.incoming.reserve(READ_BUFFER_BYTES);
        match ready!(poll_read_buf(Pin::new(&mut self.socket), context, &mut self.incoming)) {
            Ok(0) => Poll::Ready(Err("connection closed by the Redis server".into())),
            Ok(_) => Poll::Ready(Ok(())),
            Err(error) => Poll::Ready(Err(describe_io_error(&error))),
        }
    }

    pub(super) fn poll_closed(&mut self, context: &mut Context<'_>) -> Poll<Arc<str>> {
        if let Some(why) = &self.close_reason {
            return Poll::Ready(why.clone());
        }

        if !self.close_waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
            self.close_waker = Some(context.waker().clone());
        }
        if !self.in_flight.is_empty() {
            return Poll::Pending;
        }

        let why = match ready!(self.poll_receive(context)) {
            Err(why) => why,
            Ok(()) => self.unexpected_data_error(),
        };
        self.close(why.clone());
        Poll::Ready(why)
    }

    fn unexpected_data_error(&self) -> Arc<str> {
        let data = &self.incoming[..self.incoming.len().min(MAX_QUOTED_BYTES)];
        format!(
            "the Redis server sent unexpected data: {}",
            self.secrets.apply(String::from_utf8_lossy(data).trim_end()).escape_debug()
        )
        .into()
    }

    /// Fails all current and later round trips. Keeps the first reason.
    pub(super) fn close(&mut self, why: Arc<str>) {
        self.close_reason.get_or_insert(why);

        for waker in self.in_flight.iter_mut().filter_map(Option::take) {
            waker.wake();
        }
        if let Some(waker) = self.close_waker.take() {
            waker.wake();
        }
    }
}
