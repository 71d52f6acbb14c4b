//! A TCP relay that adds a fixed network latency in front of a server.
//!
//! The relay uses threads, because tokio's timers would add up to a millisecond in each direction.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

/// A relay on a free loopback port. Dropping it stops new connections.
pub struct DelayRelay {
    address: SocketAddr,
    is_stopped: Arc<AtomicBool>,
}

impl DelayRelay {
    /// Starts a relay to `server` that delays data by half of `round_trip` in each direction.
    pub fn start(server: SocketAddr, round_trip: Duration) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let relay = Self { address: listener.local_addr()?, is_stopped: Arc::default() };
        let is_stopped = relay.is_stopped.clone();
        thread::spawn(move || {
            for client in
                listener.incoming().take_while(|_| !is_stopped.load(Ordering::Relaxed)).flatten()
            {
                // After an error, the client sees its connection close.
                drop(connect(client, server, round_trip / 2));
            }
        });
        Ok(relay)
    }

    /// Returns the address on which the relay listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for DelayRelay {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        // Wake the thread that waits for connections.
        drop(TcpStream::connect(self.address));
    }
}

fn connect(client: TcpStream, server: SocketAddr, delay: Duration) -> io::Result<()> {
    let server = TcpStream::connect(server)?;
    forward(client.try_clone()?, server.try_clone()?, delay)?;
    forward(server, client, delay)
}

/// Copies data in one direction. Reading continues during the delay, as on a real network.
fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    if delay.is_zero() {
        // Waking a second thread would be a delay of its own.
        thread::spawn(move || {
            drop(io::copy(&mut from, &mut to));
            drop(to.shutdown(Shutdown::Both));
        });
        return Ok(());
    }

    let (sender, chunks) = mpsc::channel::<(Instant, Vec<u8>)>();

    thread::spawn(move || {
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            let due = Instant::now() + delay;
            if sender.send((due, buffer[..length].to_vec())).is_err() {
                break;
            }
        }
    });

    thread::spawn(move || {
        for (due, chunk) in &chunks {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&chunk).is_err() {
                break;
            }
        }
        drop(to.shutdown(Shutdown::Both));
    });
    Ok(())
}
