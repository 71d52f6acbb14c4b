//! An HTTP server with one document, which rejects requests that carry a stale fencing token.
//!
//! ```sh
//! cargo run --example fenced_http -- 127.0.0.1:8080
//! url=http://127.0.0.1:8080/document
//! curl -X PUT -H 'Fencing-Token: 34' --data 'second holder' $url   # 204
//! curl -X PUT -H 'Fencing-Token: 33' --data 'first holder' $url    # 412
//! ```
//!
//! | Request | Response |
//! | --- | --- |
//! | `PUT /document` with a token | 204, or 412 if a higher token has been seen |
//! | `GET /document` with a token | 200, or 412 if a higher token has written |
//! | `GET /document` without a token | 200, for readers that hold no lock |
//!
//! A `GET` with a token blocks all later writes with lower tokens. A malformed token, or a `PUT`
//! without one, gets 400. Errors are JSON objects with the fields `error` and `message`. A 412 also
//! has the numeric fields `token` and `highest`.

use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use redlockd::client::Token;
use redlockd::fenced::{FencedRegister, StaleToken};
use serde_json::{Value, json};
use tokio::net::TcpListener;

const FENCING_TOKEN: &str = "fencing-token";

type Document = Arc<FencedRegister<String>>;

/// Returns the router, serving an initially empty document.
pub fn app() -> Router {
    let document = Document::new(FencedRegister::new(String::new()));
    Router::new().route("/document", get(read).put(write)).with_state(document)
}

async fn write(
    State(document): State<Document>,
    headers: HeaderMap,
    body: String,
) -> Result<StatusCode, ErrorResponse> {
    let token = token_of(&headers)?.ok_or(ErrorResponse::missing_token())?;
    document.write(token, body)?;
    Ok(StatusCode::NO_CONTENT)
}

async fn read(
    State(document): State<Document>,
    headers: HeaderMap,
) -> Result<String, ErrorResponse> {
    Ok(match token_of(&headers)? {
        Some(token) => document.read(token)?,
        None => document.peek(),
    })
}

/// Returns the request's fencing token, if any. Fails if the header is malformed or repeated.
fn token_of(headers: &HeaderMap) -> Result<Option<Token>, ErrorResponse> {
    let mut values = headers.get_all(FENCING_TOKEN).iter();
    match (values.next(), values.next()) {
        (None, _) => Ok(None),
        (Some(value), None) => {
            value.to_str().ok().and_then(parse).map(Some).ok_or(ErrorResponse::bad_token())
        }
        (Some(_), Some(_)) => Err(ErrorResponse::bad_token()),
    }
}

/// Parses a token that consists only of digits. `u64::from_str` alone would accept a plus sign.
fn parse(text: &str) -> Option<Token> {
    let digits = text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|_| digits).and_then(Token::new)
}

/// An HTTP error response with a JSON body.
pub struct ErrorResponse {
    status: StatusCode,
    body: Value,
}

impl ErrorResponse {
    fn missing_token() -> Self {
        let message = "a write requires the lock's fencing token in the Fencing-Token header";
        Self {
            status: StatusCode::BAD_REQUEST,
            body: json!({"error": "missing_token", "message": message}),
        }
    }

    fn bad_token() -> Self {
        let message =
            "the Fencing-Token header must appear once and contain an integer from 1 to 2^53 - 1";
        Self {
            status: StatusCode::BAD_REQUEST,
            body: json!({"error": "bad_token", "message": message}),
        }
    }
}

/// Maps a stale token to 412 Precondition Failed. A 409 would suggest that a retry could succeed.
impl From<StaleToken> for ErrorResponse {
    fn from(stale: StaleToken) -> Self {
        let (token, highest) = (stale.token.get(), stale.highest.get());
        let body = json!({"error": "stale_token", "message": stale.to_string(), "token": token, "highest": highest});
        Self { status: StatusCode::PRECONDITION_FAILED, body }
    }
}

impl IntoResponse for ErrorResponse {
    fn into_response(self) -> Response {
        (self.status, [(header::CONTENT_TYPE, "application/json")], format!("{}\n", self.body))
            .into_response()
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    let Some(address) = std::env::args().nth(1).and_then(|text| text.parse::<SocketAddr>().ok())
    else {
        eprintln!("usage: fenced_http ADDRESS:PORT");
        return ExitCode::from(64);
    };
    match serve(address).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("fenced_http: {address}: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn serve(address: SocketAddr) -> std::io::Result<()> {
    let listener = TcpListener::bind(address).await?;
    println!("listening on {}", listener.local_addr()?);
    axum::serve(listener, app()).await
}
