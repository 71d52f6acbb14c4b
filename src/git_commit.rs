//! Embeds the Git commit that the binary was built from, for `--version`.

/// The Git reflog located by `build.rs`. Each line starts with `OLD_HASH NEW_HASH`, and the newest
/// is last.
const REFLOG: &[u8] = include_bytes!(env!("COMMIT_LOG"));

/// The first 12 hex digits of the Git commit that the binary was built from.
///
/// No other part of the reflog ends up in the binary.
static COMMIT: [u8; 12] = latest_commit();

const fn latest_commit() -> [u8; 12] {
    let mut at = REFLOG.len().saturating_sub(1);
    while at > 0 && REFLOG[at - 1] != b'\n' {
        at -= 1;
    }
    while at < REFLOG.len() && REFLOG[at] != b' ' {
        at += 1;
    }
    let mut commit = [b' '; 12];
    let mut digit = 0;
    while digit < commit.len() && at + 1 + digit < REFLOG.len() {
        commit[digit] = REFLOG[at + 1 + digit];
        digit += 1;
    }
    commit
}

/// Returns the `--version` text: the package version, then the commit on a second line.
///
/// Some scripts extract the second field of every line to get the version number. The second line
/// is therefore indented and has only one word, so that it adds nothing to their result.
pub fn version() -> String {
    let commit = str::from_utf8(&COMMIT).unwrap_or_default().trim();
    format!(
        "{}\n  commit:{}",
        env!("CARGO_PKG_VERSION"),
        if commit.is_empty() { "unknown" } else { commit }
    )
}
