//! Finds out which commit a release build is made from, for `rsc --version`: what `RSC_COMMIT` says, else git, else the file that
//! `git archive` has filled in; nothing where none of them knows. Other builds do not say: each commit would compile them anew.
#![allow(clippy::print_stdout, reason = "this is how a build script speaks to cargo")]

use std::path::Path;
use std::process::Command;

/// Enough to be unique.
const LENGTH: usize = 12;
/// What the program is made of: a change makes the commit not the whole truth.
const SOURCES: [&str; 5] = ["src", "actors", "crates", "Cargo.toml", "Cargo.lock"];

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed=RSC_COMMIT");
    let said = std::env::var("RSC_COMMIT").ok().filter(|commit| !commit.trim().is_empty());
    let is_release = std::env::var("PROFILE").is_ok_and(|profile| profile == "release");
    let commit = said.or_else(|| if is_release { of_git().or_else(of_archive) } else { None });
    let shown = commit.map(|commit| format!(" ({})", commit.trim())).unwrap_or_default();
    println!("cargo::rustc-env=RSC_BUILT_FROM={shown}");
}

fn git(arguments: &[&str]) -> Option<String> {
    let output =
        Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

fn of_git() -> Option<String> {
    // An archive that was unpacked inside another repository is not of its commit.
    let top = Path::new(&git(&["rev-parse", "--show-toplevel"])?).canonicalize().ok()?;
    if top != Path::new(".").canonicalize().ok()? {
        return None;
    }
    // Each commit and checkout adds a line to it.
    let moves = git(&["rev-parse", "--git-path", "logs/HEAD"]).filter(|path| Path::new(path).exists());
    for path in SOURCES.iter().copied().chain(moves.as_deref()) {
        println!("cargo::rerun-if-changed={path}");
    }
    git(&["describe", "--always", "--dirty", "--exclude=*", &format!("--abbrev={LENGTH}")])
}

fn of_archive() -> Option<String> {
    let commit = std::fs::read_to_string(".commit").ok()?;
    commit
        .get(..LENGTH)
        .filter(|commit| commit.bytes().all(|byte| byte.is_ascii_hexdigit()))
        .map(str::to_owned)
}
