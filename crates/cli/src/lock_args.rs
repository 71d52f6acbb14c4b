//! The lock options that `acquire` and `run` share.

use std::sync::LazyLock;

use clap::Args;

/// Command-line options that describe the lock to acquire, shared by `acquire` and `run`. Each
/// command defines its own `--ttl` and `--wait`, because the defaults differ.
#[derive(Args, Debug)]
pub(crate) struct LockArgs {
    /// Treat the name as a semaphore that up to N clients (1 to 1000) can hold at once
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000), value_name = "N")]
    pub(crate) slots: Option<u32>,
    /// Also lock every name nested under this one: //a/b also covers //a/b/c. The name must start
    /// with `//`
    #[arg(long, conflicts_with_all = ["slots", "shared"])]
    pub(crate) subtree: bool,
    /// Take a shared (read) lock. Exclusive requests wait until all shared holders have released it
    #[arg(long, conflicts_with = "slots")]
    pub(crate) shared: bool,
    /// Label that identifies this lock holder to other clients [default: user@host:pid]
    #[arg(long)]
    owner: Option<String>,
    /// Reason for holding the lock, shown to anyone who inspects it (at most 256 bytes)
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TEXT")]
    pub(crate) reason: String,
    /// Revoke the current holder's lease, then wait for the lock behind any earlier waiters.
    /// With an access file, this requires the `force` permission
    #[arg(long)]
    pub(crate) take_over: bool,
    /// Acquire the lock without a fencing token if the counter server is unreachable
    #[arg(long)]
    pub(crate) best_effort_token: bool,
}

impl LockArgs {
    /// Returns the label that identifies the lock holder: the value of `--owner`, or
    /// `user@host:pid`.
    pub(crate) fn owner(&self) -> String {
        // Looking up the user can need the network.
        static DEFAULT: LazyLock<String> = LazyLock::new(default_owner);
        self.owner.clone().unwrap_or_else(|| DEFAULT.clone())
    }
}

/// Returns the default label for the lock holder, `user@host:pid`.
///
/// Control characters and `;` are removed, and the label is truncated to 128 bytes.
pub(crate) fn default_owner() -> String {
    let user =
        nix::unistd::User::from_uid(nix::unistd::getuid()).ok().flatten().map(|user| user.name);
    let host = nix::unistd::gethostname().ok().and_then(|host| host.into_string().ok());
    let user = user.as_deref().unwrap_or("unknown");
    let host = host.as_deref().unwrap_or("unknown");

    let mut label = format!("{user}@{host}:{}", std::process::id());
    label.retain(|character| !character.is_control() && character != ';');
    while label.len() > 128 {
        label.pop();
    }
    label
}
