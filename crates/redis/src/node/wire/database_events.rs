//! Separates the lock events of a server's databases, which all share the same pub/sub channels.
//!
//! A script cannot query its database, so each database gets scripts that contain its number.
//! `events.lua` describes how an event carries that number.

use std::sync::{Arc, OnceLock};

use futures::future::BoxFuture;

use super::scripts::{Script, Scripts};
use crate::hash::sha1;
use crate::node::{ConnectionError, PubSubChannel, PubSubConnection};

/// Returns the scripts for the connections to `database`.
pub(in crate::node) fn scripts_for(database: u8) -> Arc<Scripts> {
    // A script's text must be static, so it is built once per database.
    static SCRIPTS: [OnceLock<Arc<Scripts>>; 256] = [const { OnceLock::new() }; 256];

    if database == 0 {
        return Arc::new(Scripts::with_hasher(sha1));
    }
    SCRIPTS[usize::from(database)].get_or_init(|| Arc::new(build_scripts(database))).clone()
}

fn build_scripts(database: u8) -> Scripts {
    let declaration = format!("local database = {database}");
    let Scripts { batch, fast_release } = Scripts::with_hasher(sha1);
    let [batch, fast_release] = [batch, fast_release].map(|script| {
        let text = script.text.replace("local database = 0", &declaration);
        Script { hash: sha1(&text).into(), text: text.leak() }
    });
    Scripts { batch, fast_release }
}

/// Returns the database of a lock event. Returns `None` for a wake-up, and for an event that names
/// no database.
fn database_of(message: &str) -> Option<usize> {
    let padded_ttl = message.split('\n').nth(2)?.strip_prefix('+')?;
    let ttl_digits = padded_ttl.trim_start_matches('0').len().max(1);
    padded_ttl.len().checked_sub(ttl_digits)
}

/// A pub/sub connection that skips the lock events of other databases.
pub(in crate::node) struct DatabaseFilter {
    pub(in crate::node) connection: Box<dyn PubSubConnection>,
    pub(in crate::node) database: u8,
}

impl PubSubConnection for DatabaseFilter {
    fn subscribe<'a>(
        &'a self,
        channels: &'a [PubSubChannel],
    ) -> BoxFuture<'a, Result<(), ConnectionError>> {
        self.connection.subscribe(channels)
    }

    fn unsubscribe<'a>(
        &'a self,
        channels: &'a [PubSubChannel],
    ) -> BoxFuture<'a, Result<(), ConnectionError>> {
        self.connection.unsubscribe(channels)
    }

    fn next(&mut self) -> BoxFuture<'_, Result<Arc<str>, ConnectionError>> {
        Box::pin(async {
            loop {
                let message = self.connection.next().await?;
                if database_of(&message).is_none_or(|origin| origin == usize::from(self.database)) {
                    return Ok(message);
                }
            }
        })
    }
}
