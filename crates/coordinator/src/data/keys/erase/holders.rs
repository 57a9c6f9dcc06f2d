//! Has the groups let go of pending messages, and then deletes them.
//!
//! A pending message may be in a consumer's memory. Only the shard's owner can drop it there, so it gets a
//! request. The coordinator acknowledges the message itself only in a shard that is free.
//!
//! A call keeps its message pending until it ends, also after its timeout. If another client acknowledges the
//! message meanwhile, only the owner's report shows the call.

use std::collections::BTreeSet;
use std::time::Duration;

use rsc_actors::error::Result;
use rsc_actors::storage::retained;
use rsc_group_core::{Group, ShardSet};
use rsc_protocol::erasure::ErasureHolder;
use rsc_protocol::key_requests::{BacklogRequest, Disposal, KeyRequest};
use rsc_protocol::keys::fence_key;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::{ErrorCode, GroupKey, shell_command};
use rsc_store::{PendingIn, ReadResult};
use tokio::time::Instant;

use super::matching::Match;
use super::{Source, Step};
use crate::data::keys::requests::{MAX_DURATION, MAX_LIST_BYTES, POLL_INTERVAL, follows_requests};
use crate::data::stream::failed;
use crate::stream::groups::load_group;

/// How long a page waits while no group lets go of a message. An owner reads its requests once per second,
/// and then waits for the key's running call.
const MAX_STALL: Duration = Duration::from_secs(10);
const MAX_LISTED_HOLDERS: usize = 100;

/// The consumers that may have the pending messages of a Redis consumer group.
enum Consumers {
    /// The shard is free, or the group's last members are gone with it.
    Gone,
    /// The members of a group that was deleted while they had leases or retained keys.
    FormerMembers,
    /// The members of a group, in this shard.
    Members(Box<Group>, u32),
    /// Another application, or the members of a group whose metadata is unusable.
    Unknown,
}

