//! Sends single commands to a local Redis server, without an async runtime.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use redlockd_redis::node::wire::resp;
use redlockd_redis::node::wire::resp::RespValue;

/// Sends one command on a new connection and returns the reply as a flat list of strings.
///
/// The list has the reply's strings and numbers, in order. `Err` is the server's error, or the
/// reason why it did not reply within `timeout`.
pub(super) fn send(
    address: SocketAddr,
    words: &[&str],
    timeout: Duration,
) -> io::Result<Vec<String>> {
    let mut stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_read_timeout(Some(timeout))?;

    let mut request = Vec::new();
    resp::write_command(&mut request, words);
    stream.write_all(&request)?;

    let mut received = Vec::new();
    let mut chunk = [0; 16 * 1024];
    loop {
        let parsed = resp::read(&received).map_err(|why| io::Error::other(why.to_string()))?;
        if let Some((reply, _)) = parsed {
            return reply.map(flatten).map_err(|error| io::Error::other(error.to_string()));
        }

        match stream.read(&mut chunk)? {
            0 => return Err(io::Error::other("the server closed the connection")),
            length => received.extend_from_slice(&chunk[..length]),
        }
    }
}

fn flatten(value: RespValue) -> Vec<String> {
    match value {
        RespValue::Integer(number) => vec![number.to_string()],
        RespValue::Bytes(bytes) => vec![String::from_utf8_lossy(&bytes).into_owned()],
        RespValue::Done => vec!["OK".to_owned()],
        RespValue::Nil => Vec::new(),
        RespValue::List(values) => values.into_iter().flat_map(flatten).collect(),
    }
}
