//! Tests of the example resources that check fencing tokens: Redis, PostgreSQL and an HTTP service.
//!
//! Each must reject a holder that was paused beyond the end of its lease.
/// The HTTP example, whose routes the tests serve unchanged.
#[path = "../../../../examples/fencing/fenced_http.rs"]
#[allow(dead_code)]
mod fenced_http;

mod concurrency;
mod paused;
mod postgres;
mod resource;
mod token_checks;
