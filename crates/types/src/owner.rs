//! Reads the parts of an owner label. Clients use `user@host:pid` by default.
//!
//! The drop-ins for redis-py and node-redlock append a hash of the library's lock token.

/// The texts that precede the token hash in the labels of the Python and the Node drop-in.
const TOKEN_HASH_MARKERS: [&str; 2] = [" token:", " #"];
const TOKEN_HASH_DIGITS: usize = 32;

/// Returns a drop-in's label without its token hash, or `None` for any other label.
fn strip_token_hash(label: &str) -> Option<&str> {
    let rest = label.trim_end_matches(|digit: char| digit.is_ascii_hexdigit());
    if label.len() - rest.len() != TOKEN_HASH_DIGITS {
        return None;
    }
    TOKEN_HASH_MARKERS.iter().find_map(|marker| rest.strip_suffix(*marker))
}

/// Returns whether a label is that of a drop-in. Such a holder relies on its lock until the key
/// expires, without renewals, and never releases it with `keep_for`.
#[doc(hidden)]
pub fn is_drop_in(label: &str) -> bool {
    strip_token_hash(label).is_some()
}

/// Returns whether a label is `owner`, with or without a drop-in's token hash.
#[doc(hidden)]
pub fn is_owner(label: &str, owner: &str) -> bool {
    label == owner || strip_token_hash(label) == Some(owner)
}

/// Returns an owner label without a trailing `:pid` and token hash, so that the processes of one
/// host count as one owner.
pub fn owner_without_pid(label: &str) -> &str {
    let label = strip_token_hash(label).unwrap_or(label);
    let Some((owner, suffix)) = label.rsplit_once(':') else { return label };
    let is_pid = !suffix.is_empty() && suffix.bytes().all(|digit| digit.is_ascii_digit());
    if is_pid && !owner.is_empty() { owner } else { label }
}

/// Returns whether an owner label names `host`, ignoring ASCII case. The label's user and process
/// ID are optional.
pub fn is_on_host(label: &str, host: &str) -> bool {
    owner_without_pid(label)
        .rsplit('@')
        .next()
        .is_some_and(|named| named.eq_ignore_ascii_case(host))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_token_hash_is_ignored() {
        let hash = "1".repeat(TOKEN_HASH_DIGITS);
        for label in [format!("app@web-3:7 token:{hash}"), format!("app@web-3 #{hash}")] {
            assert_eq!(owner_without_pid(&label), "app@web-3");
        }
        for label in ["build #12", &hash, &format!("app #{hash}1"), &format!("app {hash}")] {
            assert!(!is_drop_in(label), "{label}");
        }
    }

    #[test]
    fn a_host_matches_only_as_a_whole() {
        for label in ["app@web-3:4711", "app@WEB-3", "web-3:1", "web-3", "ann@example.com@web-3:2"]
        {
            assert!(is_on_host(label, "web-3"), "{label}");
        }
        for label in ["app@web-30:1", "app@old-web-3", "web-3@db-1:7", "web-3:x", ""] {
            assert!(!is_on_host(label, "web-3"), "{label}");
        }
    }
}
