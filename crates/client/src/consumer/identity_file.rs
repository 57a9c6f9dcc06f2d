//! The files in `state_dir`, through which a restarted consumer takes over from a dead one (ADR 0048).
//!
//! A process holds the lock on its file while it may use the IDs in it. The next holder of the same
//! lock therefore knows that this process has stopped. A file describes the lock that it was written
//! under, so a copy of it proves nothing.

use std::cmp::Reverse;
use std::fs::{self, DirBuilder, File, Metadata, TryLockError};
use std::io::{self, Read, Seek, Write};
#[cfg(unix)]
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use rsc_protocol::GroupKey;
use rsc_protocol::hash::murmur3_32;
use serde::{Deserialize, Serialize};

/// The limit for one group in one directory.
const MAX_FILES: usize = 256;
/// More than the longest valid file.
const MAX_FILE_BYTES: u64 = 16 << 10;
/// Changes with each boot. Other systems than Linux do not have it, and get no identity file.
const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";
/// The modification time of a file whose member has left its group.
const LEFT: SystemTime = SystemTime::UNIX_EPOCH;

/// The consumers that may take over from each other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Role {
    stream: String,
    group: String,
    configured_member_id: Option<String>,
}

impl Role {
    pub(super) fn new(group: &GroupKey, configured_member_id: Option<String>) -> Self {
        let stream = group.stream_prefix().to_owned();
        Role { stream, group: group.consumer_group().to_owned(), configured_member_id }
    }

    /// Names can be too long for a file, or contain slashes. A collision only shares the files.
    fn file_name(&self, number: usize) -> String {
        let hash = murmur3_32(format!("{}\n{}", self.stream, self.group).as_bytes(), 0);
        format!("rsc-{hash:08x}-{number}.identity")
    }
}

/// The IDs that a process sends in its heartbeats.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct StoredIds {
    pub(super) member_id: String,
    pub(super) instance_id: String,
    /// The sequence that the process started with.
    pub(super) first_sequence: u64,
}

/// Identifies a file's lock among those of all machines.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct LockId {
    boot_id: String,
    device: u64,
    inode: u64,
}

impl LockId {
    #[cfg(unix)]
    fn of(metadata: &Metadata, boot_id: &str) -> io::Result<Self> {
        Ok(LockId { boot_id: boot_id.to_owned(), device: metadata.dev(), inode: metadata.ino() })
    }

    #[cfg(not(unix))]
    fn of(_: &Metadata, _: &str) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// A file's content, which is stored as a line of JSON and a line with its checksum.
#[derive(Serialize, Deserialize)]
struct Record {
    lock: LockId,
    role: Role,
    ids: StoredIds,
}

impl Record {
    /// Returns `None` if the file is damaged or was written under another lock.
    fn read(file: &File, lock: &LockId) -> Option<Self> {
        let mut text = String::new();
        file.take(MAX_FILE_BYTES).read_to_string(&mut text).ok()?;
        let json = text.lines().next().filter(|json| with_checksum(json) == text)?;
        serde_json::from_str(json).ok().filter(|record: &Record| record.lock == *lock)
    }
}

fn with_checksum(json: &str) -> String {
    format!("{json}\n{:08x}\n", murmur3_32(json.as_bytes(), 0))
}

/// The order in which files are tried. It decides which member is resumed, never whether that is safe.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Preference {
    /// Of the files with our role, the last one refreshed is the most likely to own shards.
    SameRole(Reverse<SystemTime>),
    Unused,
    Missing,
    /// Another member ID, whose consumer may be about to restart.
    OtherRole,
}

/// A locked file. The lock ends when the file is closed, here and in all forked children.
pub(super) struct IdentityFile {
    /// Shared only with a running refresh.
    file: Arc<File>,
    path: PathBuf,
    lock: LockId,
    role: Role,
    refreshed_at: Instant,
}

