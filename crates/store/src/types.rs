//! What the store is asked and what it answers: tokens, states found, conflicts, outcomes, errors.

use std::fmt;

use rsc_core::recent::Changes;
use rsc_core::{RawFields, StoreVersion, Tombstone};
use rsc_protocol::Timestamp;
/// What went wrong between us and the store.
pub use rsc_redis::RedisClientError as StoreError;
use thiserror::Error;

/// Who holds a mutex: `instance:uuid`, drawn anew for every attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MutexToken(String);

impl MutexToken {
    /// A fresh token of `instance`.
    #[must_use]
    pub fn generate(instance: &str) -> Self {
        MutexToken(format!("{instance}:{}", uuid::Uuid::new_v4()))
    }

    /// The text stored in the mutex key.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The tokens of one who works under one mutex at a time. The first half of their uuids is the same: so he knows any of them
/// again, however many answers were lost, and remembers none.
#[derive(Clone, Debug)]
pub struct MutexTokens {
    instance: String,
    series: [u8; 16],
}

impl MutexTokens {
    /// A new series for somebody in `instance`.
    #[must_use]
    pub fn new(instance: &str) -> Self {
        MutexTokens { instance: instance.to_owned(), series: *uuid::Uuid::new_v4().as_bytes() }
    }

    /// A fresh token.
    #[must_use]
    pub fn generate(&self) -> MutexToken {
        let mut bytes = *uuid::Uuid::new_v4().as_bytes();
        bytes[..8].copy_from_slice(&self.series[..8]);
        let id = uuid::Builder::from_custom_bytes(bytes).into_uuid();
        MutexToken(format!("{}:{id}", self.instance))
    }

    /// The token that this text of a mutex key is, if it is one of this series.
    #[must_use]
    pub fn recognize(&self, holder: &str) -> Option<MutexToken> {
        let id = holder.strip_prefix(self.instance.as_str())?.strip_prefix(':')?;
        let id = uuid::Uuid::try_parse(id).ok()?;
        let mut first = self.series;
        first[8..].copy_from_slice(&id.as_bytes()[8..]);
        let is_ours = id == uuid::Builder::from_custom_bytes(first).into_uuid();
        is_ours.then(|| MutexToken(holder.to_owned()))
    }
}

/// What *enter* found. Every variant but `Busy` means: the caller holds the mutex now and must commit,
/// delete or release.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockResult {
    /// Another token holds the mutex; nothing was taken.
    Busy {
        /// The token that holds it.
        holder: String,
    },
    /// The stored state is the remembered one.
    Unchanged {
        /// Redis `TIME`.
        now: Timestamp,
        /// The key carries a TTL, which the next commit removes.
        has_ttl: bool,
    },
    /// The stored state is another one, and the last writes tell what has changed (large groups only).
    Changed {
        /// Redis `TIME`.
        now: Timestamp,
        /// What was written since the remembered state.
        changes: Changes,
        /// The key carries a TTL, which the next commit removes.
        has_ttl: bool,
    },
    /// The stored state is another one.
    Loaded {
        /// Redis `TIME`.
        now: Timestamp,
        /// Every field of the hash.
        fields: RawFields,
        /// The key carries a TTL, which the next commit removes.
        has_ttl: bool,
    },
    /// There is no metadata key.
    Missing {
        /// Redis `TIME`.
        now: Timestamp,
        /// The tombstone under the group's name, if there is one.
        tombstone: Option<Tombstone>,
    },
    /// The key holds something else than a hash; it is never touched.
    WrongType {
        /// Redis `TIME`.
        now: Timestamp,
        /// What `TYPE` says.
        found: String,
    },
}

/// What a read without the mutex found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadResult {
    /// The hash.
    Metadata {
        /// Redis `TIME`.
        now: Timestamp,
        /// Every field of the hash.
        fields: RawFields,
        /// The key carries a TTL, which the next commit removes.
        has_ttl: bool,
        /// What the mutex key holds, if that is no mutex: nobody can enter.
        invalid_mutex_type: Option<String>,
    },
    /// There is no metadata key.
    Missing {
        /// Redis `TIME`.
        now: Timestamp,
        /// The tombstone under the group's name, if there is one.
        tombstone: Option<Tombstone>,
    },
    /// The key holds something else than a hash.
    WrongType {
        /// Redis `TIME`.
        now: Timestamp,
        /// What `TYPE` says.
        found: String,
    },
}

