//! Changes several files of a deployment together, because their passwords only work together.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown, fchown, symlink};
use std::path::{Path, PathBuf};

use anyhow::Context;
use rsc_io::text_input::{self, MAX_FILE_BYTES};
use rsc_process::args::UsageError;
use tempfile::{NamedTempFile, TempPath};

/// A change of one file.
pub(super) struct FileChange {
    pub(super) name: String,
    /// Shown to the operator.
    pub(super) purpose: &'static str,
    pub(super) action: Action,
}

pub(super) enum Action {
    /// Writes a file that must not exist, with these Unix permissions. By default, the caller owns it.
    Create {
        text: String,
        mode: u32,
        owner: Option<Owner>,
    },
    /// Must come before the changes that write into the folder.
    CreateFolder {
        mode: u32,
        owner: Owner,
    },
    CreateLink {
        target: String,
    },
    /// Replaces the text, and keeps the owner and the permissions.
    Replace {
        text: String,
    },
    Delete,
}

#[derive(Clone, Copy)]
pub(super) struct Owner {
    pub(super) uid: u32,
    pub(super) gid: u32,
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
        let new_names =
            changes.iter().filter(|change| !matches!(change.action, Action::Replace { .. } | Action::Delete));
        let mut new_paths = new_names.map(|change| self.join(&change.name));
        if let Some(path) = new_paths.find(|path| path.symlink_metadata().is_ok()) {
            let message = format!("{} already exists; nothing was changed", path.display());
            return Err(UsageError::new(message).into());
        }
        self.write(changes).inspect_err(|_| {
            for change in changes {
                if matches!(change.action, Action::CreateFolder { .. }) {
                    let _ = fs::remove_dir(self.join(&change.name));
                }
            }
        })
    }

    /// Makes all changes, or leaves only empty folders.
    fn write(&self, changes: &[FileChange]) -> anyhow::Result<()> {
        let failure = |change: &FileChange| format!("failed to write {}", self.join(&change.name).display());
        let mut prepared = Vec::new();
        for change in changes {
            let file =
                Prepared::new(self.join(&change.name), &change.action).with_context(|| failure(change))?;
            prepared.extend(file.map(|file| (change, file)));
        }

        let mut done: Vec<(PathBuf, Option<TempPath>)> = Vec::new();
        for (change, Prepared { path, new, old }) in prepared {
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
    new: Option<TempPath>,
    old: Option<TempPath>,
}

impl Prepared {
    /// Returns `None` for a folder, which is created at once so that its files can be prepared.
    fn new(path: PathBuf, action: &Action) -> io::Result<Option<Self>> {
        match action {
            Action::Create { text, mode, owner } => {
                let new = write_beside(&path, text.as_bytes())?;
                new.as_file().set_permissions(Permissions::from_mode(*mode))?;
                if let Some(owner) = owner {
                    fchown(&new, Some(owner.uid), Some(owner.gid))?;
                }
                Ok(Some(Prepared { path, new: Some(new.into_temp_path()), old: None }))
            }
            Action::CreateFolder { mode, owner } => {
                fs::create_dir(&path)?;
                fs::set_permissions(&path, Permissions::from_mode(*mode))?;
                chown(&path, Some(owner.uid), Some(owner.gid))?;
                Ok(None)
            }
            Action::CreateLink { target } => {
                let parent = path.parent().unwrap_or(&path);
                let new = tempfile::Builder::new().make_in(parent, |link| symlink(target, link))?;
                Ok(Some(Prepared { path, new: Some(new.into_temp_path()), old: None }))
            }
            Action::Replace { text } => {
                // A symbolic link stays in place.
                let path = path.canonicalize()?;
                let new = write_version(&path, text.as_bytes())?;
                let old = write_version(&path, &fs::read(&path)?)?;
                Ok(Some(Prepared { path, new: Some(new), old: Some(old) }))
            }
            Action::Delete => {
                let old = write_version(&path, &fs::read(&path)?)?;
                Ok(Some(Prepared { path, new: None, old: Some(old) }))
            }
        }
    }
}

/// Writes a temporary file that has the owner and the permissions of `path`.
fn write_version(path: &Path, bytes: &[u8]) -> io::Result<TempPath> {
    let original = path.metadata()?;
    let file = write_beside(path, bytes)?;
    fchown(&file, Some(original.uid()), Some(original.gid()))?;
    file.as_file().set_permissions(original.permissions())?;
    Ok(file.into_temp_path())
}

/// Writes a private temporary file in the directory of `path`.
fn write_beside(path: &Path, bytes: &[u8]) -> io::Result<NamedTempFile> {
    let mut file = NamedTempFile::new_in(path.parent().unwrap_or(path))?;
    file.write_all(bytes)?;
    file.as_file().sync_all()?;
    Ok(file)
}

fn install(path: &Path, version: Option<TempPath>) -> io::Result<()> {
    match version {
        Some(file) => file.persist(path).map_err(|failure| failure.error),
        None => fs::remove_file(path),
    }
}
