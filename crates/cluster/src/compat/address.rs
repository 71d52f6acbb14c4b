//! The address type of the released API. `address_encoding` converts it.

use crate::node::address::{Password, Transport};

/// The endpoint, database and credentials of one configured Redis server.
#[derive(Clone, PartialEq, Eq)]
pub struct RedisAddress {
    /// The TCP endpoint or Unix socket to connect to.
    pub transport: Transport,
    /// The database number, 0 to 255.
    pub database: u8,
    /// The ACL user name, or `None` for the server's default user.
    pub username: Option<String>,
    /// The password for `AUTH`, if one is configured.
    pub password: Option<Password>,
}
