//! Deletes the acknowledged messages that follow a pending one.
//!
//! `XTRIM` stops at a shard's first pending message. A sweep lists the messages after it, oldest
//! first, and deletes those that no group needs. It keeps its position between passes, so that a
//! million pending messages are not listed again for the few acknowledged ones behind them. A second
//! sweep follows from the start, a little in each pass, and finds those that have been acknowledged
//! since. It takes the lead once it has caught up. That can take minutes in a long backlog, but a
//! backlog is worked off from its start. So whenever there are fewer pending messages than in the last
//! pass, a third sweep, the scout, starts over and passes as many pending messages as have gone.
//! Listing reads every payload, so neither of them runs while Redis still has as many pending entries
//! behind the first sweep as that one has counted.
//!
//! A sweep also remembers the keys of the pending messages that it has passed, because a key's older
//! messages must not outlive its newer ones. When such a key turns up with an acknowledged message,
//! there are two cases:
//!
//! - Its pending message has been acknowledged since. If that was its only message so far, the sweep
//!   deletes it too. Otherwise it keeps the key's messages, and goes back to the first in the next pass.
//! - It is still pending, so a consumer has handled the key out of order. The sweep *spares* all later
//!   messages of the key. That could fill Redis, so while memory is short it keeps only the newest one.
//!
//! A resize moves keys, so the pending message can be in another shard. The pass then names such keys in
//! [`KeyProtection::older_keys`], and a sweep spares their messages too. Once a spared key has lost its
//! protection, the sweep goes back to that key's first spared message.
//!
//! Each instance has its own sweeps, in memory. A new sweep is always safe, and only repeats work.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;

use rsc_protocol::Timestamp;
use rsc_protocol::monitoring::EntryId;
use rsc_store::{DeliveredMessage, MessageStore, StoreError, TrimScope};

/// Limits a sweep to about 10 MiB. Beyond it, a sweep stops unless memory is short.
const MAX_KEPT_KEYS: usize = 100_000;

/// All sweeps share it, so that they can compare their keys.
static KEY_HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// The rules by which a pass keeps a key's older messages from outliving its newer ones.
#[derive(Default)]
pub(super) struct KeyProtection {
    /// The hashes of the keys of which some shard still has a message from before a resize.
    pub(super) older_keys: HashSet<u64>,
    /// If so, a sweep spares nothing, and ignores the keys that it cannot remember.
    pub(super) is_memory_short: bool,
}

/// The sweeps of a shard.
#[derive(Default)]
pub(super) struct Sweeps {
    leader: Sweep,
    follower: Sweep,
    /// Whether the follower found no further message, so that it starts over in the next pass.
    is_follower_done: bool,
    /// The number of pending or spared messages that the follower may still pass in this pass.
    allowance: u64,
    scout: Sweep,
    /// The number of pending or spared messages that the scout may still pass.
    scout_allowance: u64,
    /// The pending entries of the shard's groups at the start of the last pass.
    last_pending: u64,
    behind_leader: BehindLeader,
}

/// The state in this pass of the messages that the leader has passed.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum BehindLeader {
    /// None of them has been acknowledged since.
    #[default]
    Unchanged,
    NotCounted,
    /// Some may have been acknowledged. `entries` are still pending, if they could be counted.
    Changed {
        entries: Option<u64>,
    },
}

impl Sweeps {
    /// Returns the message up to which only pending ones are left.
    pub(super) fn swept_until(&self) -> EntryId {
        let before_spared = self.leader.spared_keys.values().map(|key| key.before.last_id);
        before_spared.min().unwrap_or(self.leader.passed.last_id)
    }

    /// Returns whether it spares a key's messages only from a time in milliseconds, or from a later one.
    pub(super) fn spares_from(&self, time_ms: u64) -> bool {
        self.leader.spared_keys.values().any(|key| key.first_id.milliseconds >= time_ms)
    }

    /// Returns the number of messages that were pending when they were listed.
    pub(super) fn passed_pending(&self) -> u64 {
        self.leader.passed.pending
    }

    /// Returns the hashes of the keys that may have a pending message from before a time in milliseconds.
    pub(super) fn kept_keys_before(&self, before_ms: u64) -> impl Iterator<Item = u64> {
        let kept_keys = self.leader.kept_keys.iter();
        kept_keys.filter(move |(_, key)| key.first_pending.milliseconds < before_ms).map(|(hash, _)| *hash)
    }

