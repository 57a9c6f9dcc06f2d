//! The temporary file that a backup is written to.
//!
//! It is locked while in use. A killed backup leaves it unlocked, and the next backup to the same
//! path removes it.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use tempfile::NamedTempFile;

const SUFFIX: &str = ".rsc-unfinished";
/// A concurrent backup can remove the file before it is locked, so creation is retried.
const MAX_ATTEMPTS: u32 = 10;

/// Creates and locks a temporary file for `path` in `directory`.
pub(super) fn create(directory: &Path, path: &Path) -> io::Result<NamedTempFile> {
    let prefix = prefix_of(path);
    remove_abandoned(directory, &prefix);
    for _ in 0..MAX_ATTEMPTS {
        let file = tempfile::Builder::new().prefix(&prefix).suffix(SUFFIX).tempfile_in(directory)?;
        // Without lock support, cleanup cannot lock the file either and leaves it alone.
        let _unsupported = file.as_file().try_lock();
        if file.as_file().metadata()?.nlink() > 0 {
            return Ok(file);
        }
    }
    Err(io::Error::other("concurrent backups repeatedly removed the temporary file"))
}

fn prefix_of(path: &Path) -> OsString {
    let mut prefix = OsString::from(".");
    prefix.push(path.file_name().unwrap_or_default());
    prefix.push(".");
    prefix
}

/// Removes unlocked temporary files. Best effort.
fn remove_abandoned(directory: &Path, prefix: &OsStr) {
    let Ok(entries) = fs::read_dir(directory) else { return };
    for entry in entries.flatten() {
        let name = entry.file_name();
        let without_prefix = name.as_encoded_bytes().strip_prefix(prefix.as_encoded_bytes());
        let random_part = without_prefix.and_then(|rest| rest.strip_suffix(SUFFIX.as_bytes()));
        // The random part is alphanumeric. Anything else belongs to a backup with a longer name.
        if !random_part.is_some_and(|random| random.iter().all(u8::is_ascii_alphanumeric))
            || !entry.file_type().is_ok_and(|kind| kind.is_file())
        {
            continue;
        }
        let Ok(file) = File::open(entry.path()) else { continue };
        if file.try_lock().is_ok() && fs::remove_file(entry.path()).is_ok() {
            tracing::info!(file = %entry.path().display(), "removed temporary file of an interrupted backup");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(directory: &Path) -> Vec<OsString> {
        let mut names: Vec<_> =
            fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        names
    }

    #[test]
    fn removes_only_abandoned_files() {
        let directory = tempfile::tempdir().unwrap();
        let here = directory.path();
        let path = directory.path().join("groups.jsonl");
        let others = ["groups.jsonl", ".groups.jsonl.old.Ab1.rsc-unfinished", ".other.Ab1.rsc-unfinished"];
        for name in others {
            fs::write(here.join(name), "x").unwrap();
        }
        fs::write(here.join(".groups.jsonl.Ab1.rsc-unfinished"), "left").unwrap();
        let one = create(here, &path).unwrap();
        let two = create(here, &path).unwrap();
        assert!(one.path().exists() && two.path().exists(), "each is locked by its backup");
        assert!(!here.join(".groups.jsonl.Ab1.rsc-unfinished").exists());
        assert_eq!(names(here).len(), others.len() + 2);
        // As if both had been killed.
        let kept = [one, two].map(|file| file.keep().unwrap().1);
        let third = create(here, &path).unwrap();
        assert!(kept.iter().all(|left| !left.exists()));
        drop(third);
        assert_eq!(
            names(here),
            [".groups.jsonl.old.Ab1.rsc-unfinished", ".other.Ab1.rsc-unfinished", "groups.jsonl"]
        );
    }
}
