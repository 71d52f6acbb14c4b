//! Reads the parts of an owner label. Clients use `user@host:pid` by default.

/// Returns an owner label without a trailing `:pid`, so that the processes of one host count as one
/// owner.
pub fn owner_without_pid(label: &str) -> &str {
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