    /// Returns the first pending message whose key did not fit among the kept ones.
    pub(super) fn key_limit_reached_at(&self) -> Option<EntryId> {
        self.leader.key_limit_reached_at
    }

    /// Returns whether acknowledged messages may be left behind the leader, for later passes to find.
    pub(super) fn is_searching(&self) -> bool {
        matches!(self.behind_leader, BehindLeader::Changed { .. })
    }

    /// Lets the follower pass `allowance` pending messages, and one more for each that is certain to
    /// have been acknowledged behind the leader. The shard's groups now have `pending` entries.
    pub(super) fn begin_pass(&mut self, pending: u64, allowance: u64) {
        self.allowance = allowance + self.passed_pending().saturating_sub(pending);
        if std::mem::take(&mut self.is_follower_done) {
            self.follower = Sweep::default();
        }
        let acknowledged = std::mem::replace(&mut self.last_pending, pending).saturating_sub(pending);
        if acknowledged > 0 {
            self.scout = Sweep::default();
            self.scout_allowance = self.scout_allowance.max(acknowledged);
        }
        self.leader.rewind();
        self.follower.rewind();
        self.behind_leader = BehindLeader::NotCounted;
    }

    /// Stops the follower and the scout if there is nothing that they could find.
    async fn count_behind_leader(
        &mut self,
        store: &dyn MessageStore,
        scope: &TrimScope,
    ) -> Result<(), StoreError> {
        let Passed { last_id, entries: passed, .. } = self.leader.passed;
        let entries = if passed == 0 { Some(0) } else { store.pending_until(scope, last_id).await? };
        if entries == Some(passed) {
            let leader = std::mem::take(&mut self.leader);
            *self = Sweeps { leader, last_pending: self.last_pending, ..Sweeps::default() };
        } else {
            self.behind_leader = BehindLeader::Changed { entries };
        }
        Ok(())
    }

    /// Returns whether the follower has passed every pending message that the leader has.
    fn has_follower_caught_up(&self, has_more: bool) -> bool {
        let follower = self.follower.passed;
        // The last messages that the leader passed are usually deleted, so the follower stops before them.
        let has_passed_all = matches!(
            self.behind_leader,
            BehindLeader::Changed { entries: Some(entries) } if follower.entries >= entries
        );
        follower.last_id >= self.leader.passed.last_id || (has_passed_all && !has_more)
    }

    /// Lists the next page, and deletes up to `limit` of its messages. Without the deadline
    /// `not_after`, it only counts them.
    pub(super) async fn advance(
        &mut self,
        store: &dyn MessageStore,
        scope: &TrimScope,
        limit: u64,
        not_after: Option<Timestamp>,
        protection: &KeyProtection,
    ) -> Result<Swept, StoreError> {
        if self.behind_leader == BehindLeader::NotCounted {
            self.count_behind_leader(store, scope).await?;
        }
        // The sweep with the oldest messages goes first.
        if self.scout_allowance > 0 && self.scout.passed.last_id < self.follower.passed.last_id {
            let kept_before = self.scout.passed.kept();
            let swept = self.scout.advance(store, scope, limit, not_after, protection).await?;
            let listed = self.scout.passed.kept().saturating_sub(kept_before);
            self.scout_allowance = if swept.more { self.scout_allowance.saturating_sub(listed) } else { 0 };
            return Ok(Swept { more: true, ..swept });
        }
        self.scout = Sweep::default();
        self.scout_allowance = 0;
        if self.allowance > 0 {
            let kept_before = self.follower.passed.kept();
            let swept = self.follower.advance(store, scope, limit, not_after, protection).await?;
            let listed = self.follower.passed.kept().saturating_sub(kept_before);
            self.allowance = self.allowance.saturating_sub(listed);
            if self.has_follower_caught_up(swept.more) {
                self.leader = std::mem::take(&mut self.follower);
                self.allowance = 0;
                return Ok(swept);
            }
            self.is_follower_done = !swept.more;
            if swept.more || swept.count > 0 {
                return Ok(Swept { more: true, ..swept });
            }
        }
        self.leader.advance(store, scope, limit, not_after, protection).await
    }
}

