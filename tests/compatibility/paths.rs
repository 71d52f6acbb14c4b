//! Released Rust paths that programs commonly import. Never change these lines.
#![allow(unused_imports)]

use redlockd::client::{AcquireError, Client, Lease, LockRequest, Token};
use redlockd::config::{Layers, Origin};
use redlockd::dev::{Cluster, Server};
use redlockd::engine::fencing::Token as Number;
use redlockd::fenced::{FencedRegister, StaleToken};
use redlockd::proto::lock_service_client::LockServiceClient;
use redlockd::proto::session_granted::Fencing;
use redlockd::proto::session_request::Message as Say;
use redlockd::proto::session_response::Message as Told;
#[expect(deprecated)]
use redlockd::run::run;
