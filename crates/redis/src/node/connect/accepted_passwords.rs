//! Chooses the password for every new connection, whether for commands or for pub/sub, and
//! authenticates a command connection again when its password file changes.
//!
//! It remembers the content of a password file that each server last accepted, so that a failed
//! rotation does not stop locking at the next reconnect.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;
use tracing::{debug, warn};

use super::password_reads;
use crate::node::LinkError;
use crate::node::address::{Password, ServerAddress};
use crate::node::pipeline::CommandTransport;
use crate::node::wire::resp;
use crate::node::wire::secret_mask::SecretMask;

/// The interval between reads of a connection's password file.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The number of reads after which a refused password is sent again.
const POLLS_PER_RETRY: u32 = 10;

/// A password file, and the label of a node that uses it.
type Login = (Arc<Path>, String);

static ACCEPTED: Mutex<BTreeMap<Login, Arc<str>>> = Mutex::new(BTreeMap::new());

fn login_of(address: &ServerAddress) -> Option<Login> {
    match &address.password {
        Some(Password::File(path)) => Some((path.clone(), address.label())),
        _ => None,
    }
}

/// Returns the password that the server last accepted, or `None` if `address` has no password file
/// or no login has succeeded.
fn get(address: &ServerAddress) -> Option<Arc<str>> {
    ACCEPTED.lock().get(&login_of(address)?).cloned()
}

/// Calls `attempt` with the configured password. If a password file fails, tries the content that
/// the server last accepted.
pub(super) async fn log_in<T, E, Attempt>(
    address: &ServerAddress,
    attempt: impl Fn(Option<Arc<str>>) -> Attempt,
) -> Result<T, E>
where
    E: From<LinkError> + Display,
    Attempt: Future<Output = Result<T, E>>,
{
    let password = match &address.password {
        None => Ok(None),
        Some(Password::Text(text)) => Ok(Some(text.clone())),
        // The first login has nothing to fall back on.
        Some(Password::File(path)) if get(address).is_none() => {
            password_reads::read(path).await.map(Some)
        }
        Some(Password::File(path)) => password_reads::read_promptly(path).await.map(Some),
    };
    let error = match &password {
        Err(why) => E::from(LinkError::other(why.as_str())),
        Ok(password) => match attempt(password.clone()).await {
            Err(error) => error,
            Ok(connection) => {
                ACCEPTED.lock().extend(login_of(address).zip(password.clone()));
                return Ok(connection);
            }
        },
    };

    let previous = get(address);
    if previous.is_none() || password.as_ref() == Ok(&previous) {
        return Err(error);
    }
    let Ok(connection) = attempt(previous).await else { return Err(error) };

    warn!(node = address.label(), %error, "the password file fails; using its previous content");
    Ok(connection)
}

/// Returns the `AUTH` command for the user of `address`.
pub(super) fn auth_command<'a>(address: &'a ServerAddress, password: &'a str) -> Vec<&'a str> {
    match &address.username {
        Some(user) => vec!["AUTH", user, password],
        None => vec!["AUTH", password],
    }
}

/// Sends `AUTH` whenever the password file differs from `current`, the connection's password. Returns
/// at once if `address` has no such file.
///
/// A service with expiring tokens closes a connection that does not present a new one in time.
pub(super) async fn follow_password_file(
    socket: impl CommandTransport,
    address: ServerAddress,
    mut current: Arc<str>,
) {
    let Some(Password::File(path)) = &address.password else { return };
    // A pipe can be read only once.
    if password_reads::is_pipe(path) {
        return;
    }

    let mut refused = None;
    for poll in (0..POLLS_PER_RETRY).cycle() {
        sleep(POLL_INTERVAL).await;
        let Ok(password) = password_reads::read(path).await else { continue };
        let is_retry = refused.as_ref() == Some(&password);
        if password == current || password.is_empty() || (is_retry && poll > 0) {
            continue;
        }

        let command = auth_command(&address, &password);
        let replies = socket.exchange(1, |out| resp::write_command(out, &command)).await;
        let Ok([reply]) = replies.as_deref() else { return };

        match reply {
            Ok(_) => {
                debug!(node = address.label(), "authenticated with the changed password file");
                ACCEPTED.lock().insert((path.clone(), address.label()), password.clone());
                current = password;
            }
            Err(_) if is_retry => {}
            // The connection keeps its earlier login.
            Err(error) => {
                let error =
                    resp::format_error(&SecretMask::new(Some(password.clone())).apply(error));
                warn!(node = address.label(), %error, "the server refuses the changed password file");
                refused = Some(password);
            }
        }
    }
}
