//! The `redlockd can` and `redlockd token` commands, which help to maintain the access file.
//! Neither contacts a proxy.

use std::process::ExitCode;

use redlockd_cli::output;
use redlockd_engine::admission::permissions::{NamePatterns, Permission};

use super::{USAGE, output_exit_code};
use crate::commands::args::{CanArgs, TokenArgs};
use redlockd_api::access::file::load;
use redlockd_api::access::{AccessPolicy, Identity, PeerCredentials, certificate_name, new_token};

/// Runs `redlockd can`: prints whether the access file grants a permission to a client.
///
/// The output also names the lock name pattern that matches, or else the closest one.
pub fn can(args: &CanArgs) -> ExitCode {
    let (right, identity) = match load_query(args) {
        Ok(known) => known,
        Err(why) => {
            output::note(why);
            return ExitCode::from(USAGE);
        }
    };

    let name = &args.name;
    let allowed = identity.permissions.allow(right, name);
    let verdict = if allowed { "may" } else { "may not" };
    let action = match right {
        Permission::Operate => "operate".to_owned(),
        _ => format!("{} {name:?}", right.as_str()),
    };
    let why = match relevant_pattern(&identity, right, name) {
        Some((key, pattern)) if allowed => format!(", allowed by {key} = {pattern:?}"),
        Some((key, pattern)) => {
            format!("; the closest pattern in the access file is {key} = {pattern:?}")
        }
        None => String::new(),
    };

    let line = format!("{} {verdict} {action}{why}", identity.name);
    let printed = output_exit_code(output::lines(&line));
    if allowed { printed } else { ExitCode::FAILURE }
}

fn load_query(args: &CanArgs) -> Result<(Permission, Identity), String> {
    let access = load(&args.access)?;
    let permission = right(args)?;
    let identity = find_identity(&access, &args.who)?;
    Ok((permission, identity))
}

/// Returns the access file's key and pattern that match `name`, or else the closest ones.
fn relevant_pattern<'a>(
    identity: &'a Identity,
    right: Permission,
    name: &str,
) -> Option<(&'static str, &'a str)> {
    let rights = &identity.permissions;
    let lists: &[(&str, &NamePatterns)] = match right {
        Permission::Lock => &[("lock", &rights.lock)],
        Permission::See => &[("see", &rights.see), ("lock", &rights.lock)],
        Permission::Force => &[("force", &rights.force)],
        Permission::Operate => &[],
    };

    for &(key, patterns) in lists {
        if let Some(pattern) = patterns.covering_lock(name) {
            return Some((key, pattern));
        }
    }
    lists.iter().find_map(|&(key, patterns)| Some((key, closest_pattern(patterns, name)?)))
}

fn right(args: &CanArgs) -> Result<Permission, String> {
    let permission = Permission::ALL
        .into_iter()
        .find(|permission| permission.as_str() == args.right)
        .ok_or("unknown permission; expected lock, see, force or operate")?;

    match (permission, args.name.is_empty()) {
        (Permission::Operate, false) => {
            Err("the `operate` permission does not apply to a lock; omit the lock name".to_owned())
        }
        (Permission::Lock | Permission::See | Permission::Force, true) => {
            Err("a lock name is required to check the `lock`, `see` or `force` permission"
                .to_owned())
        }
        _ => Ok(permission),
    }
}

fn find_identity(access: &AccessPolicy, who: &str) -> Result<Identity, String> {
    if let Some(identity) = access.named(who) {
        return Ok(Identity::clone(identity));
    }

    let credentials = match who.split_once(':') {
        Some(("uid", user)) => PeerCredentials {
            user: Some(user.parse().map_err(|_| format!("{user:?} is not a numeric user ID"))?),
            ..PeerCredentials::default()
        },
        Some(_) => PeerCredentials {
            certificate: vec![certificate_name(who)?],
            ..PeerCredentials::default()
        },
        None => return Err(format!("the access file has no identity named {who:?}")),
    };

    let known = access
        .identify(&credentials, None)
        .map_err(|_| format!("no identity in the access file matches {who}"));
    known.map(|identity| Identity::clone(&identity))
}

/// Returns the pattern with the longest common prefix with `name`, or `None` if no pattern shares
/// one.
fn closest_pattern<'a>(patterns: &'a NamePatterns, name: &str) -> Option<&'a str> {
    let best = patterns.as_slice().iter().max_by_key(|pattern| common_prefix_len(pattern, name))?;
    if common_prefix_len(best, name) > 0 { Some(best) } else { None }
}

fn common_prefix_len(pattern: &str, name: &str) -> usize {
    pattern.chars().zip(name.chars()).take_while(|(one, other)| one == other).count()
}

/// Prints a new bearer token to stdout, and its hashed entry for the access file to stderr.
#[expect(clippy::disallowed_methods, reason = "used only to record the token's creation date")]
pub fn token(args: &TokenArgs) -> ExitCode {
    let (token, hash) = new_token();
    let today = humantime::format_rfc3339_seconds(std::time::SystemTime::now()).to_string();
    let day = today.split('T').next().unwrap_or_default();
    let line = toml::Value::String(format!("{hash} {day} {}", args.name));

    // If the token cannot be printed, do not suggest adding it to the access file.
    match output::lines(&token) {
        Ok(_) => {
            output::note(format_args!(
                "the token is shown only once. Add this line to its identity in the access file:\ntokens = [{line}]"
            ));
            ExitCode::SUCCESS
        }
        error => output_exit_code(error),
    }
}
