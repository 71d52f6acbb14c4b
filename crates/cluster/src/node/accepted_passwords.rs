//! Chooses the password for every new connection, whether for commands or for pub/sub.
//!
//! It remembers the content of a password file that each server last accepted, so that a failed
//! rotation does not stop locking at the next reconnect.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use tracing::warn;

use super::ConnectionError;
use super::address::{Password, RedisAddress};

/// A password file, and the label of a node that uses it.
type Login = (Arc<Path>, String);

static ACCEPTED: Mutex<BTreeMap<Login, Arc<str>>> = Mutex::new(BTreeMap::new());

fn login_of(address: &RedisAddress) -> Option<Login> {
    match &address.password {
        Some(Password::File(path)) => Some((path.clone(), address.label())),
        _ => None,
    }
}

/// Returns the password that the server last accepted, or `None` if `address` has no password file
/// or no login has succeeded.
fn get(address: &RedisAddress) -> Option<Arc<str>> {
    ACCEPTED.lock().get(&login_of(address)?).cloned()
}

/// Calls `attempt` with the configured password. If a password file fails, tries the content that
/// the server last accepted.
pub(super) async fn log_in<T, Attempt>(
    address: &RedisAddress,
    attempt: impl Fn(Option<Arc<str>>) -> Attempt,
) -> Result<T, ConnectionError>
where
    Attempt: Future<Output = Result<T, ConnectionError>>,
{
    let password = address.password.as_ref().map(Password::read).transpose();
    let error = match &password {
        Err(why) => ConnectionError::Closed(why.as_str().into()),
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
