//! Names the flags that many tests pass to `redlockd`, and combines lists of flags.

/// Timeouts that a busy machine meets, for tests that are not about timeouts.
pub const PATIENT: [&str; 4] = ["--nodes-timeout", "1s", "--fencing-timeout", "1s"];

/// Makes the counter server's in-use entry, which lasts three probe intervals, outlast a stall of
/// the machine.
pub const LASTING_COUNTER_USE: [&str; 2] = ["--nodes-probe-interval", "2s"];

/// Limits leases to ten seconds, which also shortens the quarantine after a majority loses data.
pub const SHORT_TTL: [&str; 4] = ["--limits-max-ttl", "10s", "--limits-default-ttl", "10s"];

/// Resumes locking at once after a data loss.
pub const RESUME: [&str; 2] = ["--nodes-on-data-loss", "resume"];

/// Lets a primary vote although its replica may have been promoted.
pub const ALLOW_UNFENCED: [&str; 2] = ["--allow-unsafe", "unfenced-primary"];

/// Lets `serve` initialise empty nodes, without the `bootstrap` command.
pub const BOOTSTRAP_NOW: [&str; 2] = ["--nodes-bootstrap", "now"];

/// Returns a `--nodes-names` value: `n1,n2,...`.
pub fn node_names(count: usize) -> String {
    (1..=count).map(|number| format!("n{number}")).collect::<Vec<_>>().join(",")
}

/// Appends `flags` to `args`. A flag replaces an earlier one with the same name.
pub(super) fn merge(args: &mut Vec<String>, flags: &[&str]) {
    let mut is_replaced = false;
    args.retain(|arg| {
        if arg.starts_with("--") {
            is_replaced = flags.contains(&arg.as_str());
        }
        !is_replaced
    });

    args.extend(flags.iter().map(ToString::to_string));
}