impl Step {
    /// Deletes `matches`, which must not be empty. Returns how many of them remain.
    pub(super) async fn erase(&self, source: &Source, matches: &[Match]) -> Result<usize> {
        let key = source.key(&self.prefix);
        let fence = match source {
            Source::Shard(shard) => Some(fence_key(&self.prefix, *shard)),
            Source::DeadLetters(_) => None,
        };
        let mut ids: Vec<EntryId> = matches.iter().map(|found| found.id).collect();
        let mut free: Vec<PendingIn> = Vec::new();
        let mut progress_at = Instant::now();
        loop {
            let mut kept = self.acknowledged_in_calls(source, &ids).await?;
            let is_in_no_call = |id: &EntryId| kept.iter().all(|group| !group.ids.contains(id));
            let deletable: Vec<EntryId> = ids.iter().copied().filter(is_in_no_call).collect();
            if !deletable.is_empty() {
                let store = self.data.storage.messages()?;
                let pending = store.erase(&key, fence.as_deref(), &deletable, &free).await;
                kept.extend(pending.map_err(failed("erase messages", &key))?);
            }
            let kept_ids: BTreeSet<EntryId> = kept.iter().flat_map(|group| &group.ids).copied().collect();
            if kept_ids.is_empty() {
                return Ok(0);
            }
            if kept_ids.len() < ids.len() {
                progress_at = Instant::now();
            }
            ids = kept_ids.into_iter().collect();

            free.clear();
            let mut holders = Vec::new();
            for pending in kept {
                let consumers = self.consumers_of(source, &pending.consumer_group).await?;
                if let Consumers::Members(group, shard) = &consumers {
                    let requests = self.requests_for(matches, &pending.ids);
                    // Those that find no room are sent again in the next round.
                    self.data.add_requests(&group.key, *shard, &requests, MAX_LIST_BYTES).await?;
                }
                match consumers {
                    Consumers::Gone => free.push(pending),
                    _ => holders.push((pending, consumers)),
                }
            }
            // A call that runs for an hour must not delay each page that has a later message of its key.
            let is_known = free.is_empty()
                && holders.iter().all(|(pending, _)| self.is_listed(&key, &pending.consumer_group));
            let is_late = self.data.must_stop(self.deadline + MAX_DURATION);
            if is_known || is_late || progress_at.elapsed() >= MAX_STALL {
                for (pending, consumers) in &holders {
                    self.list_holder(source, pending, consumers).await?;
                }
                return Ok(ids.len());
            }
            if free.is_empty() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Returns those of `ids` that a group has acknowledged, although its owner still reports a call for them.
    async fn acknowledged_in_calls(&self, source: &Source, ids: &[EntryId]) -> Result<Vec<PendingIn>> {
        let Source::Shard(shard) = *source else { return Ok(Vec::new()) };
        let mut in_calls = Vec::new();
        for key in &self.groups {
            let view = self.data.storage.messages()?.pending(key, shard, ids).await;
            let view = view.map_err(failed("read pending messages", &self.prefix))?;
            let Some(report) = view.report else { continue };
            let mut running = ids.to_vec();
            running.retain(|id| {
                !view.entries.contains_key(id)
                    && report.keys.iter().any(|row| row.id == *id && row.state.is_in_handler())
            });
            if running.is_empty() {
                continue;
            }
            // A former owner's last report stays, whatever has become of its calls.
            let name = key.consumer_group();
            let Consumers::Members(group, _) = self.consumers_of(source, name).await? else { continue };
            let owner = group.owners().get(&shard).copied();
            if owner.is_some_and(|owner| report.is_from(owner, group.instance_id_of(owner))) {
                in_calls.push(PendingIn { consumer_group: name.to_owned(), owner: Vec::new(), ids: running });
            }
        }
        Ok(in_calls)
    }

    /// The caller must have read the group's owner from the fence before this.
    async fn consumers_of(&self, source: &Source, name: &str) -> Result<Consumers> {
        let (Source::Shard(shard), Ok(key)) = (source, GroupKey::new(&self.prefix, name)) else {
            return Ok(Consumers::Unknown);
        };
        let group = match load_group(&self.data.catalog, &key).await {
            Ok(group) => group,
            Err(error) if error.code == ErrorCode::GroupNotFound && self.stream.keys.has_group(name) => {
                return self.consumers_of_deleted(&key, *shard).await;
            }
            Err(error) if error.code == ErrorCode::RedisUnavailable => return Err(error),
            Err(_) => return Ok(Consumers::Unknown),
        };
        let is_free = retained::are_free(&self.data.storage, &group, &ShardSet::from_iter([*shard])).await;
        if is_free.map_err(failed("read retained keys", &self.prefix))? {
            return Ok(Consumers::Gone);
        }
        Ok(Consumers::Members(Box::new(group), *shard))
    }

    async fn consumers_of_deleted(&self, group: &GroupKey, shard: u32) -> Result<Consumers> {
        let storage = &self.data.storage;
        let failed = failed("read a deleted group", &self.prefix);
        let has_lease = match storage.store.read(group).await.map_err(&failed)? {
            ReadResult::Missing { tombstone, now } => {
                tombstone.is_some_and(|stored| stored.reading_until > now)
            }
            // It has been created again.
            _ => true,
        };
        let retained = retained::poll_all(storage, group, &ShardSet::from_iter([shard])).await;
        let is_free = !has_lease && retained.map_err(&failed)?.is_empty();
        Ok(if is_free { Consumers::Gone } else { Consumers::FormerMembers })
    }

    /// Returns the requests that make an owner let go of the `pending` ones among `matches`.
    ///
    /// A discard also covers the key's later pages, so none of their messages starts meanwhile. Where it would
    /// cover too much, or the owner may not know the key, the message becomes a dead letter, which is erased
    /// in turn.
    fn requests_for(&self, matches: &[Match], pending: &[EntryId]) -> Vec<KeyRequest> {
        let request_for = |found: &Match| match found.backlog_end {
            Some(last_id) => KeyRequest::SkipBacklog(BacklogRequest {
                key: found.key.clone(),
                last_id,
                disposal: Disposal::Discard,
                cancels_call: false,
            }),
            None => KeyRequest::Skip { id: found.id, requester: self.requester.clone() },
        };
        let pending_matches = matches.iter().filter(|found| pending.binary_search(&found.id).is_ok());
        pending_matches.map(request_for).collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn is_listed(&self, stream_key: &str, consumer_group: &str) -> bool {
        let progress = self.progress.lock();
        let mut listed = progress.result.holders.iter();
        listed.any(|holder| holder.stream_key == stream_key && holder.consumer_group == consumer_group)
    }

    async fn list_holder(&self, source: &Source, pending: &PendingIn, consumers: &Consumers) -> Result<()> {
        let Some(&oldest) = pending.ids.first() else { return Ok(()) };
        let stream_key = source.key(&self.prefix);
        if self.is_listed(&stream_key, &pending.consumer_group) {
            return Ok(());
        }
        let (id, cause) = match consumers {
            Consumers::Members(group, shard) => match self.find_call(group, *shard, &pending.ids).await? {
                Some((id, member)) => {
                    (id, format!("a call is still running in member {member:?}; wait for it"))
                }
                None => (oldest, self.why_owner_keeps(group, *shard).await?),
            },
            Consumers::FormerMembers => {
                let cause =
                    "the group is deleted, but its members may still be running; wait for their leases";
                (oldest, cause.to_owned())
            }
            Consumers::Gone | Consumers::Unknown => {
                let cause = "its consumers cannot be told, because the coordinator does not manage the group or \
                             cannot read its metadata; have them acknowledge the messages";
                (oldest, cause.to_owned())
            }
        };
        let shard_index = match source {
            Source::Shard(shard) => Some(*shard),
            Source::DeadLetters(_) => None,
        };
        let consumer_group = pending.consumer_group.clone();
        let mut progress = self.progress.lock();
        let holders = &mut progress.result.holders;
        if holders.len() < MAX_LISTED_HOLDERS {
            holders.push(ErasureHolder { stream_key, shard_index, consumer_group, id, cause });
        }
        Ok(())
    }

    /// Returns one of `ids` that is in a handler, and the member that runs it.
    async fn find_call(
        &self,
        group: &Group,
        shard: u32,
        ids: &[EntryId],
    ) -> Result<Option<(EntryId, String)>> {
        // The owner reports a retained key as running too, although the call is in a former owner.
        let records = retained::poll(&self.data.storage, &group.key, shard).await;
        let records = records.map_err(failed("read retained keys", &self.prefix))?;
        for (record, key) in records.running() {
            if let Some(id) = key.ids.iter().find(|id| ids.contains(id)) {
                return Ok(Some((*id, record.member_id.clone())));
            }
        }
        let Some(owner) = group.owners().get(&shard).copied() else { return Ok(None) };
        let report = self.data.storage.messages()?.blocked(&group.key, shard).await;
        let report = report.map_err(failed("read blocked keys", &self.prefix))?;
        let report = report.filter(|report| report.is_from(owner, group.instance_id_of(owner)));
        let rows = report.map(|report| report.keys).unwrap_or_default();
        let running = rows.iter().find(|row| row.state.is_in_handler() && ids.contains(&row.id));
        Ok(running.map(|row| (row.id, owner.to_owned())))
    }

    /// Returns the cause for pending messages of which none is known to be in a handler.
    async fn why_owner_keeps(&self, group: &Group, shard: u32) -> Result<String> {
        let Some(owner) = group.owners().get(&shard).copied() else {
            return Ok("a call may still be running in the shard's former owner; wait for it".to_owned());
        };
        // Only the report is needed, so any key will do.
        let report = self.data.read_key_view(&group.key, shard, b"").await?.report;
        if !follows_requests(group, owner, report.as_ref()) {
            return Ok(format!(
                "member {owner:?} cannot be told, because its client follows no requests; stop it"
            ));
        }
        let command = shell_command("pending", &[self.prefix.as_str(), group.key.consumer_group()], "");
        Ok(format!("member {owner:?} has not dropped the messages; see {command}"))
    }
}
