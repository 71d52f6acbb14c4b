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

/// The delay without a terminal, where a script may be about to bootstrap the cluster.
const UNATTENDED_NOTICE_DELAY: Duration = Duration::from_secs(3);

/// The remedy in a proxy's error for nodes that look new. No field of the error identifies them.
const BOOTSTRAP_REMEDY: &str = "`redlockd bootstrap`";

/// Prints the reason for a long wait, unless `--quiet` is set. Never returns.
///
/// Without a terminal, prints only a missing bootstrap, because cron mails all output.
pub(super) async fn print_holder(args: &RunArgs) -> Infallible {
    if args.quiet || args.lock_wait().is_zero() {
        return std::future::pending().await;
    }

    if stderr().is_terminal() {
        tokio::time::sleep(NOTICE_DELAY).await;
        output::note(describe_wait(args).await);
    } else {
        tokio::time::sleep(UNATTENDED_NOTICE_DELAY).await;
        if let Some(outage) = describe_outage(args).await
            && outage.contains(BOOTSTRAP_REMEDY)
        {
            output::note(outage);
        }
    }
    std::future::pending().await
}

async fn describe_outage(args: &RunArgs) -> Option<String> {
    let error = hold_lookup::get_once(&args.server, &args.name).await?.err()?;
    let is_outage = error.code == crate::ExitCode::UNAVAILABLE;
    is_outage.then(|| format!("waiting for {}: {error}", text::name(&args.name)))
}

async fn describe_wait(args: &RunArgs) -> String {
    if let Some(outage) = describe_outage(args).await {
        return outage;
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