impl IdentityFile {
    /// Locks a free file. Also returns its IDs if their last user has provably stopped.
    pub(super) fn acquire(directory: &Path, role: Role) -> io::Result<(Self, Option<StoredIds>)> {
        let boot_id = read_boot_id()?;
        create_private_directory(directory)?;
        let mut candidates: Vec<(Preference, PathBuf)> = (0..MAX_FILES)
            .map(|number| directory.join(role.file_name(number)))
            .filter_map(|path| Some((preference(&path, &role, &boot_id)?, path)))
            .collect();
        candidates.sort_by(|(one, _), (other, _)| one.cmp(other));
        let mut last_error = io::Error::other(format!("none of the group's {MAX_FILES} files is free"));
        for (_, path) in candidates {
            match try_lock(&path, &boot_id) {
                Ok(Some((file, lock))) => {
                    // The file may have changed before it was locked.
                    let record = Record::read(&file, &lock).filter(|record| record.role == role);
                    let file =
                        IdentityFile { file: Arc::new(file), path, lock, role, refreshed_at: Instant::now() };
                    return Ok((file, record.map(|record| record.ids)));
                }
                Ok(None) => {}
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Replaces the content in place, because the lock belongs to the inode.
    ///
    /// It needs no `fsync`: the content is worthless after a reboot.
    pub(super) fn write(&mut self, ids: StoredIds) -> io::Result<()> {
        let record = Record { lock: self.lock.clone(), role: self.role.clone(), ids };
        let text = with_checksum(&serde_json::to_string(&record)?);
        let mut file: &File = &self.file;
        file.rewind()?;
        file.write_all(text.as_bytes())?;
        file.set_len(text.len() as u64)
    }

    /// Updates the modification time at most once per `interval`, without blocking.
    ///
    /// After a crash, this file is then resumed before those of processes that died long ago.
    pub(super) fn refresh(&mut self, interval: Duration) {
        let is_running = Arc::strong_count(&self.file) > 1;
        if is_running || self.refreshed_at.elapsed() < interval {
            return;
        }
        self.refreshed_at = Instant::now();
        let file = Arc::clone(&self.file);
        let thread = std::thread::Builder::new().name("rsc-identity".to_owned());
        // A failure only affects the order in which files are tried.
        let _ = thread.spawn(move || file.set_modified(SystemTime::now()));
    }

    /// Unlocks the file of a member that has left, so that others are resumed first.
    pub(super) fn release(self) {
        let _ = self.file.set_modified(LEFT);
    }

    /// Keeps the lock until the process exits.
    pub(super) fn keep_locked(self) {
        std::mem::forget(self.file);
    }
}

fn read_boot_id() -> io::Result<String> {
    let text = fs::read_to_string(BOOT_ID_PATH)
        .map_err(|error| io::Error::new(error.kind(), format!("cannot read {BOOT_ID_PATH}: {error}")))?;
    let boot_id = uuid::Uuid::try_parse(text.trim())
        .map_err(|error| io::Error::other(format!("{BOOT_ID_PATH} is invalid: {error}")))?;
    Ok(boot_id.to_string())
}

fn create_private_directory(path: &Path) -> io::Result<()> {
    let mut builder = DirBuilder::new();
    #[cfg(unix)]
    builder.mode(0o700);
    builder.recursive(true).create(path)
}

fn create_private_file(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    #[cfg(unix)]
    options.mode(0o600);
    options.read(true).write(true).create_new(true).open(path)
}

/// Returns whether this is a regular file of our user. Another user could store a live member's IDs.
#[cfg(target_os = "linux")]
fn is_trusted(metadata: &Metadata) -> bool {
    metadata.is_file() && metadata.uid() == rustix::process::geteuid().as_raw()
}

#[cfg(not(target_os = "linux"))]
fn is_trusted(_: &Metadata) -> bool {
    false
}

/// Returns `None` for a link or anything else that is not a regular file of our user.
fn preference(path: &Path, role: &Role, boot_id: &str) -> Option<Preference> {
    let Ok(metadata) = fs::symlink_metadata(path) else { return Some(Preference::Missing) };
    if !is_trusted(&metadata) {
        return None;
    }
    let lock = LockId::of(&metadata, boot_id).ok()?;
    let modified = metadata.modified().unwrap_or(LEFT);
    Some(match File::open(path).ok().and_then(|file| Record::read(&file, &lock)) {
        Some(record) if record.role == *role => Preference::SameRole(Reverse(modified)),
        Some(_) if modified != LEFT => Preference::OtherRole,
        _ => Preference::Unused,
    })
}

/// Opens or creates a file and locks it. Returns `None` if it is in use or has just been replaced.
fn try_lock(path: &Path, boot_id: &str) -> io::Result<Option<(File, LockId)>> {
    let file = match create_private_file(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            File::options().read(true).write(true).open(path)?
        }
        created => created?,
    };
    let metadata = file.metadata()?;
    if !is_trusted(&metadata) {
        return Err(io::Error::other(format!("{} is not a regular file of this user", path.display())));
    }
    let lock = LockId::of(&metadata, boot_id)?;
    // Never write through a symbolic link.
    if lock != LockId::of(&fs::symlink_metadata(path)?, boot_id)? {
        return Ok(None);
    }
    match file.try_lock() {
        Ok(()) => Ok(Some((file, lock))),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    fn role(group: &str, member_id: Option<&str>) -> Role {
        Role::new(&GroupKey::new("orders", group).unwrap(), member_id.map(str::to_owned))
    }

    /// Takes a file as the instance `name`, and returns the instance that it could resume.
    fn start(directory: &Path, role: &Role, name: &str) -> (IdentityFile, Option<String>) {
        let (mut file, stored) = IdentityFile::acquire(directory, role.clone()).unwrap();
        let ids = StoredIds { member_id: "m".to_owned(), instance_id: name.to_owned(), first_sequence: 1 };
        file.write(ids).unwrap();
        (file, stored.map(|ids| ids.instance_id))
    }

    #[test]
    fn each_role_resumes_its_own_file() {
        let directory = tempfile::tempdir().unwrap();
        let roles = [role("g", None), role("g", Some("a")), role("g", Some("b")), role("h/..", None)];
        for (number, role) in roles.iter().enumerate() {
            assert_eq!(start(directory.path(), role, &number.to_string()).1, None);
        }
        for (number, role) in roles.iter().enumerate().rev() {
            assert_eq!(start(directory.path(), role, "next").1, Some(number.to_string()));
        }
    }

    #[test]
    fn resumes_a_crashed_member_before_one_that_left() {
        let directory = tempfile::tempdir().unwrap();
        let start = |name| start(directory.path(), &role("g", None), name);
        let [(first, _), (crashed, _), (last, _)] = ["first", "crashed", "last"].map(start);
        first.release();
        last.release();
        drop(crashed);
        assert_eq!(start("next").1.as_deref(), Some("crashed"));
    }

    #[test]
    fn resumes_the_member_that_was_alive_last() {
        let directory = tempfile::tempdir().unwrap();
        let start = |name| start(directory.path(), &role("g", None), name);
        let hours_ago = |hours: u64| SystemTime::now() - Duration::from_secs(hours * 3_600);
        let (mut crashed, _) = start("crashed");
        let (long_dead, _) = start("long dead");
        crashed.file.set_modified(hours_ago(2)).unwrap();
        long_dead.file.set_modified(hours_ago(1)).unwrap();
        drop(long_dead);
        crashed.refresh(Duration::ZERO);
        while Arc::strong_count(&crashed.file) > 1 {
            std::thread::yield_now();
        }
        drop(crashed);
        assert_eq!(start("next").1.as_deref(), Some("crashed"));
    }

    #[test]
    fn creates_private_files_and_ignores_those_of_other_users() {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("state");
        let role = role("g", None);
        let path = start(&directory, &role, "old").0.path;
        assert_eq!(fs::metadata(&directory).unwrap().mode() & 0o777, 0o700);
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);

        // Only root can give a file away. For everyone else, root's files have another owner.
        let is_given_away = std::os::unix::fs::chown(&path, Some(54_321), None).is_ok();
        let foreign = if is_given_away { path.as_path() } else { Path::new("/etc/passwd") };
        let boot_id = read_boot_id().unwrap();
        assert!(preference(foreign, &role, &boot_id).is_none());
        assert!(try_lock(foreign, &boot_id).is_err());
    }

    #[test]
    fn rejects_every_damaged_byte_and_another_boot() {
        let directory = tempfile::tempdir().unwrap();
        let start = || start(directory.path(), &role("g", None), "old");
        let path = start().0.path;
        let intact = fs::read_to_string(&path).unwrap();
        let resumes = |content: &[u8]| {
            fs::write(&path, content).unwrap();
            start().1.is_some()
        };
        assert!(resumes(intact.as_bytes()));
        for position in 0..intact.len() {
            let mut damaged = intact.clone().into_bytes();
            damaged[position] ^= 1;
            assert!(!resumes(&damaged) && !resumes(&intact.as_bytes()[..position]), "{position}");
        }
        let json = intact.lines().next().unwrap().replace(&read_boot_id().unwrap(), "another boot");
        assert!(!resumes(with_checksum(&json).as_bytes()));
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn limits_the_files_and_follows_no_link() {
        let directory = tempfile::tempdir().unwrap();
        let role = role("g", None);
        let target = directory.path().join("target");
        fs::write(&target, "precious").unwrap();
        for number in 1..MAX_FILES {
            std::os::unix::fs::symlink(&target, directory.path().join(role.file_name(number))).unwrap();
        }
        let _only_file = start(directory.path(), &role, "first");
        assert!(IdentityFile::acquire(directory.path(), role).is_err());
        assert_eq!(fs::read_to_string(target).unwrap(), "precious");
    }
}
