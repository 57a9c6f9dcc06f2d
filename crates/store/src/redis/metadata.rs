//! Reads and writes a group's metadata.
//!
//! There are three commit paths: locked, replicated (`redis.wait-replicas`) and lock-free lease renewal.

use std::ops::RangeInclusive;
use std::time::Duration;

use async_trait::async_trait;
use rsc_group_core::{ROUTING_FIELDS, RoutingState, StoreVersion, Tombstone, Write, WriteKind, load_routing};
use rsc_protocol::replicas::ReplicatedMaster;
use rsc_protocol::{GroupKey, Timestamp};
use rsc_redis::CommandError;
use tokio::time::Instant;
use tracing::Instrument;

use super::scripts::SCRIPTS;
use super::{RedisStore, reply, script_call, version_args};
use crate::api::traits::MetadataStore;
use crate::api::types::{
    LockResult, MutexToken, ReadResult, RenewOutcome, ReplicaShortfall, StoreError, WriteOutcome,
};
use crate::fields::{HashUpdate, TOMBSTONE_IDENTITY_LEN, initial_version, partial_create, tombstone_fields};
use crate::metrics::{self, Operation};

/// The keys and arguments for `commit.lua`.
struct CommitCall {
    keys: [String; 4],
    arguments: Vec<String>,
    version: StoreVersion,
}

impl CommitCall {
    fn new(
        store: &RedisStore,
        group: &GroupKey,
        token: &MutexToken,
        expected: &StoreVersion,
        write: &Write,
    ) -> Self {
        let update = HashUpdate::new(expected, write);
        let mut arguments = vec![token.as_str().to_owned()];
        arguments.extend(version_args(expected));
        arguments.push(write.history.clone().unwrap_or_default());
        arguments.push((update.set.len() * 2).to_string());
        arguments
            .extend(update.set.into_iter().flat_map(|(name, text)| [name.into_owned(), text.into_owned()]));
        arguments.extend(update.remove);
        let keys = &store.keys;
        let keys = [keys.metadata(group), keys.mutex(group), keys.history(group), keys.tombstone(group)];
        CommitCall { keys, arguments, version: update.version }
    }

    fn keys(&self) -> [&str; 4] {
        self.keys.each_ref().map(String::as_str)
    }
}

#[async_trait]
impl MetadataStore for RedisStore {
    async fn lock_and_load(
        &self,
        group: &GroupKey,
        token: &MutexToken,
        takeover: Option<&MutexToken>,
        cached: Option<&StoreVersion>,
    ) -> Result<LockResult, StoreError> {
        let metadata = self.keys.metadata(group);
        let mutex = self.keys.mutex(group);
        let takeover = takeover.map_or("", MutexToken::as_str);
        let has_cached = if cached.is_some() { "1" } else { "0" };
        let [revision, live_revision, write_id] = version_args(cached.unwrap_or(&StoreVersion::default()));
        let result = self
            .run(
                &SCRIPTS.lock_and_load,
                &[&metadata, &mutex, &self.keys.tombstone(group)],
                &[
                    token.as_str(),
                    takeover,
                    &self.mutex_ttl,
                    has_cached,
                    &revision,
                    &live_revision,
                    &write_id,
                    &self.max_metadata_bytes,
                ],
            )
            .await
            .map_err(CommandError::into_error)
            .and_then(|value| reply::parse_lock(value, &mutex));
        metrics::record_lock(&result);
        result
    }

    async fn commit(
        &self,
        group: &GroupKey,
        token: &MutexToken,
        expected: &StoreVersion,
        write: &Write,
    ) -> WriteOutcome {
        let call = CommitCall::new(self, group, token, expected, write);
        let reply = self.run(&SCRIPTS.commit, &call.keys(), &call.arguments).await;
        let outcome = self.write_outcome(reply, &call.keys[1], call.version);
        metrics::record_write(Operation::of(&write.kind), &outcome);
        outcome
    }

    fn supports_fast_path(&self) -> bool {
        true
    }

