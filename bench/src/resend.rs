//! Resends the requests that an HTTP/2 server has not processed, as gRPC libraries do.
//!
//! A load balancer such as nginx routinely ends a connection with `GOAWAY`. That frame and a
//! `REFUSED_STREAM` reset guarantee that a request had no effect (RFC 9113, section 8.7). After any
//! other failure, a second acquire could be contended by the first, so it is not sent.

use std::error::Error;
use std::time::Duration;

use h2::Reason;

/// The number of times that one request is resent. Many clients share a connection, so a request
/// can miss several connections in a row.
const MAX_RESENDS: u32 = 200;

/// The number of resends without a pause.
const MAX_IMMEDIATE_RESENDS: u32 = 3;

/// The pause before each further resend, which prevents a busy loop.
const RESEND_PAUSE: Duration = Duration::from_millis(10);

/// The number of times that a request has been resent.
#[derive(Default)]
pub struct Resends(u32);

impl Resends {
    /// Returns whether to resend a request that failed with `error` before its response headers
    /// arrived. Pauses first if the server keeps refusing it.
    pub async fn allow(&mut self, error: &(dyn Error + Send + Sync + 'static)) -> bool {
        if self.0 == MAX_RESENDS || !is_unprocessed(error) {
            return false;
        }

        self.0 += 1;
        if self.0 > MAX_IMMEDIATE_RESENDS {
            tokio::time::sleep(RESEND_PAUSE).await;
        }
        true
    }
}

fn is_unprocessed(error: &(dyn Error + 'static)) -> bool {
    if let Some(error) = error.downcast_ref::<h2::Error>() {
        // h2 reports a `GOAWAY` only to the streams above its last stream ID.
        let is_refusal = error.is_go_away() || error.reason() == Some(Reason::REFUSED_STREAM);
        return is_refusal && error.is_remote();
    }

    // hyper cancels the requests whose message was still queued when the connection ended.
    let is_unsent = error.downcast_ref().is_some_and(hyper::Error::is_canceled);
    is_unsent || error.source().is_some_and(is_unprocessed)
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::rpc_client::{H2Client, JsonClient, RpcClient, TonicClient};
    use crate::targets::client::LockOptions;
    use crate::targets::stream;
    use crate::targets::unary::ACQUIRE;
    use crate::transport::ServerAddress;

    const PREFACE_LEN: usize = 24;
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const GOAWAY: u8 = 7;
    const END_HEADERS: u8 = 4;

    /// The HPACK encoding of `:status: 200`.
    const STATUS_OK: u8 = 0x88;

    /// A server's reaction to a request.
    #[derive(Clone, Copy, Debug)]
    enum Reaction {
        GoAwayBefore,
        GoAwayAfter(Reason),
        Reset(Reason),
        RefuseAfterHeaders,
        Close,
    }

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let length = (payload.len() as u32).to_be_bytes();
        [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
    }

    impl Reaction {
        fn frames(self, stream: u32) -> Vec<u8> {
            let code = |reason: Reason| u32::from(reason).to_be_bytes();
            let reset = |reason| frame(RST_STREAM, 0, stream, &code(reason));
            let go_away = |last: u32, reason| {
                frame(GOAWAY, 0, 0, &[last.to_be_bytes(), code(reason)].concat())
            };

            match self {
                Self::GoAwayBefore => go_away(stream.saturating_sub(2), Reason::NO_ERROR),
                Self::GoAwayAfter(reason) => go_away(stream, reason),
                Self::Reset(reason) => reset(reason),
                Self::RefuseAfterHeaders => {
                    let headers = frame(HEADERS, END_HEADERS, stream, &[STATUS_OK]);
                    [headers, reset(Reason::REFUSED_STREAM)].concat()
                }
                Self::Close => Vec::new(),
            }
        }
    }

    /// A server that follows a script, and then repeats its last reaction.
    struct Server {
        script: Vec<Reaction>,
        requests: AtomicUsize,
    }

    impl Server {
        async fn serve(self: Arc<Self>, mut socket: TcpStream) -> io::Result<()> {
            socket.read_exact(&mut [0; PREFACE_LEN]).await?;
            socket.write_all(&frame(SETTINGS, 0, 0, &[])).await?;
            loop {
                let [high, middle, low, kind] = socket.read_u32().await?.to_be_bytes();
                let _flags = socket.read_u8().await?;
                let stream = socket.read_u32().await?;
                let length = u32::from_be_bytes([0, high, middle, low]);
                socket.read_exact(&mut vec![0; length as usize]).await?;
                if kind != HEADERS {
                    continue;
                }

                let number = self.requests.fetch_add(1, Ordering::Relaxed);
                let reaction = self.script[number.min(self.script.len() - 1)];
                socket.write_all(&reaction.frames(stream)).await?;
                if matches!(reaction, Reaction::GoAwayAfter(_) | Reaction::Close) {
                    socket.shutdown().await?;
                }
            }
        }
    }

    /// Returns the number of requests that a server with `script` receives from `client`.
    async fn count_requests(script: &[Reaction], client: impl AsyncFnOnce(ServerAddress)) -> usize {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = ServerAddress::plain(listener.local_addr().unwrap());
        let server = Arc::new(Server { script: script.to_vec(), requests: AtomicUsize::new(0) });

        let accepting = async {
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(server.clone().serve(socket));
            }
        };
        tokio::select! {
            () = accepting => panic!("the server has stopped"),
            () = client(address) => server.requests.load(Ordering::Relaxed),
        }
    }

    async fn call<C: RpcClient>(address: ServerAddress) {
        let mut client = C::connect(&address).await.unwrap();
        client.call::<(), ()>(ACQUIRE, ()).await.unwrap_err();
    }

    async fn open_session(address: ServerAddress) {
        let options = LockOptions { ttl: Duration::from_secs(10), wait: Duration::ZERO };
        drop(stream::clients(&[address], 1, options).await);
    }

    #[tokio::test]
    async fn every_client_resends_until_a_request_may_have_been_processed() {
        for last in [
            Reaction::GoAwayAfter(Reason::NO_ERROR),
            Reaction::GoAwayAfter(Reason::INTERNAL_ERROR),
            Reaction::Reset(Reason::CANCEL),
            Reaction::Reset(Reason::NO_ERROR),
            Reaction::RefuseAfterHeaders,
            Reaction::Close,
        ] {
            let script = [Reaction::GoAwayBefore, Reaction::Reset(Reason::REFUSED_STREAM), last];
            let counts = [
                count_requests(&script, call::<H2Client>).await,
                count_requests(&script, call::<JsonClient>).await,
                count_requests(&script, call::<TonicClient>).await,
                count_requests(&script, open_session).await,
            ];
            assert_eq!(counts, [script.len(); 4], "{last:?}");
        }
    }

    #[tokio::test]
    async fn a_request_that_is_always_refused_fails() {
        let script = [Reaction::Reset(Reason::REFUSED_STREAM)];
        assert_eq!(count_requests(&script, call::<H2Client>).await, 1 + MAX_RESENDS as usize);
    }
}
