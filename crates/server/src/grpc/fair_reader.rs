//! Protects active client connections from bursts of requests on previously idle ones.
//!
//! Thousands of idle connections can wake at once, for example when their host shuts down. Serving
//! all of them immediately would stall the requests that are already in flight.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use redlockd_cluster::coordinator::client_activity::ClientActivity;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::io::poll_read_buf;

/// Maximum number of bytes to read ahead and buffer while checking whether a client has
/// disconnected.
const MAX_READ_AHEAD: usize = 16 * 1_024;

/// A connection wrapper that gives active connections priority over previously idle ones.
///
/// It delays the first read after an idle period.
pub struct FairReader<S> {
    stream: S,
    /// Bytes already read from the stream, which the next read returns first.
    buffered: BytesMut,
    /// Whether to keep reading while a request is being served, in order to notice a client
    /// disconnect.
    ///
    /// The reads happen on each flush. See [`Self::read_ahead`].
    reads_ahead: bool,
    activity: Arc<ClientActivity>,
    /// ID of the client that owns this connection.
    client_id: usize,
    /// Time of the last completed read, used to detect idle connections. See
    /// [`ClientActivity::throttle_resume`].
    last_read: Instant,
    /// The first read after an idle period, while it is being delayed.
    ///
    /// Holds the task that ends the delay, and the result of the read. The data is in `buffered`.
    deferred_read: Option<(JoinHandle<()>, io::Result<()>)>,
}

impl<S> FairReader<S> {
    /// Wraps the connection of the client with the given ID.
    pub fn new(stream: S, activity: Arc<ClientActivity>, client_id: usize) -> Self {
        let last_read = activity.now();
        Self {
            stream,
            buffered: BytesMut::new(),
            reads_ahead: false,
            activity,
            client_id,
            last_read,
            deferred_read: None,
        }
    }

    /// Pushes `bytes` back, so that the next read returns them first.
    pub fn unread(&mut self, bytes: BytesMut) {
        self.buffered = bytes;
    }

    /// Enables reading from the connection while a request is being served, so that a client
    /// disconnect is detected.
    ///
    /// Reading continues even if the next request is already buffered.
    pub(crate) fn read_ahead(&mut self) {
        self.reads_ahead = true;
    }
}

impl<S: AsyncRead + Unpin> FairReader<S> {
    fn poll_deferred_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some((delay, _)) = &mut self.deferred_read {
            drop(ready!(Pin::new(delay).poll(context)));
            // The throttling delay must not count as idle time, or the next read would be deferred
            // again.
            self.last_read = self.activity.now();
        }
        Poll::Ready(self.deferred_read.take().map_or(Ok(()), |(_, read)| read))
    }

    fn poll_ahead(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        while self.buffered.len() < MAX_READ_AHEAD {
            match poll_read_buf(Pin::new(&mut self.stream), context, &mut self.buffered) {
                Poll::Pending => break,
                Poll::Ready(Ok(0)) => return Err(io::ErrorKind::UnexpectedEof.into()),
                // Wake the task, whose reader may be waiting for these bytes.
                Poll::Ready(Ok(_)) => context.waker().wake_by_ref(),
                Poll::Ready(Err(error)) => return Err(error),
            }
        }
        Ok(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for FairReader<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_deferred_read(context))?;

        if !this.buffered.is_empty() {
            let length = this.buffered.len().min(buffer.remaining());
            buffer.put_slice(&this.buffered.split_to(length));
            if this.buffered.is_empty() {
                // Free the buffer. Otherwise every connection would retain its allocation.
                this.buffered = BytesMut::new();
            }
            return Poll::Ready(Ok(()));
        }

        let before = buffer.filled().len();
        let read = ready!(Pin::new(&mut this.stream).poll_read(context, buffer));
        if buffer.filled().len() > before {
            this.activity.record_activity(this.client_id);
        }

        let now = this.activity.now();
        let idle_time = now - this.last_read;
        this.last_read = now;
        let Some(delay) = this.activity.throttle_resume(idle_time) else {
            return Poll::Ready(read);
        };

        this.buffered.extend_from_slice(&buffer.filled()[before..]);
        buffer.set_filled(before);
        this.deferred_read = Some((delay, read));
        // Polling again registers this task's waker with the delay.
        Pin::new(this).poll_read(context, buffer)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for FairReader<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.reads_ahead {
            self.poll_ahead(context)?;
        }
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use redlockd_redis::node::time_and_random::TokioClockEnv;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_active_connection_overtakes_a_herd_of_idle_ones_without_data_loss() {
        const HERD: usize = 1_000;
        let (activity, served) =
            (Arc::new(ClientActivity::new(Arc::new(TokioClockEnv))), Arc::new(AtomicUsize::new(0)));
        let (mut clients, mut readers) = (Vec::new(), Vec::new());
        for number in 0..=HERD {
            if number == HERD {
                tokio::time::sleep(std::time::Duration::from_secs(2)).await;
            }
            let ((mut client, server), served) = (tokio::io::duplex(8), served.clone());
            let mut server = FairReader::new(server, activity.clone(), 1);
            client.write_u8(0).await.unwrap();
            server.read_u8().await.unwrap();
            clients.push(client);
            readers.push(async move {
                let mut received = Vec::new();
                server.read_to_end(&mut received).await.unwrap();
                assert_eq!(received, b"bye"[..number % 4]);
                served.fetch_add(1, Ordering::Relaxed)
            });
        }
        for (number, mut client) in clients.into_iter().enumerate() {
            client.write_all(&b"bye"[..number % 4]).await.unwrap();
        }
        let order =
            futures::future::try_join_all(readers.into_iter().map(tokio::spawn)).await.unwrap();
        assert!(order[HERD] < HERD / 10, "{}", order[HERD]);
    }
}
