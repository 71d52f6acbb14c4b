//! SHA-256, from the `ring` crate that TLS already needs.

use ring::digest::{Context, SHA256};

/// Returns the SHA-256 hash of `bytes`.
pub fn sha256(bytes: impl AsRef<[u8]>) -> [u8; 32] {
    sha256_of_parts(&[bytes.as_ref()])
}

/// Returns the SHA-256 hash of the concatenation of `parts`.
pub(crate) fn sha256_of_parts(parts: &[&[u8]]) -> [u8; 32] {
    let mut context = Context::new(&SHA256);
    parts.iter().for_each(|part| context.update(part));
    context.finish().as_ref().try_into().expect("a SHA-256 hash has 32 bytes")
}
