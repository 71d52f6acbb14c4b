//! Remembers the content of a password file that each server last accepted, so that a failed
//! rotation does not stop locking at the next reconnect.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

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
pub(super) fn get(address: &RedisAddress) -> Option<Arc<str>> {
    ACCEPTED.lock().get(&login_of(address)?).cloned()
}

pub(super) fn remember(address: &RedisAddress, password: Option<Arc<str>>) {
    ACCEPTED.lock().extend(login_of(address).zip(password));
}
