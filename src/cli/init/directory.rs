//! Changes several files of a deployment together, because their passwords only work together.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use anyhow::Context;
use rsc_io::text_input::{self, MAX_FILE_BYTES};
use rsc_process::args::UsageError;
use tempfile::NamedTempFile;

/// A change of one file.
pub(super) struct FileChange {
    pub(super) name: String,
    /// Shown to the operator.
    pub(super) purpose: &'static str,
    pub(super) action: Action,
}

pub(super) enum Action {
    /// Writes a file that must not exist, with these Unix permissions.
    Create {
        text: String,
        mode: u32,
    },
    /// Replaces the text, and keeps the owner and the permissions.
    Replace {
        text: String,
    },
    Delete,
}

/// A deployment's directory, locked against other runs of `rsc init`.
pub(super) struct Directory {
    path: PathBuf,
    _lock: File,
}

impl Directory {
    /// Creates the directory, so that only its owner can open it, unless it exists.
    pub(super) fn create(path: &Path) -> anyhow::Result<Self> {
        // Redis makes its data files and a rewritten redis.conf readable by everyone.
        let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
        created.with_context(|| format!("failed to create {}", path.display()))?;
        Self::open(path)
    }

    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        let lock = File::open(path).with_context(|| format!("failed to open {}", path.display()))?;
        // Some network file systems cannot lock a directory, which matters only for concurrent runs.
        let _ = lock.lock();
        Ok(Directory { path: path.to_owned(), _lock: lock })
    }

    pub(super) fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Returns the text of a file, or `None` if there is no such file.
    pub(super) fn read(&self, name: &str) -> anyhow::Result<Option<String>> {
        let path = self.join(name);
        match text_input::read_file(&path, MAX_FILE_BYTES) {
            Ok(text) => Ok(Some(text)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| format!("failed to read {}", path.display())),
        }
    }

    /// Makes all changes or none. A running coordinator never sees half a file.
    pub(super) fn apply(&self, changes: &[FileChange]) -> anyhow::Result<()> {
        let failure = |change: &FileChange| format!("failed to write {}", self.join(&change.name).display());
        let mut prepared = Vec::new();
        for change in changes {
            let path = self.join(&change.name);
            if matches!(change.action, Action::Create { .. }) && path.symlink_metadata().is_ok() {
                let message = format!("{} already exists; nothing was changed", path.display());
                return Err(UsageError::new(message).into());
            }
            prepared.push(Prepared::new(path, &change.action).with_context(|| failure(change))?);
        }

        let mut done: Vec<(PathBuf, Option<NamedTempFile>)> = Vec::new();
        for (change, Prepared { path, new, old }) in changes.iter().zip(prepared) {
            if let Err(error) = install(&path, new) {
                for (path, old) in done {
                    // The caller needs the first error, not one from cleaning up.
                    let _ = install(&path, old);
                }
                return Err(error).with_context(|| failure(change));
            }
            done.push((path, old));
        }
        Ok(())
    }
}

/// Both versions of a file, ready to be renamed to `path`. `None` stands for no file.
struct Prepared {
    path: PathBuf,
    new: Option<NamedTempFile>,
    old: Option<NamedTempFile>,
}

impl Prepared {
    fn new(path: PathBuf, action: &Action) -> io::Result<Self> {
        match action {
            Action::Create { text, mode } => {
                let new = write_beside(&path, text.as_bytes())?;
                new.as_file().set_permissions(Permissions::from_mode(*mode))?;
                Ok(Prepared { path, new: Some(new), old: None })
            }
            Action::Replace { text } => {
                // A symbolic link stays in place.
                let path = path.canonicalize()?;
                let new = write_version(&path, text.as_bytes())?;
                let old = write_version(&path, &fs::read(&path)?)?;
                Ok(Prepared { path, new: Some(new), old: Some(old) })
            }
            Action::Delete => {
                let old = write_version(&path, &fs::read(&path)?)?;
                Ok(Prepared { path, new: None, old: Some(old) })
            }
        }
    }
}

/// Writes a temporary file that has the owner and the permissions of `path`.
fn write_version(path: &Path, bytes: &[u8]) -> io::Result<NamedTempFile> {
    let original = path.metadata()?;
    let file = write_beside(path, bytes)?;
    fchown(&file, Some(original.uid()), Some(original.gid()))?;
    file.as_file().set_permissions(original.permissions())?;
    Ok(file)
}

/// Writes a private temporary file in the directory of `path`.
fn write_beside(path: &Path, bytes: &[u8]) -> io::Result<NamedTempFile> {
    let mut file = NamedTempFile::new_in(path.parent().unwrap_or(path))?;
    file.write_all(bytes)?;
    file.as_file().sync_all()?;
    Ok(file)
}

fn install(path: &Path, version: Option<NamedTempFile>) -> io::Result<()> {
    match version {
        Some(file) => file.persist(path).map(drop).map_err(|failure| failure.error),
        None => fs::remove_file(path),
    }
}
