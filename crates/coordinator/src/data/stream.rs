//! A stream's stored state, and the helpers that the data operations share.

use std::collections::BTreeMap;

use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::catalog::Catalog;
use rsc_actors::storage::{Storage, index};
use rsc_group_core::{Group, RoutingState, ShardSet};
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_store::{GroupView, MAX_COPIED_BYTES, StoreError, StreamSettings, report_progress};

use crate::stream::absent_groups;
use crate::stream::groups::{add_indexed, candidates_for_stream, candidates_in};
use crate::stream::managed_keys::ManagedKeys;

/// Number of shards processed concurrently.
pub(super) const MAX_IN_FLIGHT: usize = 16;

/// A stream's settings, groups and keys.
pub(super) struct Stream {
    pub(super) settings: StreamSettings,
    /// The metadata of each group by name, or the reason why it is unusable.
    pub(super) groups: BTreeMap<String, Result<Group>>,
    pub(super) keys: ManagedKeys,
    /// The shards that lack each unmanaged group. Empty until [`Self::with_absent_groups`] is called.
    pub(super) absent_groups: BTreeMap<String, ShardSet>,
}

impl Stream {
    /// Reads a stream, which may not exist.
    ///
    /// # Errors
    /// `REDIS_UNAVAILABLE`, or a metadata error if an unusable key may belong to another stream.
    pub(super) async fn load(catalog: &Catalog, prefix: &str) -> Result<Self> {
        let failed = failed("read a stream", prefix);
        let settings =
            catalog.storage.store.stream_settings(prefix).await.map_err(&failed)?.unwrap_or_default();
        let keys = candidates_for_stream(catalog, prefix).await.map_err(&failed)?;
        Self::load_groups(&catalog.storage, prefix, settings, keys, BTreeMap::new()).await
    }

    /// Like [`Self::load`] for a stream with retention, given its entries in an earlier `index`.
    ///
    /// The settings name the groups that were created since then. What `previous` has is read again only
    /// if the metadata has changed. The result includes the [absent groups](Self::with_absent_groups).
    pub(super) async fn reload(
        catalog: &Catalog,
        prefix: &str,
        index: &[Vec<GroupKey>],
        previous: Option<Stream>,
    ) -> Result<Self> {
        let failed = failed("read a stream", prefix);
        let settings =
            catalog.storage.store.stream_settings(prefix).await.map_err(&failed)?.unwrap_or_default();
        let mut keys = candidates_in(catalog, index.to_vec(), prefix);
        let named = settings.groups.iter().map(|name| GroupKey::new(prefix, name).map(|key| vec![key]));
        let named = named.collect::<Result<_, _>>().map_err(CoordinatorError::from_validation)?;
        add_indexed(catalog, &mut keys, named).await.map_err(&failed)?;

        let storage = &catalog.storage;
        let Some(previous) = previous else {
            let stream = Self::load_groups(storage, prefix, settings, keys, BTreeMap::new()).await?;
            return stream.with_absent_groups(storage, prefix).await;
        };
        let versions = previous.versions();
        let known = previous.groups.into_values().flatten().map(|group| (group.key.clone(), group));
        let stream = Self::load_groups(storage, prefix, settings, keys, known.collect()).await?;
        if stream.versions() == versions {
            return Ok(Stream { absent_groups: previous.absent_groups, ..stream });
        }
        stream.with_absent_groups(storage, prefix).await
    }

    fn versions(&self) -> Vec<RoutingState> {
        self.readable_groups().map(Group::routing_state).collect()
    }

    async fn load_groups(
        storage: &Storage,
        prefix: &str,
        settings: StreamSettings,
        keys: Vec<Vec<GroupKey>>,
        mut known: BTreeMap<GroupKey, Group>,
    ) -> Result<Self> {
        let failed = failed("read a stream", prefix);
        let mut groups: BTreeMap<String, Result<Group>> = BTreeMap::new();
        for candidates in keys {
            // Unlike a revision alone, the routing state does not recur after Redis has lost writes.
            if let Some(group) = candidates.iter().find_map(|key| known.remove(key))
                && storage.store.read_routing(&group.key).await.map_err(&failed)?
                    == Some(group.routing_state())
            {
                report_progress();
                groups.insert(group.key.consumer_group().to_owned(), Ok(group));
                continue;
            }
            // If a name contains a colon, only readable metadata shows which stream owns the key.
            let unambiguous =
                candidates.first().filter(|key| key.hash_tag().matches(':').count() == 1).cloned();
            let entry = index::resolve(storage, candidates).await.map_err(&failed)?;
            report_progress();
            match entry.into_group_of(prefix) {
                Ok(None) => {}
                Ok(Some(group)) => {
                    groups.insert(group.key.consumer_group().to_owned(), Ok(group));
                }
                Err(error) => {
                    let Some(key) = unambiguous else { return Err(error) };
                    groups.insert(key.consumer_group().to_owned(), Err(error));
                }
            }
        }
        let readable: Vec<&Group> = groups.values().flatten().collect();
        let mut keys = ManagedKeys::load(storage, prefix, &readable).await.map_err(&failed)?;
        keys.add_groups(groups.keys().chain(&settings.groups).cloned());
        Ok(Stream { settings, groups, keys, absent_groups: BTreeMap::new() })
    }

    /// Adds the unmanaged groups for which retention must keep the messages of some shards.
    pub(super) async fn with_absent_groups(mut self, storage: &Storage, prefix: &str) -> Result<Self> {
        let groups: Vec<&Group> = self.readable_groups().collect();
        self.absent_groups = absent_groups::find_unmanaged(storage, prefix, &groups).await?;
        Ok(self)
    }

    /// Like [`Self::load`], but fails with `STREAM_NOT_FOUND` for an unknown stream.
    pub(super) async fn load_existing(catalog: &Catalog, prefix: &str) -> Result<Self> {
        let stream = Self::load(catalog, prefix).await?;
        if !stream.exists() {
            return Err(CoordinatorError::no_stream(prefix));
        }
        Ok(stream)
    }

    /// Returns whether the stream has a group or a setting. Its keys may remain without either.
    pub(super) fn exists(&self) -> bool {
        !self.groups.is_empty() || self.settings != StreamSettings::default()
    }

    /// Returns whether another application or deployment appears to use a Redis consumer group.
    pub(super) fn may_be_foreign(&self, group: &GroupView) -> bool {
        // Once the last group is deleted, someone else may have taken the shards over.
        !self.keys.has_group(&group.consumer_group) && (group.consumers > 0 || self.groups.is_empty())
    }

    pub(super) fn readable_groups(&self) -> impl Iterator<Item = &Group> {
        self.groups.values().flatten()
    }
}

/// Returns a function that logs and wraps a store error, and names the `operation` that failed.
pub(super) fn failed(operation: &'static str, name: &str) -> impl Fn(StoreError) -> CoordinatorError {
    move |error| {
        let logged = CoordinatorError::store_logged(&error, operation, name);
        let code = logged.code;
        match code {
            ErrorCode::RedisOutOfMemory | ErrorCode::RedisCommandDenied => {
                logged.context(code, &format!("failed to {operation} ({name})"))
            }
            _ => logged,
        }
    }
}

/// Returns the error for a message that the store did not read completely.
pub(super) fn too_large_to_copy(id: EntryId) -> CoordinatorError {
    let limit = MAX_COPIED_BYTES >> 20;
    CoordinatorError::invalid(format!("message {id} is too large to copy: the limit is {limit} MiB"))
}
