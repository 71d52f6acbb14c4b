//! Chooses loopback ports for test servers.

use std::net::{Ipv4Addr, TcpListener};
use std::sync::atomic::{AtomicU16, Ordering};

/// Ports for test servers. They lie below the ephemeral range, so that the OS does not reassign the
/// port of a restarting server.
const PORTS: std::ops::Range<u16> = 12_000..32_000;

/// Returns an unused loopback port. No port is returned twice until the range is exhausted.
pub fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    // Start at an offset derived from the PID, to avoid collisions with other test processes.
    let begin = std::process::id() as u16;
    loop {
        let next = begin.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)) % PORTS.len() as u16;
        if TcpListener::bind((Ipv4Addr::LOCALHOST, PORTS.start + next)).is_ok() {
            return PORTS.start + next;
        }
    }
}
