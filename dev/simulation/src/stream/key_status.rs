//! Checks that a key whose message waits for long is never `OK`.
//!
//! The consumers' reports and the coordinator's reading of them are production code.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rsc_coordinator::KeyViews;
use rsc_group_core::Group;
use rsc_protocol::hash::{key_hash, shard_of};
use rsc_protocol::key_list::page_of;
use rsc_protocol::key_operations::LATE_AFTER_MS;
use rsc_protocol::monitoring::FieldText;
use rsc_protocol::pending::KeyState;
use rsc_protocol::retained::RetainedKeys;
use rsc_store::KeyView;

use super::consumer::Session;
use super::fences::entry_id;
use super::world::StreamWorld;
use crate::common::actor::ActorWorld;

const CHECK_INTERVAL_MS: i64 = 1_000;
/// For how long the key of a late message may be `OK`. A short call and a report's delay fit into it.
const MAX_OK_MS: i64 = 4_000;

#[derive(Debug, Default)]
pub(crate) struct StatusCheck {
    /// The last message ID at the time of each check. The model's IDs are not times.
    last_ids: BTreeMap<i64, u64>,
    /// Since when the key of a late message has been `OK`, by group and message ID.
    ok_since: BTreeMap<(usize, u64), i64>,
    /// Until when a consumer has a request that is slow or lost, by its index.
    delayed_until: BTreeMap<usize, i64>,
    /// The groups that have lost a seek, and so cannot know that they replay the shards of an older layout.
    pub(super) exempt_groups: BTreeSet<usize>,
}

impl StreamWorld {
    /// Notes how long a consumer's request takes, because its next report may have to wait for it.
    pub(crate) fn observe_request_time(&mut self, consumer: usize, time: i64) {
        if time > 2 * self.params.latency {
            let until = self.statuses.delayed_until.entry(consumer).or_default();
            *until = (self.now + time + CHECK_INTERVAL_MS).max(*until);
        }
    }

    /// Asks for the status of every key that has a late message, if a check is due.
    pub(crate) fn check_key_statuses(&mut self) {
        let last_ids = &mut self.statuses.last_ids;
        if last_ids.last_key_value().is_some_and(|(at, _)| self.now < at + CHECK_INTERVAL_MS) {
            return;
        }
        last_ids.insert(self.now, self.streams.last_id);
        let Some((_, &last_late)) = last_ids.range(..=self.now - LATE_AFTER_MS.cast_signed()).next_back()
        else {
            return;
        };

        let earlier = std::mem::take(&mut self.statuses.ok_since);
        for group in 0..self.groups.len() {
            if self.statuses.exempt_groups.contains(&group) {
                continue;
            }
            let Some(stored) = self.groups[group].redis.stored.clone() else { continue };
            for (key, id) in self.oldest_late_messages(group, &stored.group, last_late) {
                self.counts.statuses_checked += 1;
                if self.key_state(group, &stored.group, &key, last_late) != KeyState::Ok {
                    continue;
                }
                let since = earlier.get(&(group, id)).copied().unwrap_or(self.now);
                self.statuses.ok_since.insert((group, id), since);
                if self.now - since > MAX_OK_MS {
                    let name = &stored.group.key;
                    self.report_violation(format!(
                        "waiting-key-is-not-ok: message {id} waits in {name}, but its key has been OK since {since}"
                    ));
                }
            }
        }
    }

    /// Returns the oldest unfinished message up to `last_late` of each key.
    fn oldest_late_messages(&self, group: usize, metadata: &Group, last_late: u64) -> Vec<(FieldText, u64)> {
        let owners = metadata.owners();
        // Redis can lose the resize that has routed a message.
        let has_known_layout = |id: &&u64| {
            self.streams.stamps.get(id).is_none_or(|epoch| *epoch <= metadata.ordering.layout.epoch)
        };
        let mut oldest: BTreeMap<&Vec<u8>, u64> = BTreeMap::new();
        for shard in metadata.read_set().iter() {
            let Some(cursor) = self.streams.group(shard, group) else { continue };
            // Redis shows an unread message whatever has become of the owner.
            let is_reported = owners.get(&shard).is_none_or(|owner| self.can_report(group, shard, owner));
            let is_waiting =
                |id: &&u64| **id > cursor.delivered || (is_reported && cursor.pending.contains_key(id));
            let late = self.streams.keys[&shard].messages.iter().take_while(|id| **id <= last_late);
            for id in late.filter(is_waiting).filter(has_known_layout) {
                let Some(key) = self.streams.partition_keys.get(id) else { continue };
                // Only a read reveals that a plain producer has written the key to another shard.
                let is_misrouted = !self.streams.stamps.contains_key(id)
                    && shard_of(key, metadata.shard_count) != Some(shard);
                if *id <= cursor.delivered || !is_misrouted {
                    oldest.entry(key).or_insert(*id);
                }
            }
        }
        oldest.into_iter().map(|(key, id)| (FieldText(key.clone()), id)).collect()
    }

    /// Returns the state that the coordinator would report for a key.
    fn key_state(&self, group: usize, metadata: &Group, key: &FieldText, last_late: u64) -> KeyState {
        let view_of = |shard| (shard, self.key_view(group, shard, &key.0, last_late).unwrap_or_default());
        let views = KeyViews(metadata.read_set().iter().map(view_of).collect());
        views.status(metadata, key).state
    }

    /// Returns whether nothing keeps the shard's `owner` from having a current report in Redis.
    fn can_report(&self, group: usize, shard: u32, owner: &str) -> bool {
        let is_intact =
            |session: &Session| session.shard == shard && session.lease.is_owned() && !session.has_lost_state;
        self.live_consumers().any(|(index, consumer)| {
            let process = self.process_of(index);
            let delayed_until = self.statuses.delayed_until.get(&index).copied().unwrap_or(0);
            consumer.group == group
                && consumer.options.core.member_id == owner
                && process.paused_until.max(process.offline_until).max(delayed_until) < self.now
                && consumer.sessions.values().any(is_intact)
        })
    }

    /// Runs `key_view.lua`, and reads the retained keys.
    fn key_view(
        &self,
        group: usize,
        shard: u32,
        key: &[u8],
        last_late: u64,
    ) -> Option<(KeyView, Arc<RetainedKeys>)> {
        let stream = self.streams.keys.get(&shard)?;
        let cursor = stream.groups.get(&group)?;
        let mut page = cursor.key_list.get(&page_of(Some(key_hash(key)))).cloned().unwrap_or_default();
        page.keys.retain(|row| row.is_key(key));
        let listed = page.keys.iter().map(|row| row.id);
        let pending: BTreeSet<_> =
            listed.filter(|id| cursor.pending.contains_key(&id.milliseconds)).collect();
        let first_unread = stream.messages.get(stream.messages.partition_point(|id| *id <= cursor.delivered));
        let view = KeyView {
            report: cursor.report.as_deref().cloned(),
            rows: page.keys,
            is_cut_short: page.is_cut_short,
            pending,
            newest_pending: cursor.pending.keys().next_back().copied().map(entry_id),
            backlog_requests: Vec::new(),
            late_until_ms: last_late,
            late_unread: first_unread.copied().filter(|id| *id <= last_late).map(entry_id),
        };
        Some((view, Arc::new(stream.retained.get(&group).cloned().unwrap_or_default())))
    }
}
