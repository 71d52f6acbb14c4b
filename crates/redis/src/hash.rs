//! Hash functions. SHA-256 comes from `ring`, which TLS already needs.

use ring::digest::{Context, SHA256};

/// Computes a SHA-1 hex digest. Used for Redis script hashes and public lease IDs.
pub fn sha1(input: &str) -> String {
    sha1_smol::Sha1::from(input).digest().to_string()
}

/// Returns the SHA-256 hash of `bytes`.
pub fn sha256(bytes: impl AsRef<[u8]>) -> [u8; 32] {
    sha256_of_parts(&[bytes.as_ref()])
}

/// Returns the SHA-256 hash of the concatenation of `parts`.
pub fn sha256_of_parts(parts: &[&[u8]]) -> [u8; 32] {
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(part);
    }
    context.finish().as_ref().try_into().expect("a SHA-256 hash has 32 bytes")
}
