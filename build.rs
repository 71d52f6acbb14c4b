//! Sets `COMMIT_LOG` to the path of a file that identifies the commit being built, and
//! `BUILD_OPT_LEVEL` to the profile's optimization level, which the tests compare with what the
//! proxy reports.
//!
//! `src/git_commit.rs` includes that file itself. Reading it here would rerun this script after every
//! commit, which would rebuild the library and all tests.

use std::path::{Path, PathBuf};
use std::{env, fs};

fn main() {
    println!("cargo::rerun-if-env-changed=SOURCE_COMMIT");
    watch(Path::new("build.rs"));
    watch(Path::new("tools/commit"));
    // Builds without a repository, such as in a container, can set `SOURCE_COMMIT`. In a
    // `git archive`, the commit is substituted into `tools/commit`.
    let from_env = env::var("SOURCE_COMMIT").ok().filter(|commit| !commit.is_empty());
    let archived =
        || fs::read_to_string("tools/commit").ok().filter(|commit| !commit.starts_with('$'));
    let log = match from_env.or_else(archived) {
        Some(commit) => write_reflog(&commit),
        None => find_reflog().unwrap_or_else(|| write_reflog("")),
    };
    println!("cargo::rustc-env=COMMIT_LOG={}", log.display());
    let opt_level = env::var("OPT_LEVEL").expect("Cargo sets OPT_LEVEL for build scripts");
    println!("cargo::rustc-env=BUILD_OPT_LEVEL={opt_level}");
}

/// Reruns this script when `file` changes. Skips missing files, which Cargo would treat as changed
/// on every build.
fn watch(file: &Path) {
    if file.exists() {
        println!("cargo::rerun-if-changed={}", file.display());
    }
}

/// Writes a one-line file in reflog format for `commit` and returns its path.
fn write_reflog(commit: &str) -> PathBuf {
    let log = PathBuf::from(env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR for build scripts"))
        .join("commit");
    fs::write(&log, format!("- {commit}")).expect("OUT_DIR should be writable");
    log
}

/// Returns the path of the `HEAD` reflog. Does not run `git`, which may be missing or may refuse a
/// repository owned by another user.
fn find_reflog() -> Option<PathBuf> {
    let here = Path::new(".git");
    // In a linked worktree, `.git` is a file that points to the Git directory.
    let folder = match fs::read_to_string(here) {
        Ok(text) => PathBuf::from(text.strip_prefix("gitdir: ")?.trim_end()),
        Err(_) => here.to_owned(),
    };
    // These files change only if the repository is removed. The script then reruns, so that the
    // build does not fail on the missing reflog.
    watch(if here.is_file() { here } else { Path::new(".git/description") });
    let log = env::current_dir().ok()?.join(folder).join("logs/HEAD");
    log.is_file().then_some(log)
}
