//! A stand-in for a proxy, which grants every lock, even one that is held.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{HeaderMap, Request, Response};
use prost::Message;
use redlockd::proto::acquire_response::Outcome;
use redlockd::proto::granted::Fencing;
use redlockd::proto::{AcquireResponse, Granted, ReleaseOutcome, ReleaseResponse, proto_duration};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tonic::Status;

/// A gRPC server for unary acquires and releases, which stops on drop.
pub struct StandIn {
    pub address: SocketAddr,
    _runtime: Runtime,
}

struct Grants {
    next_token: AtomicU64,
    limit: u64,
}

impl StandIn {
    /// Starts a server that becomes unavailable after `limit` grants.
    pub fn start(limit: u64) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();

        let grants = Arc::new(Grants { next_token: AtomicU64::new(1), limit });
        runtime.spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(serve(socket, grants.clone()));
            }
        });
        Self { address, _runtime: runtime }
    }
}

impl Grants {
    fn respond(&self, path: &str) -> Result<Vec<u8>, Status> {
        if path.ends_with("/Release") {
            let mut response = ReleaseResponse::default();
            response.set_outcome(ReleaseOutcome::Released);
            return Ok(response.encode_to_vec());
        }
        if !path.ends_with("/Acquire") {
            return Err(Status::unimplemented(path));
        }

        let token = self.next_token.fetch_add(1, Ordering::Relaxed);
        if token > self.limit {
            return Err(Status::unavailable("no quorum"));
        }
        let grant = Granted {
            fencing: Some(Fencing::FencingToken(token)),
            validity: Some(proto_duration(Duration::from_secs(9))),
            served_for: Some(proto_duration(Duration::ZERO)),
            ..Granted::default()
        };
        Ok(AcquireResponse { outcome: Some(Outcome::Granted(grant)) }.encode_to_vec())
    }
}

async fn serve(socket: TcpStream, grants: Arc<Grants>) -> Result<(), h2::Error> {
    socket.set_nodelay(true).unwrap();
    let mut connection = h2::server::handshake(socket).await?;
    while let Some((request, sender)) = connection.accept().await.transpose()? {
        tokio::spawn(handle(request, sender, grants.clone()));
    }
    Ok(())
}

async fn handle(
    mut request: Request<RecvStream>,
    mut sender: SendResponse<Bytes>,
    grants: Arc<Grants>,
) -> Result<(), h2::Error> {
    while request.body_mut().data().await.transpose()?.is_some() {}

    let mut stream = sender.send_response(Response::new(()), false)?;
    let status = match grants.respond(request.uri().path()) {
        Ok(message) => {
            let length = (message.len() as u32).to_be_bytes();
            stream.send_data([&[0], &length[..], &message].concat().into(), false)?;
            Status::ok("")
        }
        Err(status) => status,
    };

    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers).unwrap();
    stream.send_trailers(trailers)
}
