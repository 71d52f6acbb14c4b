//! Adapts the options of a cluster member to the version of its server program.

use std::path::Path;
use std::process::{Command, Stdio};

/// The first major and minor version of Redis with `cluster-port` and `CLUSTER ADDSLOTSRANGE`.
pub(super) const OLDEST_REDIS: (u32, u32) = (7, 0);

/// The first version of Redis that refuses by default to open a cluster bus without TLS.
const REDIS_WITH_PROTECTED_BUS: (u32, u32) = (8, 12);

/// Returns the options with which `program` opens a cluster bus without TLS.
///
/// Such a bus has no authentication, so the caller must pass `--bind` with a loopback address,
/// which applies to the bus too.
pub fn plain_bus_options(program: &Path) -> &'static [&'static str] {
    // Valkey and most older versions of Redis reject this option.
    if redis_version(program).is_some_and(|version| version >= REDIS_WITH_PROTECTED_BUS) {
        &["--cluster-bus-port-protected-mode", "no"]
    } else {
        &[]
    }
}

/// Returns the major and minor version of `program`, or `None` if it is not Redis or cannot run.
pub(super) fn redis_version(program: &Path) -> Option<(u32, u32)> {
    let output = Command::new(program).arg("--version").stdin(Stdio::null()).output().ok()?;
    parse(&String::from_utf8_lossy(&output.stdout))
}

fn parse(banner: &str) -> Option<(u32, u32)> {
    let mut numbers = banner.strip_prefix("Redis server v=")?.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_redis_has_a_redis_version() {
        assert_eq!(parse("Redis server v=8.8.0 sha=46690297:0 bits=64\n"), Some((8, 8)));
        assert_eq!(parse("Redis server v=8.12.2 sha=00000000:0 bits=64\n"), Some((8, 12)));
        assert_eq!(parse("Valkey server v=9.1.0 sha=30d80890:0 bits=64\n"), None);
        assert_eq!(parse(""), None);
    }
}
