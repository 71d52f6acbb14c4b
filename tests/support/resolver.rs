//! Lets a test change the DNS answers of a process, through an `LD_PRELOAD` library.

use std::sync::LazyLock;
use std::time::Duration;

static LIBRARY: LazyLock<String> = LazyLock::new(|| super::preload::compile("resolver"));

/// A resolver that returns one address for every hostname. Lookups fail until it has one.
pub struct FakeResolver(tempfile::TempDir);

impl FakeResolver {
    pub fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    /// Sets the IP address that later lookups return.
    pub fn set_address(&self, address: &str) {
        self.set("address", address);
    }

    /// Makes later lookups fail.
    pub fn fail(&self) {
        std::fs::remove_file(self.0.path().join("address")).unwrap();
    }

    /// Sets the time that later successful lookups take.
    pub fn set_delay(&self, delay: Duration) {
        self.set("address.delay", &delay.as_millis().to_string());
    }

    fn set(&self, name: &str, value: &str) {
        let draft = self.0.path().join("draft");
        std::os::unix::fs::symlink(value, &draft).unwrap();
        std::fs::rename(draft, self.0.path().join(name)).unwrap();
    }

    /// Returns the environment variables that make a process use this resolver.
    pub fn environment(&self) -> Vec<(String, String)> {
        let link = self.0.path().join("address").to_str().unwrap().to_owned();
        vec![("LD_PRELOAD".to_owned(), LIBRARY.clone()), ("RESOLVER_LINK".to_owned(), link)]
    }
}
