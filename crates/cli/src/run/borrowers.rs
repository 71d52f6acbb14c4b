//! Lends the lock of a `redlockd run` to its *borrowers*: the nested runs for the same lock.
//!
//! A borrower may lack the lock descriptor, as a child of Python does, and must still not outlive
//! the lock. It therefore registers at a socket of the outer `run`, and starts its command only
//! after the reply. The connection then serves as the lock descriptor of that command.

use std::fs::{self, Permissions};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use nix::unistd::Pid;
use redlock_types::clock;
use tokio::io::AsyncReadExt;
use tokio::net::{UnixListener, UnixStream};

use crate::platform;

/// The variable with the socket's address. It is empty if `run` could not create the socket.
pub(super) const SOCKET_VARIABLE: &str = "REDLOCK_RUN_SOCKET";

/// The start of an address in Linux's abstract namespace, which needs no file.
const ABSTRACT: &str = "@";

/// The pause after a failed `accept`, as at the limit of open files.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The socket of the outer `run`, and the borrowers that may still be running.
pub(super) struct Borrowers {
    listener: Option<UnixListener>,
    address: String,
    registered: Vec<(Pid, std::os::unix::net::UnixStream)>,
}

impl Borrowers {
    /// Creates the socket. Most commands have no borrower, so a failure is left for one to report.
    #[expect(clippy::disallowed_methods, reason = "a command has no `Env` to supply randomness")]
    pub(super) fn listen() -> Self {
        let place = if cfg!(target_os = "linux") { ABSTRACT } else { "/tmp/" };
        Self::listen_at(format!("{place}redlockd-run-{:016x}", rand::random::<u64>()))
    }

    fn listen_at(address: String) -> Self {
        let listener = UnixListener::bind(socket_path(&address)).ok();
        let address = if listener.is_some() { address } else { String::new() };
        let borrowers = Self { listener, address, registered: Vec::new() };

        // The command may switch to another user. `register` checks who has connected.
        if let Some(file) = borrowers.file() {
            let _ = fs::set_permissions(file, Permissions::from_mode(0o666));
        }
        borrowers
    }

    pub(super) fn address(&self) -> &str {
        &self.address
    }

    fn file(&self) -> Option<&str> {
        self.address.starts_with('/').then_some(self.address.as_str())
    }

    /// Waits for the next request to borrow the lock. Cancel safe.
    pub(super) async fn next_request(&self) -> UnixStream {
        let Some(listener) = &self.listener else { return std::future::pending().await };
        loop {
            match listener.accept().await {
                Ok((request, _)) => return request,
                Err(_) => clock::sleep_until(clock::now() + ACCEPT_RETRY_INTERVAL).await,
            }
        }
    }

    /// Grants `request` if it comes from a running process of the command, according to `is_member`.
    ///
    /// The environment can reach other processes, such as an `at` job, which `run` cannot terminate.
    pub(super) fn register(&mut self, request: UnixStream, is_member: impl Fn(Pid) -> bool) {
        self.remove_ended(&is_member);

        let pid = request.peer_cred().ok().and_then(|peer| peer.pid()).map(Pid::from_raw);
        if let Some(pid) = pid.filter(|pid| is_member(*pid))
            && let Ok(mut connection) = request.into_std()
            && connection.write_all(&[0]).is_ok()
        {
            self.registered.push((pid, connection));
        }
    }

    /// Returns whether a borrower still needs the lock.
    pub(super) fn is_any_running(&mut self, is_member: impl Fn(Pid) -> bool) -> bool {
        self.remove_ended(is_member);
        !self.registered.is_empty()
    }

    fn remove_ended(&mut self, is_member: impl Fn(Pid) -> bool) {
        // A borrower becomes its command, which may close all its descriptors, as `ssh` does.
        self.registered
            .retain(|(pid, connection)| platform::has_writer(connection) || is_member(*pid));
    }
}

impl Drop for Borrowers {
    fn drop(&mut self) {
        if let Some(file) = self.file() {
            let _ = fs::remove_file(file);
        }
    }
}

/// Registers this process at the outer `run`. Returns the connection, or `None` if that `run` has
/// refused the request or is about to release its lock.
pub(super) async fn request(address: &str) -> io::Result<Option<OwnedFd>> {
    let mut connection = UnixStream::connect(socket_path(address)).await?;
    if connection.read_u8().await.is_err() {
        return Ok(None);
    }
    Ok(Some(connection.into_std()?.into()))
}

fn socket_path(address: &str) -> String {
    address.strip_prefix(ABSTRACT).map_or_else(|| address.to_owned(), |name| format!("\0{name}"))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use nix::unistd::getpid;

    use super::*;

    /// Only macOS uses a file.
    #[tokio::test]
    async fn a_socket_file_admits_only_members_and_is_removed() {
        let address = format!("/tmp/redlockd-test-{:016x}", rand::random::<u64>());
        let mut borrowers = Borrowers::listen_at(address.clone());

        for is_member in [false, true] {
            let (reply, ()) = tokio::join!(request(&address), async {
                let request = borrowers.next_request().await;
                borrowers.register(request, |pid| is_member && pid == getpid());
            });
            let connection = reply.unwrap();

            assert_eq!(connection.is_some(), is_member);
            assert_eq!(borrowers.is_any_running(|_| false), is_member);
        }

        drop(borrowers);
        assert!(!Path::new(&address).exists());
    }
}
