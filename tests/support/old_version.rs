//! Locates and describes the earlier redlockd version that `make prove-upgrade` builds.

use std::path::PathBuf;

/// Returns the path of the old binary.
pub fn program() -> PathBuf {
    std::env::var_os("OLD").expect("OLD must name the old binary; run make prove-upgrade").into()
}

/// Returns the ACL rules of the user `proxy` that the old version documented: for a lock node, for
/// the designated counter, and the additions for a lock node with the quorum counter.
pub fn documented_acls() -> [String; 3] {
    let page = std::fs::read_to_string(program().with_file_name("operations.md")).unwrap();
    let lines = page.lines().filter_map(|line| line.strip_prefix("ACL SETUSER proxy "));
    let additions = page.split('`').find(|code| code.starts_with("+hget"));
    let rules: Vec<String> = lines.take(2).chain(additions).map(str::to_owned).collect();
    rules.try_into().expect("two ACL lines and the additions for the quorum counter")
}