/// One walk through a shard.
#[derive(Default)]
struct Sweep {
    passed: Passed,
    /// By the hash of the key.
    kept_keys: HashMap<u64, KeptKey>,
    /// The first pending message for whose key `kept_keys` had no room.
    key_limit_reached_at: Option<EntryId>,
    /// By the hash of the key.
    spared_keys: HashMap<u64, SparedKey>,
    /// Where the next pass continues instead, because a kept key's message has been acknowledged.
    rewind_to: Option<Passed>,
    /// The messages that it has passed, but whose deletion has failed.
    undeleted: Vec<EntryId>,
}

/// The start of a shard that a sweep has listed.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Passed {
    last_id: EntryId,
    /// The number of its messages that were pending.
    pending: u64,
    /// Their pending entries in all groups.
    entries: u64,
    /// The number of its acknowledged messages that were spared.
    spared: u64,
}

impl Passed {
    fn kept(self) -> u64 {
        self.pending + self.spared
    }
}

/// A key of which a sweep has left acknowledged messages, because an older one is pending.
struct SparedKey {
    first_id: EntryId,
    /// The sweep's progress just before that message.
    before: Passed,
}

/// A key of which a sweep has passed a pending message.
struct KeptKey {
    first_pending: EntryId,
    /// The sweep's progress just before that message.
    before: Passed,
    /// Whether the sweep has passed further messages of the key that were pending or spared.
    has_more: bool,
    /// The acknowledged message that is kept while memory is short, because it is the key's newest.
    newest: Option<EntryId>,
}

/// The result of one page of a sweep.
pub(super) struct Swept {
    /// The number of messages deleted or counted.
    pub(super) count: u64,
    pub(super) more: bool,
}

impl Sweep {
    /// Goes back to the first message that is known to have been acknowledged since it was passed.
    fn rewind(&mut self) {
        if let Some(earlier) = self.rewind_to.take() {
            self.go_back_to(earlier);
        }
    }

    /// Goes back to the first spared message in `scope` whose key is no longer protected.
    fn release_spared_keys(&mut self, scope: &TrimScope, protection: &KeyProtection) {
        let released = self.spared_keys.iter().filter(|&(hash, key)| {
            // The pass finds the older keys stage by stage, so it cannot judge later messages yet.
            let is_in_scope = scope.before_ms.is_none_or(|before_ms| key.first_id.milliseconds < before_ms);
            let has_older = protection.older_keys.contains(hash) || self.is_kept_before(*hash, key.first_id);
            is_in_scope && (protection.is_memory_short || !has_older)
        });
        if let Some(earlier) = released.map(|(_, key)| key.before).min() {
            self.go_back_to(earlier);
        }
    }

    fn is_kept_before(&self, hash: u64, id: EntryId) -> bool {
        self.kept_keys.get(&hash).is_some_and(|key| key.first_pending < id)
    }

    fn go_back_to(&mut self, earlier: Passed) {
        self.passed = earlier;
        self.rewind_to.take_if(|other| other.last_id >= earlier.last_id);
        self.kept_keys.retain(|_, key| key.first_pending <= earlier.last_id);
        for key in self.kept_keys.values_mut() {
            key.newest.take_if(|newest| *newest > earlier.last_id);
        }
        self.key_limit_reached_at.take_if(|id| *id > earlier.last_id);
        self.spared_keys.retain(|_, key| key.first_id <= earlier.last_id);
    }

    async fn advance(
        &mut self,
        store: &dyn MessageStore,
        scope: &TrimScope,
        limit: u64,
        not_after: Option<Timestamp>,
        protection: &KeyProtection,
    ) -> Result<Swept, StoreError> {
        let mut more = true;
        let mut ids = std::mem::take(&mut self.undeleted);
        if ids.is_empty() {
            self.release_spared_keys(scope, protection);
            if self.is_stopped(protection) {
                return Ok(Swept { count: 0, more: false });
            }
            let page = store.list_delivered(scope, self.passed.last_id).await?;
            let finished = self.find_finished(store, scope, &page.messages).await?;
            ids = self.select(&page.messages, &finished, limit, protection);
            more = page.more || ids.len() as u64 >= limit;
        }
        let Some(not_after) = not_after.filter(|_| !ids.is_empty()) else {
            return Ok(Swept { count: ids.len() as u64, more });
        };
        match store.delete_acknowledged(scope, &ids, not_after).await {
            Ok(Some(count)) => Ok(Swept { count, more }),
            Ok(None) => {
                // The sweep has passed messages that still exist, and whose keys it has not kept.
                *self = Sweep::default();
                Ok(Swept { count: 0, more: true })
            }
            Err(error) => {
                self.undeleted = ids;
                Err(error)
            }
        }
    }

