//! Calls that read many locks or many holders (`scan.lua`).

use std::sync::Arc;

use super::{Call, ScanPage};
use crate::node::operation::{Function, Key};
use crate::node::reserved_keys::RECORD_KEY;

/// Reads `keys`. For a shared lock, the reply has only the holder that expires last.
///
/// `declared_key` is the key or prefix that stands for `keys` in the script's `KEYS`.
pub fn read_keys(declared_key: Key, keys: &[Key]) -> Call<ScanPage> {
    Call::new(Function::ReadKeys, declared_key, []).with_list(keys.iter().cloned())
}

/// Like [`read_keys`], but returns every holder of a shared lock.
pub fn read_locks(declared_key: Key, keys: &[Key]) -> Call<ScanPage> {
    Call::new(Function::ReadLocks, declared_key, []).with_list(keys.iter().cloned())
}

/// Reads one page of the locks under `prefix`, each with the first page of its holders.
///
/// The prefix is not passed as a key, because an ACL that denies it would fail the whole batch.
pub fn scan_prefix(prefix: &str, cursor: Arc<str>) -> Call<ScanPage> {
    Call::new(Function::ScanPrefix, RECORD_KEY, [prefix.into(), cursor.into()])
}

/// Reads one page of the holders of the shared lock `key`.
pub fn scan_holders(key: Key, cursor: Arc<str>) -> Call<ScanPage> {
    Call::new(Function::ScanHolders, key, [cursor.into()])
}
