//! Criterion microbenchmarks for redlockd's components.
//!
//! Run all of them with `make micro-bench`, or one group with
//! `cargo bench -p redlockd-micro -- codec`. Pass `-- --test` to run each benchmark once.
#![allow(missing_docs)]

use criterion::{criterion_group, criterion_main};

mod acquire;
mod codec;
mod engine;
mod operation_queue;
mod wait_queue;

criterion_group!(
    benches,
    engine::bench,
    codec::bench,
    operation_queue::bench,
    wait_queue::bench,
    acquire::bench
);
criterion_main!(benches);
