//! Runs a Redis command in this process, with the output that `redis-cli` prints to a pipe.
//!
//! Tests poll their servers, and starting `redis-cli` for each poll takes more CPU time than the
//! servers use.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpStream};

/// Sends `words` over a new connection, and returns one line for each value of the reply. An error
/// reply is returned as text. `Err` means that the connection failed.
pub(super) fn run(port: u16, words: &[&str]) -> io::Result<String> {
    let mut request = format!("*{}\r\n", words.len());
    request.extend(words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())));
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    stream.write_all(request.as_bytes())?;
    read_reply(&mut BufReader::new(stream))
}

fn read_reply(reader: &mut impl BufRead) -> io::Result<String> {
    let mut line = String::new();
    reader.read_line(&mut line)?;
    let (kind, rest) = line.trim_end().split_at_checked(1).ok_or(io::ErrorKind::UnexpectedEof)?;
    match (kind, rest.parse::<usize>()) {
        ("$", Ok(length)) => {
            let mut bytes = vec![0; length + "\r\n".len()];
            reader.read_exact(&mut bytes)?;
            Ok(String::from_utf8_lossy(&bytes[..length]).into_owned())
        }
        ("*", Ok(length)) => {
            let items: io::Result<Vec<_>> = (0..length).map(|_| read_reply(reader)).collect();
            Ok(items?.join("\n"))
        }
        // A nil reply has the length -1.
        ("$" | "*", Err(_)) => Ok(String::new()),
        _ => Ok(rest.to_owned()),
    }
}
