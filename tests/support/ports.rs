//! Chooses loopback ports for test servers.
//!
//! A port is unbound before its server starts and while that server is down. If another server took
//! it then, a test would talk to the wrong one. Each test process therefore reserves blocks of
//! ports, by listening on the first port of each block until it exits.

use std::net::{Ipv4Addr, TcpListener};
use std::sync::Mutex;

use tokio::net::TcpSocket;

/// Ports for test servers. They lie below the ephemeral range, which the OS assigns to any process.
const PORTS: std::ops::Range<u16> = 12_000..32_000;

const BLOCK_SIZE: usize = 250;

/// The most blocks that one process reserves, which leaves enough for other test processes.
const MAX_BLOCKS: usize = 24;

/// The most attempts to start a server, each on another port. Programs other than these tests ignore
/// the reservations.
pub(super) const MAX_START_ATTEMPTS: usize = 20;

struct ReservedPorts {
    /// The listener on the first port of each block.
    blocks: Vec<TcpListener>,
    /// The index of the next port, counted through all blocks.
    next: usize,
}

impl ReservedPorts {
    /// Returns the next port. Starts again with the first one if no more blocks can be reserved.
    fn advance(&mut self) -> u16 {
        if self.next == self.blocks.len() * BLOCK_SIZE {
            let block = (self.blocks.len() < MAX_BLOCKS).then(reserve_block).flatten();
            if block.is_none() {
                self.next = 0;
            }
            self.blocks.extend(block);
        }
        let block = self.blocks.get(self.next / BLOCK_SIZE).expect("a free block of ports");
        let port = block.local_addr().unwrap().port() + (self.next % BLOCK_SIZE) as u16;
        self.next += 1;
        port
    }
}

fn reserve_block() -> Option<TcpListener> {
    PORTS.step_by(BLOCK_SIZE).find_map(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok())
}

/// Returns whether a server could listen on `port`.
///
/// The test socket does not listen. A child that another thread is spawning holds a copy of it until
/// `exec`, and a listening copy would block the port.
fn is_unused(port: u16) -> bool {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind((Ipv4Addr::LOCALHOST, port).into()).is_ok()
}

/// Returns an unused loopback port that no other test process uses. No port is returned twice until
/// this process has used all of its blocks.
pub fn free_port() -> u16 {
    static RESERVED: Mutex<ReservedPorts> =
        Mutex::new(ReservedPorts { blocks: Vec::new(), next: 0 });
    let mut reserved = RESERVED.lock().unwrap();
    PORTS.map(|_| reserved.advance()).find(|port| is_unused(*port)).expect("an unused port")
}
