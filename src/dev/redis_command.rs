//! Sends single commands to a local Redis server, without an async runtime.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use redlockd_cluster::node::lua_scripts::RespValue;
use redlockd_cluster::node::resp;

/// Sends one command on a new connection and returns the reply as a flat list of strings.
///
/// The list has the reply's strings and numbers, in order. `Err` is the server's error, or the
/// reason why it did not reply within `timeout`.
pub(super) fn send(
    address: SocketAddr,
    words: &[&str],
    timeout: Duration,
) -> Result<Vec<String>, String> {
    let text = |error: std::io::Error| error.to_string();
    let mut stream = TcpStream::connect_timeout(&address, timeout).map_err(text)?;
    stream.set_read_timeout(Some(timeout)).map_err(text)?;
    let mut request = Vec::new();
    resp::write_command(&mut request, words);
    stream.write_all(&request).map_err(text)?;
    let (mut received, mut chunk) = (Vec::new(), [0; 16 * 1024]);
    loop {
        if let Some((reply, _)) = resp::read(&received).map_err(|why| why.to_string())? {
            return reply.map(flatten).map_err(|error| error.to_string());
        }
        match stream.read(&mut chunk).map_err(text)? {
            0 => return Err("the server closed the connection".to_owned()),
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
