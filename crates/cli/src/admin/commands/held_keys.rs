//! Decides when a resize waits only for held keys, and names them for `rsc scale --wait`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rsc_protocol::ordering::OrderStatus;
use rsc_protocol::pending::{KeyState, PendingKey, PendingResponse};
use rsc_protocol::resize::{DrainWait, MigrationResponse, MigrationState};
use rsc_protocol::{ShardSet, Timestamp};
use serde::Serialize;

use super::pending::key_text;
use crate::admin::api::client::{Client, monitoring_path};
use crate::admin::output::format::{quoted, wire_name};

/// The held keys must not change for this long, so that a resize that is about to complete is awaited.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// More held keys than this are an ordinary backlog for as long as their messages become fewer.
const FEW_KEYS: usize = 10;

/// The state of a resize in the groups of its stream.
#[derive(Default)]
pub(super) struct ResizeStatus {
    /// Each group's copy of the migration.
    pub(super) migrations: Vec<MigrationResponse>,
    /// Each group's key order, by name.
    pub(super) groups: BTreeMap<String, OrderStatus>,
}

/// The figures that change while a group works through its older messages.
#[derive(Debug, PartialEq, Eq)]
struct Remainder {
    keys: usize,
    /// Zero if few keys are held: one slow key does not keep the others from flowing.
    messages: u64,
}

/// Notices that only held keys have been left for [`SETTLE_TIME`].
#[derive(Default)]
pub(super) struct Settling {
    remainders: Vec<Remainder>,
    since: Option<Instant>,
}

/// A key that a group has yet to finish, as an element of `heldKeys`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NamedKey {
    pub(super) consumer_group: String,
    #[serde(flatten)]
    message: PendingKey,
}

/// Returns whether a group is still working on the messages from before a resize, which has then not ended.
pub(super) fn is_finishing(status: &OrderStatus) -> bool {
    status.has_consumers && status.next_epoch.is_some()
}

impl ResizeStatus {
    /// Returns whether the migration has finished, and no group with consumers waits.
    pub(super) fn is_complete(&self) -> bool {
        self.migrations.iter().all(|row| row.state.is_terminal()) && !self.groups.values().any(is_finishing)
    }

    /// Returns the number of held keys, counted once per group.
    pub(super) fn held_key_count(&self) -> usize {
        self.groups.values().map(|status| status.held_key_count).sum()
    }

    /// Returns the backlogs in the removed shards, with their shards. Each copy repeats them.
    pub(super) fn drain_waits(&self) -> impl Iterator<Item = (u32, &DrainWait)> {
        let shards = self.migrations.iter().flat_map(|row| &row.drain);
        shards.flat_map(|shard| shard.waits_for.iter().map(|wait| (shard.shard_index, wait)))
    }

    /// Returns whether all keys flow but held ones, and the migration waits for nothing else.
    fn waits_only_for_keys(&self, now: Timestamp) -> bool {
        let flows = |status: &OrderStatus| !status.has_consumers || status.wait_cause.is_none();
        let has_published = |row: &MigrationResponse| match row.state {
            MigrationState::Deprecated | MigrationState::RolledBack => true,
            MigrationState::RollingBack => row.drain.iter().any(|shard| !shard.empty),
            MigrationState::Draining => {
                row.drain.iter().any(|shard| !shard.empty) && row.deprecated_after.is_none_or(|at| at <= now)
            }
            _ => false,
        };
        // A group that has given up key order holds no key, but a blocked one stays pending.
        let is_for_keys = |wait: &DrainWait| {
            let status = self.groups.get(&wait.consumer_group).filter(|_| wait.coordinated);
            status
                .is_some_and(|status| status.has_consumers && (status.held_key_count > 0 || wait.pending > 0))
        };
        self.groups.values().all(flows)
            && self.migrations.iter().all(has_published)
            && self.drain_waits().all(|(_, wait)| is_for_keys(wait))
    }

