//! Tests the proxy's network interfaces, and who may use them.

pub mod access;
pub mod grpc;
mod interop;
mod json;
pub mod session;
mod waiting;
