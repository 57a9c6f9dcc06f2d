//! The part of `build.rs` that finds the commit for `rsc --version`.

use std::path::Path;
use std::process::Command;

/// Length of the abbreviated commit hash.
const LENGTH: usize = 12;
/// Paths whose modification can make the build dirty.
const SOURCES: [&str; 5] = ["src", "actors", "crates", "Cargo.toml", "Cargo.lock"];

/// Takes the commit from `RSC_COMMIT`, Git or the `.commit` archive file.
///
/// Debug builds use only `RSC_COMMIT`, so that a new commit does not trigger a rebuild.
pub(crate) fn embed() {
    println!("cargo::rerun-if-env-changed=RSC_COMMIT");
    let explicit = std::env::var("RSC_COMMIT").ok().filter(|commit| !commit.trim().is_empty());
    let is_release = std::env::var("PROFILE").is_ok_and(|profile| profile == "release");
    let commit = explicit.or_else(|| if is_release { from_git().or_else(from_archive) } else { None });
    let suffix = commit.map(|commit| format!(" ({})", commit.trim())).unwrap_or_default();
    println!("cargo::rustc-env=RSC_BUILT_FROM={suffix}");
}

fn git(arguments: &[&str]) -> Option<String> {
    let output =
        Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

fn from_git() -> Option<String> {
    // Ignore an enclosing repository, such as one that an archive was unpacked into.
    let top = Path::new(&git(&["rev-parse", "--show-toplevel"])?).canonicalize().ok()?;
    if top != Path::new(".").canonicalize().ok()? {
        return None;
    }
    // The reflog changes with every commit and checkout.
    let reflog = git(&["rev-parse", "--git-path", "logs/HEAD"]).filter(|path| Path::new(path).exists());
    for path in SOURCES.iter().copied().chain(reflog.as_deref()) {
        println!("cargo::rerun-if-changed={path}");
    }
    git(&["describe", "--always", "--dirty", "--exclude=*", &format!("--abbrev={LENGTH}")])
}

fn from_archive() -> Option<String> {
    let commit = std::fs::read_to_string(".commit").ok()?;
    commit
        .get(..LENGTH)
        .filter(|commit| commit.bytes().all(|byte| byte.is_ascii_hexdigit()))
        .map(str::to_owned)
}
