//! Lets a test change the DNS answers of a proxy, through an `LD_PRELOAD` library.

use std::sync::LazyLock;

static LIBRARY: LazyLock<String> = LazyLock::new(|| super::preload::compile("resolver"));

/// A resolver that returns one address for every hostname. Lookups fail until it has one.
pub struct FakeResolver(tempfile::TempDir);

impl FakeResolver {
    pub fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    /// Sets the IP address that later lookups return.
    pub fn set_address(&self, address: &str) {
        let draft = self.0.path().join("draft");
        std::os::unix::fs::symlink(address, &draft).unwrap();
        std::fs::rename(draft, self.0.path().join("address")).unwrap();
    }

    /// Returns the environment variables that make a process use this resolver.
    pub fn environment(&self) -> Vec<(String, String)> {
        let link = self.0.path().join("address").to_str().unwrap().to_owned();
        vec![("LD_PRELOAD".to_owned(), LIBRARY.clone()), ("RESOLVER_LINK".to_owned(), link)]
    }
}
