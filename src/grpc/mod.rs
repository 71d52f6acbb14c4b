//! The gRPC face: [`service`] is what tonic asks for, over [`crate::api`]; [`status`] all between failures and status codes; [`delivery`] takes
//! a grant back that was not received; [`ending`] tells how a client ended its side. Below them, [`server`] accepts connections, [`routes`] finds
//! the service of a request, [`arrival`] bounds how long it may be and take to come, [`room`] what a connection leaves unfinished, `pieces` reads
//! what comes so that one client does not keep the others waiting, and [`plain`] carries messages in the form that nearly all of them have.
//! With several threads, `bunches` wakes the calls.
//!
//! Who has no gRPC client sends JSON to the same port, also by HTTP/1.1 (`speech`): [`connect`] makes calls of gRPC of it, and [`json`] messages;
//! [`cors`] says which web pages may.

pub mod arrival;
mod bunches;
pub mod connect;
pub mod cors;
pub mod delivery;
pub mod ending;
pub mod json;
mod pieces;
pub mod plain;
pub mod room;
pub mod routes;
pub mod server;
pub mod service;
mod speech;
pub mod status;
mod timeout;
