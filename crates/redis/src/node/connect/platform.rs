//! Socket options that depend on the operating system.

use std::io;
use std::time::Duration;

use tokio::net::TcpStream;

/// Makes the kernel close `stream` if sent data stays unacknowledged for `timeout`.
#[cfg(target_os = "linux")]
pub(super) fn set_tcp_user_timeout(stream: &TcpStream, timeout: Duration) -> io::Result<()> {
    socket2::SockRef::from(stream).set_tcp_user_timeout(Some(timeout))
}

/// Does nothing, because only Linux has the option. The proxy's own timeouts still apply.
#[cfg(not(target_os = "linux"))]
pub(super) fn set_tcp_user_timeout(_: &TcpStream, _: Duration) -> io::Result<()> {
    Ok(())
}