    async fn try_renew_leases(
        &self,
        group: &GroupKey,
        expected: &StoreVersion,
        write: Option<&Write>,
        times: RangeInclusive<Timestamp>,
    ) -> RenewOutcome {
        if !write.is_none_or(Write::only_renews_leases) {
            return RenewOutcome::Declined;
        }
        let update = write.map(|write| HashUpdate::new(expected, write));
        let version = version_args(expected);
        let times = [times.start(), times.end()].map(|time| time.as_millis().to_string());
        let set = update.iter().flat_map(|update| &update.set);
        let fields = set.flat_map(|(name, text)| [name.as_ref(), text.as_ref()]);
        let arguments: Vec<&str> = version.iter().chain(&times).map(String::as_str).chain(fields).collect();
        let keys = [self.keys.metadata(group), self.keys.mutex(group), self.keys.tombstone(group)];
        let reply = self.run(&SCRIPTS.renew_leases, &keys.each_ref().map(String::as_str), &arguments).await;
        let outcome = match reply.map(reply::parse_renewal) {
            Ok(Ok(Some(now))) => {
                let version = update.map_or_else(|| expected.clone(), |update| update.version);
                RenewOutcome::Applied { version, now }
            }
            Ok(Ok(None)) => RenewOutcome::Declined,
            Ok(Err(error)) | Err(CommandError::Unknown(error)) => RenewOutcome::Unknown(error),
            Err(failure) => RenewOutcome::NotApplied(failure.into_error()),
        };
        metrics::record_fast_path(&outcome);
        outcome
    }

    fn is_replicated(&self, group: &GroupKey) -> bool {
        let policy = &self.replication.policy;
        policy.minimum() > 0 || self.client.is_replicated(&self.keys.metadata(group), policy)
    }

    async fn replicas_confirm(&self, group: &GroupKey, max_wait: Duration) -> bool {
        let key = self.keys.metadata(group);
        let deadline = Instant::now() + self.command_timeout;
        let marker = self.replication.marker(&key);
        matches!(self.replication.commit(&self.client, &key, marker, max_wait, deadline).await, Ok((_, None)))
    }

    fn replicated_masters(&self) -> Vec<ReplicatedMaster> {
        self.client.replicated_masters(&self.replication.policy)
    }

    /// Pipelines the commit with `WAIT`.
    async fn commit_replicated(
        &self,
        group: &GroupKey,
        token: &MutexToken,
        expected: &StoreVersion,
        write: &Write,
        max_wait: Duration,
    ) -> (WriteOutcome, Option<ReplicaShortfall>) {
        let call = CommitCall::new(self, group, token, expected, write);
        let started = Instant::now();
        let deadline = started + self.command_timeout;
        let send = |script| self.replication.commit(&self.client, &call.keys[0], script, max_wait, deadline);
        let by_hash = script_call("EVALSHA", &SCRIPTS.commit.sha, &call.keys(), &call.arguments);
        let span = metrics::span("commit_replicated", &call.keys[0]);
        let mut reply = send(by_hash).instrument(span.clone()).await;
        if matches!(&reply, Err(CommandError::Rejected(server_error)) if server_error.code == "NOSCRIPT") {
            metrics::script_resent(SCRIPTS.commit.name);
            let by_text = script_call("EVAL", SCRIPTS.commit.source, &call.keys(), &call.arguments);
            reply = send(by_text).instrument(span).await;
        }
        metrics::record_latency("commit_replicated", started.elapsed());
        let (reply, shortfall) = match reply {
            Ok((value, shortfall)) => (Ok(value), shortfall),
            Err(error) => {
                let error = self.diagnose(error, &call.keys()).await;
                (Err(error), Some(ReplicaShortfall::unknown(self.replication.policy.minimum().max(1))))
            }
        };
        let outcome = self.write_outcome(reply, &call.keys[1], call.version);
        metrics::record_write(Operation::of(&write.kind), &outcome);
        (outcome, shortfall)
    }

    async fn unlock(&self, group: &GroupKey, token: &MutexToken) -> Result<(), StoreError> {
        self.release_mutex(&self.keys.mutex(group), token).await
    }

    async fn extend_lock(&self, group: &GroupKey, token: &MutexToken) -> Result<bool, StoreError> {
        self.renew_mutex(&self.keys.mutex(group), token).await
    }