/// Why nothing was written although the server answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conflict {
    /// Revision, live revision or write id are not the expected ones.
    VersionMismatch,
    /// The token no longer holds the mutex.
    MutexLost,
    /// The key vanished since *enter*; it is never recreated.
    Missing,
    /// The key is no longer a hash.
    WrongType,
    /// *create* only: the key exists already.
    Exists,
    /// *create* only: the tombstone is not the one that the caller had read.
    TombstoneMismatch,
}

/// The four things that can have happened to a write. Matched everywhere, never guessed.
#[derive(Clone, Debug)]
pub enum WriteOutcome {
    /// Written, and this is the new stamp. The mutex is free again (after *create* it is still held).
    Applied(StoreVersion),
    /// Certainly not written. The mutex, if it was ours, is free again.
    Conflict(Conflict),
    /// The connection broke or the answer timed out after sending: written or not, nobody knows. Forget,
    /// reload, and only then decide.
    Unknown(StoreError),
    /// Certainly not written: the request never left, or the server refused it.
    NotApplied(StoreError),
}

/// What became of leases that were to be renewed at once, without a critical section of their own.
#[derive(Clone, Debug)]
pub enum RenewOutcome {
    /// Written.
    Applied {
        /// The new stamp.
        version: StoreVersion,
        /// Redis `TIME`.
        now: Timestamp,
    },
    /// Certainly not written, for any reason that a critical section will show: somebody is in one, the state is another one, it is
    /// earlier or later than was thought.
    Declined,
    /// See [`Outcome::Unknown`].
    Unknown(StoreError),
    /// See [`Outcome::NotApplied`].
    NotApplied(StoreError),
}

/// A write that is on the master, and on fewer replicas than it should be: a failover may lose it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaShortfall {
    /// How many replicas should have it.
    pub required: u32,
    /// How many have said that they do.
    pub confirmed: u32,
}

/// What keeps the store from being worked with although it answers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessCheck {
    /// What the user may not do.
    pub missing_permissions: Vec<MissingPermissions>,
    /// What a server refuses everybody's writes with, with what to do about it.
    pub write_error: Option<String>,
    /// No server takes writes. Of a cluster's masters one alone may refuse them: the groups on the others work.
    pub all_masters_affected: bool,
}

/// Commands that the user may not run on some keys, and has to. Shown, it says what to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingPermissions {
    /// The key that was tried, or a pattern of keys.
    pub key: String,
    /// The pattern that has to be granted.
    pub pattern: String,
    /// The stream whose keys are concerned; `None`: all of them.
    pub stream_prefix: Option<String>,
    /// What was refused.
    pub commands: Vec<String>,
    /// It is not the commands that are forbidden, but the keys.
    pub key_denied: bool,
}

impl fmt::Display for MissingPermissions {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let MissingPermissions { key: on, pattern, commands, key_denied, .. } = self;
        let keys = if on == pattern { "keys" } else { "key" };
        if *key_denied {
            write!(formatter, "the redis user has no access to {keys} {on} (")?;
        } else {
            write!(formatter, "the redis user may not run {} on {keys} {on} (", commands.join(", "))?;
        }
        let grants: Vec<String> = commands
            .iter()
            .map(|command| rsc_protocol::shell_quote(&format!("+{}", command.to_lowercase())))
            .collect();
        write!(
            formatter,
            "ACL SETUSER with {} {} gives it back; docs/operations.md lists all rights)",
            grants.join(" "),
            rsc_protocol::shell_quote(&format!("~{pattern}"))
        )
    }
}

/// Why shards could not be provisioned.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ProvisionError {
    /// The shard's key holds something else than a stream.
    #[error("key {key} holds a {found}, not a stream: rename or remove it, or choose another stream prefix")]
    WrongType {
        /// The shard key.
        key: String,
        /// What `TYPE` says.
        found: String,
    },
    /// The store failed on the way; what was created stays, provisioning again is safe.
    #[error(transparent)]
    Store(#[from] StoreError),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_series_knows_all_its_tokens_and_no_other() {
        let (ours, theirs) = (MutexTokens::new("a:b"), MutexTokens::new("a:b"));
        let (one, other) = (ours.generate(), ours.generate());
        assert_ne!(one, other);
        assert_eq!(ours.recognize(one.as_str()), Some(one.clone()));
        assert_eq!(ours.recognize(other.as_str()), Some(other));
        for foreign in
            [theirs.generate().as_str(), MutexToken::generate("a:b").as_str(), "a:b:", "a:b", "", "somebody"]
        {
            assert_eq!(ours.recognize(foreign), None, "{foreign}");
        }
        assert_eq!(theirs.recognize(one.as_str()), None);
    }
}
