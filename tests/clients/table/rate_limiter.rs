//! A server that rejects every call with `RESOURCE_EXHAUSTED`.
//!
//! A real proxy cannot take this part, because its rate limit spares renewals and releases.

use std::pin::pin;

use axum::body::Body;
use futures::{FutureExt, Stream, StreamExt};
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use redlockd::proto::session_request::Message as ClientMessage;
use redlockd::proto::session_response::Message as ProxyMessage;
use redlockd::proto::{SessionFailed, SessionOpened, SessionRequest, SessionResponse};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use crate::support::millis;

const REASON: &str = "too many requests";

/// Serves one connection. After `ended`, closes it without leaving a unary call unanswered.
pub async fn serve(
    client: TcpStream,
    is_http2: bool,
    on_rejection: impl Fn() + Clone + Send + Sync + 'static,
    ended: impl Future<Output = ()> + Send + 'static,
) {
    let client = TokioIo::new(client);
    let ended = ended.shared();
    let service = hyper::service::service_fn(|request: Request<Incoming>| {
        respond(request.map(Body::new), on_rejection.clone(), ended.clone())
    });

    if !is_http2 {
        return drop(
            http1::Builder::new().keep_alive(false).serve_connection(client, service).await,
        );
    }

    let mut connection =
        pin!(http2::Builder::new(TokioExecutor::new()).serve_connection(client, service));
    tokio::select! {
        _ = &mut connection => return,
        () = ended.clone() => connection.as_mut().graceful_shutdown(),
    }
    let _ = connection.await;
}

async fn respond(
    request: Request<Body>,
    on_rejection: impl Fn() + Send + 'static,
    ended: impl Future<Output = ()> + Send + 'static,
) -> http::Result<Response<Body>> {
    let (head, body) = request.into_parts();
    if head.uri.path().ends_with("/Session") {
        let replies = session_requests(body).take_until(ended).filter_map(move |request| {
            std::future::ready(session_reply(&request, &on_rejection).map(Ok::<_, !>))
        });
        let response = Response::builder().header("content-type", "application/grpc");
        return response.body(Body::from_stream(replies));
    }

    let _ = axum::body::to_bytes(body, usize::MAX).await;
    on_rejection();
    if head.version == http::Version::HTTP_2 {
        return Ok(tonic::Status::resource_exhausted(REASON).into_http());
    }

    let error = serde_json::json!({"code": "resource_exhausted", "message": REASON}).to_string();
    Response::builder().status(429).header("content-type", "application/json").body(error.into())
}

fn session_requests(body: Body) -> impl Stream<Item = SessionRequest> {
    let chunks = body.into_data_stream().map(|chunk| chunk.map_err(std::io::Error::other));
    futures::stream::unfold(tokio_util::io::StreamReader::new(chunks), |mut reader| async {
        let _is_compressed = reader.read_u8().await.ok()?;
        let mut message = vec![0; reader.read_u32().await.ok()? as usize];
        reader.read_exact(&mut message).await.ok()?;
        Some((SessionRequest::decode(&*message).unwrap(), reader))
    })
}

/// Returns the gRPC frame that responds to a session message, or `None` if it needs no response.
fn session_reply(request: &SessionRequest, on_rejection: impl Fn()) -> Option<Vec<u8>> {
    let message = match request.message.as_ref()? {
        ClientMessage::Open(_) => ProxyMessage::Opened(SessionOpened::default()),
        ClientMessage::KeepAlive(_) | ClientMessage::Cancel(_) | ClientMessage::Close(_) => {
            return None;
        }
        _ => {
            on_rejection();
            ProxyMessage::Failed(SessionFailed {
                request: request.seq,
                code: tonic::Code::ResourceExhausted as u32,
                message: REASON.to_owned(),
                retry_after: millis(100),
                ..SessionFailed::default()
            })
        }
    };

    let reply = SessionResponse { acked_seq: request.seq, since_ack: None, message: Some(message) };
    Some([&[0][..], &(reply.encoded_len() as u32).to_be_bytes(), &reply.encode_to_vec()].concat())
}