    async fn create(
        &self,
        group: &GroupKey,
        token: &MutexToken,
        tombstone: Option<&Tombstone>,
        write: &Write,
    ) -> WriteOutcome {
        if !matches!(write.kind, WriteKind::Full { .. }) {
            return WriteOutcome::NotApplied(partial_create());
        }
        let metadata = self.keys.metadata(group);
        let mutex = self.keys.mutex(group);
        let update = HashUpdate::new(&initial_version(tombstone), write);
        let read = if tombstone.is_some() { "1" } else { "0" };
        let identity = tombstone_fields(tombstone.unwrap_or(&Tombstone::default()));
        let history = write.history.as_deref().unwrap_or_default();
        let mut arguments: Vec<&str> = vec![token.as_str(), &self.mutex_ttl, history, read];
        arguments.extend(identity.iter().take(TOMBSTONE_IDENTITY_LEN).map(|(_, text)| text.as_str()));
        arguments.extend(update.set.iter().flat_map(|(name, text)| [name.as_ref(), text.as_ref()]));
        let keys = [metadata.as_str(), &mutex, &self.keys.history(group), &self.keys.tombstone(group)];
        let reply = self.run(&SCRIPTS.create, &keys, &arguments).await;
        let outcome = self.write_outcome(reply, &mutex, update.version);
        metrics::record_write(Operation::Create, &outcome);
        outcome
    }

    async fn delete(
        &self,
        group: &GroupKey,
        token: &MutexToken,
        expected: Option<&StoreVersion>,
        tombstone: &Tombstone,
    ) -> WriteOutcome {
        let metadata = self.keys.metadata(group);
        let mutex = self.keys.mutex(group);
        let checked = if expected.is_some() { "1" } else { "0" };
        let [revision, live_revision, write_id] = version_args(expected.unwrap_or(&StoreVersion::default()));
        let fields = tombstone_fields(tombstone);
        let mut arguments: Vec<&str> = vec![token.as_str(), checked, &revision, &live_revision, &write_id];
        arguments.extend(fields.iter().flat_map(|(name, text)| [*name, text.as_str()]));
        let keys = [metadata.as_str(), &mutex, &self.keys.history(group), &self.keys.tombstone(group)];
        let reply = self.run(&SCRIPTS.delete, &keys, &arguments).await;
        let outcome = self.write_outcome(reply, &mutex, StoreVersion::default());
        metrics::record_write(Operation::Delete, &outcome);
        outcome
    }

    async fn read(&self, group: &GroupKey) -> Result<ReadResult, StoreError> {
        let metadata = self.keys.metadata(group);
        let tombstone = self.keys.tombstone(group);
        let keys = [metadata.as_str(), &tombstone, &self.keys.mutex(group)];
        let reply = self.run(&SCRIPTS.read, &keys, &[&self.max_metadata_bytes]).await;
        reply::parse_read(reply.map_err(CommandError::into_error)?)
    }

    async fn read_version(&self, group: &GroupKey) -> Result<Option<StoreVersion>, StoreError> {
        const FIELDS: [&str; 3] = ["revision", "liveRevision", "writeId"];
        let metadata = self.keys.metadata(group);
        let command = redis::cmd("HMGET").arg(&metadata).arg(&FIELDS).to_owned();
        let values = self.run_command("read_version", &metadata, &command).await?;
        Ok(rsc_group_core::read_version(&reply::parse_hmget(&FIELDS, values)?).ok())
    }

    /// Reads a group's routing state without its members.
    async fn read_routing(&self, group: &GroupKey) -> Result<Option<RoutingState>, StoreError> {
        const NAME: &str = "read_routing";
        let key = self.keys.metadata(group);
        let commands = [
            redis::cmd("HMGET").arg(&key).arg(&ROUTING_FIELDS).to_owned(),
            // The length reveals most damage to the snapshot.
            redis::cmd("HSTRLEN").arg(&key).arg("aggregate").to_owned(),
        ];
        let started = Instant::now();
        let request =
            self.replication.pipeline(&self.client, &key, &commands, started + self.command_timeout);
        let replies = request.instrument(metrics::span(NAME, &key)).await;
        metrics::record_latency(NAME, started.elapsed());
        let mut replies = replies.map_err(|failure| failure.with_key(&key).into_error())?.into_iter();
        // After an error reply, the full read reports the cause.
        let Some(Ok(values)) = replies.next() else { return Ok(None) };
        let snapshot_len = match replies.next() {
            Some(Ok(length)) => reply::number(length)?,
            Some(Err(error)) => return Err(error.with_key(&key).into_error()),
            None => return Err(CommandError::missing_reply().into_error()),
        };
        Ok(load_routing(&reply::parse_hmget(&ROUTING_FIELDS, values)?, snapshot_len))
    }
}
