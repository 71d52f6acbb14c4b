//! Finds free loopback ports for the servers that the load generator starts.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use crate::Error;

/// Returns `count` distinct loopback addresses whose ports are currently free.
pub fn free_addresses(count: usize) -> Result<Vec<SocketAddr>, Error> {
    // Keep all listeners open until the end, so that no port is returned twice.
    let listeners: Vec<TcpListener> = (0..count)
        .map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))
        .collect::<Result<_, _>>()?;
    Ok(listeners.iter().map(TcpListener::local_addr).collect::<Result<_, _>>()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_addresses_differ() {
        let addresses = free_addresses(3).unwrap();
        assert!(
            addresses[0] != addresses[1]
                && addresses[1] != addresses[2]
                && addresses[0] != addresses[2]
        );
    }
}
