//! Prints what `redlockd run` is waiting for.

use std::convert::Infallible;
use std::io::{IsTerminal as _, stderr};
use std::time::Duration;

use redlock_types::text;

use super::RunArgs;
use crate::{hold_lookup, output};
use redlockd_format::holder::{held_for, hold_terms, owner_label};

/// How long `redlockd run` waits for a lock before it prints who holds it. Most waits are shorter.
const NOTICE_DELAY: Duration = Duration::from_secs(1);

/// Prints the lock's holder or the proxy's outage after `NOTICE_DELAY`, if stderr is a terminal and
/// `--quiet` is not set. Never returns.
pub(super) async fn print_holder(args: &RunArgs) -> Infallible {
    if !args.quiet && !args.lock_wait().is_zero() && stderr().is_terminal() {
        tokio::time::sleep(NOTICE_DELAY).await;
        output::note(describe_wait(args).await);
    }
    std::future::pending().await
}

async fn describe_wait(args: &RunArgs) -> String {
    if let Some(Err(error)) = hold_lookup::get_once(&args.server, &args.name).await
        && error.code == crate::ExitCode::UNAVAILABLE
    {
        return format!("waiting for {}: {error}", text::name(&args.name));
    }

    if args.slots() > 1 {
        return format!(
            "waiting for one of the {} slots of {}",
            args.slots(),
            text::name(&args.name)
        );
    }

    for name in args.names() {
        let Some((holder, votes)) = hold_lookup::find_holder(&args.server, name).await else {
            continue;
        };
        let terms = match hold_lookup::time_left(&holder, &votes) {
            Some(left) => format!(" {}", hold_terms(left, &holder.reason)),
            None if holder.reason.is_empty() => held_for(&holder),
            None => format!("{}: {}", held_for(&holder), text::visible(&holder.reason)),
        };
        return format!(
            "waiting for {}, which is held by {}{terms}",
            text::name(name),
            owner_label(&holder.owner)
        );
    }

    format!("waiting for {}", text::name(&args.name))
}
