//! The hidden `relay` command, with which `bench/clients/run` adds network latency.

use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use crate::servers::delay_relay::DelayRelay;

/// Prints the port of a relay to the loopback `port`, and runs it until standard input ends.
pub fn run(port: u16, round_trip: Duration) -> io::Result<()> {
    let relay = DelayRelay::start((Ipv4Addr::LOCALHOST, port).into(), round_trip)?;
    println!("{}", relay.address().port());
    io::copy(&mut io::stdin(), &mut io::sink()).map(drop)
}
