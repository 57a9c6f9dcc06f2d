//! Stores login tokens in one owner-only file per coordinator.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use etcetera::BaseStrategy;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use rsc_io::text_input::{self, MAX_FILE_BYTES};
use rsc_protocol::Timestamp;
use serde::{Deserialize, Serialize};
use url::Url;

use crate::admin::error::{CommandError, CommandResult};

const FILE_NAME_ESCAPES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');

/// The contents of a token file.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Session {
    pub(crate) coordinator: String,
    pub(crate) user: String,
    pub(crate) access_token: String,
    pub(crate) expires_at: Timestamp,
    #[serde(default)]
    pub(crate) roles: Vec<String>,
}

/// Normalises a URL for display and token lookup, removing credentials and any trailing slash.
pub(crate) fn address(url: &Url) -> String {
    let mut url = url.clone();
    // These calls fail only for a URL without a host, which has no credentials.
    let _ = url.set_username("");
    let _ = url.set_password(None);
    url.set_query(None);
    url.set_fragment(None);
    url.as_str().trim_end_matches('/').to_owned()
}

/// Loads the stored session, if any. Fails if other users can access the file.
pub(crate) fn load(coordinator: &str) -> CommandResult<Option<Session>> {
    // Without a home directory nothing was stored.
    let Ok(path) = path(coordinator) else { return Ok(None) };
    load_from(&path)
}

/// Loads the stored session even if other users can access the file, which is a reason to revoke it.
pub(crate) fn load_for_logout(coordinator: &str) -> Option<Session> {
    let path = path(coordinator).ok()?;
    let text = text_input::read_file(&path, MAX_FILE_BYTES).ok()?;
    serde_json::from_str(&text).ok()
}

fn load_from(path: &Path) -> CommandResult<Option<Session>> {
    let unusable =
        |reason: String| CommandError::failed(format!("the stored token {} {reason}", path.display()));
    let metadata = match fs::metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(unusable(format!("cannot be read: {error}"))),
    };
    let mode = metadata.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        let reason =
            format!("is accessible to other users (mode {mode:03o}): run rsc login --logout, then rsc login");
        return Err(unusable(reason));
    }
    let text = text_input::read_file(path, MAX_FILE_BYTES)
        .map_err(|error| unusable(format!("cannot be read: {error}")))?;
    serde_json::from_str(&text)
        .map(Some)
        .map_err(|error| unusable(format!("is damaged ({error}): run rsc login again")))
}

/// Saves a session and returns the file's path.
pub(crate) fn store(session: &Session) -> CommandResult<PathBuf> {
    let path = path(&session.coordinator)?;
    store_at(&path, session)?;
    Ok(path)
}

fn store_at(path: &Path, session: &Session) -> CommandResult {
    let failed = |error: io::Error| {
        CommandError::failed(format!("failed to store the token in {}: {error}", path.display()))
    };
    let directory = path.parent().unwrap_or(Path::new("."));
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(failed)?;
    let text = serde_json::to_vec_pretty(session).map_err(|error| failed(error.into()))?;
    // The temporary file is created with mode 0600 and renamed atomically.
    let mut file = tempfile::NamedTempFile::new_in(directory).map_err(failed)?;
    file.write_all(&text).and_then(|()| file.write_all(b"\n")).map_err(failed)?;
    file.as_file().set_permissions(fs::Permissions::from_mode(0o600)).map_err(failed)?;
    file.persist(path).map_err(|error| failed(error.error))?;
    Ok(())
}

/// Removes a session and returns whether it existed.
pub(crate) fn remove(coordinator: &str) -> CommandResult<bool> {
    let path = path(coordinator)?;
    match fs::remove_file(&path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => {
            Err(CommandError::failed(format!("failed to remove the token {}: {error}", path.display())))
        }
    }
}

fn path(coordinator: &str) -> CommandResult<PathBuf> {
    let base = etcetera::base_strategy::Xdg::new()
        .map_err(|_| CommandError::failed("no home directory for storing the token: set XDG_CONFIG_HOME"))?;
    let name = utf8_percent_encode(coordinator, FILE_NAME_ESCAPES).to_string();
    Ok(base.config_dir().join("rsc").join("sessions").join(name + ".json"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalises_addresses() {
        for text in ["http://host:8080", "http://host:8080/", "http://me:secret@HOST:8080/?x=1#y"] {
            assert_eq!(address(&Url::parse(text).unwrap()), "http://host:8080");
        }
        assert_eq!(address(&Url::parse("https://host/rsc/").unwrap()), "https://host/rsc");
    }

    #[test]
    fn token_file_must_be_private() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a").join("b.json");
        let session = Session {
            coordinator: "http://host".to_owned(),
            user: "ops".to_owned(),
            access_token: "t".to_owned(),
            expires_at: Timestamp::from_millis(5),
            roles: Vec::new(),
        };
        assert!(load_from(&path).unwrap().is_none());
        store_at(&path, &session).unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&path), mode(path.parent().unwrap())), (0o600, 0o700));
        assert_eq!(load_from(&path).unwrap().unwrap().user, "ops");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        let rejected = load_from(&path).err().unwrap().message;
        assert!(rejected.contains("640") && rejected.contains("rsc login"), "{rejected}");
        store_at(&path, &session).unwrap();
        assert_eq!(mode(&path), 0o600);
        fs::write(&path, "{").unwrap();
        assert!(load_from(&path).err().unwrap().message.contains("damaged"));
    }
}