    fn remainder(&self, group: &str, status: &OrderStatus) -> Remainder {
        let keys = status.held_key_count;
        if (1..=FEW_KEYS).contains(&keys) {
            return Remainder { keys, messages: 0 };
        }
        let waits = self.drain_waits().map(|(_, wait)| wait).filter(|wait| wait.consumer_group == group);
        let undrained = waits.map(|wait| wait.undelivered.saturating_add(wait.pending));
        let older = status.waiting_for.iter().map(|shard| shard.remaining);
        Remainder { keys, messages: undrained.chain(older).fold(0, u64::saturating_add) }
    }

    /// Returns whether `group` holds many keys and has more messages left than are counted, so that its
    /// progress would not show.
    fn has_uncounted_backlog(&self, group: &str, status: &OrderStatus) -> bool {
        let mut waits = self.drain_waits().map(|(_, wait)| wait).filter(|wait| wait.consumer_group == group);
        let is_uncounted = waits.any(|wait| wait.undelivered_is_at_least)
            || status.waiting_for.iter().any(|shard| shard.remaining_is_at_least);
        status.held_key_count > FEW_KEYS && is_uncounted
    }

    /// Returns the removed shards that `group` has not drained.
    fn undrained_shards(&self, group: &str) -> ShardSet {
        let waits = self.drain_waits().filter(|(_, wait)| wait.consumer_group == group);
        waits.map(|(shard, _)| shard).collect()
    }

    /// Returns the groups with consumers that have held keys or a backlog in a removed shard.
    pub(super) fn unfinished_groups(&self) -> impl Iterator<Item = &str> {
        let is_unfinished = |(name, status): &(&String, &OrderStatus)| {
            status.has_consumers && (status.held_key_count > 0 || !self.undrained_shards(name).is_empty())
        };
        self.groups.iter().filter(is_unfinished).map(|(name, _)| name.as_str())
    }

    /// Fetches the keys that are left. Best effort, because it requires the `MESSAGES` role.
    pub(super) async fn name_keys(&self, client: &Client, stream: &str) -> Vec<NamedKey> {
        let mut named = Vec::new();
        for group in self.unfinished_groups() {
            let path = monitoring_path(stream, group, &["pending"]);
            let mut pending: PendingResponse = client.fetch(&path).await.unwrap_or_default();
            // A key's blocked message says more than the newer one that waits for it.
            pending.keys.sort_by_key(|row| (row.state == KeyState::Held, row.id));
            let undrained = self.undrained_shards(group);
            let mut seen = BTreeSet::new();
            for message in pending.keys {
                let is_left = message.is_held || undrained.contains(message.shard_index);
                if is_left && seen.insert(key_text(&message)) {
                    named.push(NamedKey { consumer_group: group.to_owned(), message });
                }
            }
        }
        named
    }
}

impl Settling {
    /// Takes the latest status, and returns whether it is time to stop waiting.
    pub(super) fn observe(&mut self, status: &ResizeStatus, now: Timestamp) -> bool {
        let consumed = status.groups.iter().filter(|(_, group)| group.has_consumers);
        let has_backlog = consumed.clone().any(|(name, group)| status.has_uncounted_backlog(name, group));
        if has_backlog || !status.waits_only_for_keys(now) {
            self.since = None;
            return false;
        }
        let remainders: Vec<_> = consumed.map(|(name, group)| status.remainder(name, group)).collect();
        if remainders != self.remainders {
            self.remainders = remainders;
            self.since = None;
        }
        self.since.get_or_insert_with(Instant::now).elapsed() >= SETTLE_TIME
    }
}

impl NamedKey {
    /// Describes the key and its first unfinished message. The text is not escaped.
    pub(super) fn describe(&self) -> String {
        let PendingKey { id, shard_index, state, .. } = &self.message;
        let key = self
            .message
            .key
            .as_ref()
            .map_or("no key".to_owned(), |key| format!("key {}", quoted(key.as_ref())));
        let state = match state {
            KeyState::Unknown => "pending".to_owned(),
            state => wire_name(state).to_lowercase(),
        };
        format!("{key}: message {id} in shard {shard_index} is {state}")
    }
}