    fn is_stopped(&self, protection: &KeyProtection) -> bool {
        !protection.is_memory_short && self.key_limit_reached_at.is_some()
    }

    /// Returns the first pending messages that are no longer pending, for the kept keys that have an
    /// acknowledged message among `messages`.
    async fn find_finished(
        &self,
        store: &dyn MessageStore,
        scope: &TrimScope,
        messages: &[DeliveredMessage],
    ) -> Result<BTreeSet<EntryId>, StoreError> {
        let acknowledged = messages.iter().filter(|message| message.pending_entries == 0);
        let keys = acknowledged.filter_map(|message| self.kept_keys.get(&hash_of(message)?));
        let mut ids: BTreeSet<EntryId> = keys.map(|key| key.first_pending).collect();
        if !ids.is_empty() {
            for id in store.still_pending(scope, &Vec::from_iter(ids.iter().copied())).await? {
                ids.remove(&id);
            }
        }
        Ok(ids)
    }

    /// Passes `messages` until `limit` can be deleted, and returns those in ascending order.
    fn select(
        &mut self,
        messages: &[DeliveredMessage],
        finished: &BTreeSet<EntryId>,
        limit: u64,
        protection: &KeyProtection,
    ) -> Vec<EntryId> {
        let mut ids = Vec::new();
        for message in messages {
            if ids.len() as u64 >= limit || self.is_stopped(protection) {
                break;
            }
            if message.pending_entries > 0 {
                self.keep(message);
            } else {
                self.pass_acknowledged(message, finished, protection, &mut ids);
            }
            self.passed.last_id = message.id;
        }
        ids.sort_unstable();
        ids
    }

    fn keep(&mut self, message: &DeliveredMessage) {
        if let Some(hash) = hash_of(message) {
            if let Some(key) = self.kept_keys.get_mut(&hash) {
                key.has_more = true;
            } else if self.kept_keys.len() < MAX_KEPT_KEYS {
                let key =
                    KeptKey { first_pending: message.id, before: self.passed, has_more: false, newest: None };
                self.kept_keys.insert(hash, key);
            } else {
                self.key_limit_reached_at.get_or_insert(message.id);
            }
        }
        self.passed.pending += 1;
        self.passed.entries += message.pending_entries;
    }

    /// Adds the messages to `deletable` that can go now that `message` is known to be acknowledged.
    fn pass_acknowledged(
        &mut self,
        message: &DeliveredMessage,
        finished: &BTreeSet<EntryId>,
        protection: &KeyProtection,
        deletable: &mut Vec<EntryId>,
    ) {
        let Some(hash) = hash_of(message) else { return deletable.push(message.id) };
        if protection.older_keys.contains(&hash) {
            return self.spare(hash, message.id);
        }
        let Entry::Occupied(mut kept) = self.kept_keys.entry(hash) else { return deletable.push(message.id) };
        let key = kept.get_mut();
        let is_still_pending = !finished.contains(&key.first_pending);
        if is_still_pending && protection.is_memory_short {
            deletable.extend(key.newest.replace(message.id));
        } else if is_still_pending {
            self.spare(hash, message.id);
        } else if key.has_more {
            self.rewind_to = Some(self.rewind_to.map_or(key.before, |other| other.min(key.before)));
        } else {
            deletable.extend([key.first_pending, message.id]);
            deletable.extend(key.newest);
            kept.remove();
        }
    }

    fn spare(&mut self, hash: u64, id: EntryId) {
        if let Some(key) = self.kept_keys.get_mut(&hash) {
            key.has_more = true;
        }
        self.spared_keys.entry(hash).or_insert(SparedKey { first_id: id, before: self.passed });
        self.passed.spared += 1;
    }
}

fn hash_of(message: &DeliveredMessage) -> Option<u64> {
    message.key.as_ref().map(|key| KEY_HASHER.hash_one(key))
}
