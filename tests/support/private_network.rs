//! Runs a test in a network namespace, where it can reach its servers without using loopback.

use std::net::Ipv4Addr;
use std::process::Command;

use super::{CommandOutput, toolchains};

/// The namespace's address that is not loopback.
pub const OWN_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

/// A second address of the namespace, which stands for another machine.
pub const OTHER_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);

/// The variable that is set inside the namespace.
const INSIDE: &str = "TEST_HAS_PRIVATE_NETWORK";

/// Returns `true` inside the namespace. Outside, runs the calling test again in a new namespace,
/// panics if it fails there, and returns `false`.
#[must_use]
pub fn enter() -> bool {
    if std::env::var_os(INSIDE).is_some() {
        return true;
    }
    if !toolchains::probe("a network namespace and `ip`", "unshare", &["-rn", "ip", "link"]) {
        return false;
    }

    let setup = format!(
        "ip link set lo up && ip address add {OWN_ADDRESS} dev lo && \
         ip address add {OTHER_ADDRESS} dev lo && exec \"$0\" --exact \"$1\""
    );
    let mut test = Command::new("unshare");
    test.args(["-rn", "sh", "-c", &setup]).env(INSIDE, "1");
    test.arg(std::env::current_exe().unwrap()).arg(std::thread::current().name().unwrap());

    let CommandOutput { code, stdout, stderr } = test.output().unwrap().into();
    assert!(code == 0 && stdout.contains(" 1 passed"), "{stdout}{stderr}");
    false
}
