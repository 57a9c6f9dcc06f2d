//! Predicts which messages a redrive publishes out of order (protocol: "Dead letters").
//!
//! A redriven message goes to the end of its shard. It therefore follows every newer message of its key,
//! whether or not that has been handled yet, except those that are dead letters themselves.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use rsc_actors::error::Result;
use rsc_protocol::hash::shard_of;
use rsc_protocol::keys::{dead_letter_key, shard_key};
use rsc_protocol::monitoring::{EntryId, FieldText};
use rsc_protocol::ordering::ShardLayout;
use rsc_protocol::pending::shorten_key;
use rsc_protocol::streams::DeadLetterResponse;
use rsc_protocol::{GroupKey, envelope, pluralize};
use rsc_store::{DeadLetterChange, StreamMessage};

use super::DataOperations;
use super::dead_letters::selects;
use super::scan::{Budget, Scan};
use crate::stream::dead_letter::Parsed;

/// For reading the dead letters, and again for searching the shards.
const MAX_SEARCH_TIME: Duration = Duration::from_secs(10);
const MAX_CHECKED: usize = 10_000;
const MAX_NAMED_KEYS: usize = 20;

/// The dead letters for which the order is known.
#[derive(Default)]
pub(super) struct Prediction {
    in_order: u64,
    out_of_order: u64,
    keys: Vec<FieldText>,
}

/// A dead letter that the redrive covers.
struct Selected {
    key_hash: u64,
    shortened_key: FieldText,
    /// The shard that held the message before any earlier redrive.
    first_shard: u32,
    /// Its ID in that shard.
    first_id: EntryId,
    /// The shard that its key is routed to now.
    current_shard: u32,
}

struct Search<'a> {
    data: &'a DataOperations,
    group: &'a GroupKey,
    layout: ShardLayout,
    hasher: RandomState,
    /// In the order of the redrive.
    selected: Vec<Selected>,
    /// The places of the messages that have a dead letter, selected or not.
    dead: HashSet<(u32, EntryId)>,
    /// By key hash, the first ID of the newest message that the redriven ones will follow.
    newest: HashMap<u64, EntryId>,
    /// By shard, the oldest message that was read. No later one was trimmed or left unread.
    oldest_read: HashMap<u32, EntryId>,
    /// The places of dead-lettered messages that an earlier layout has routed, or that are copies. Newer
    /// messages of their keys can be outside the searched ranges.
    uncertain: HashSet<(u32, EntryId)>,
}

/// Searches the shards for messages that are newer than the dead letters that `change` selects.
pub(super) async fn predict(
    data: &DataOperations,
    group: &GroupKey,
    change: &DeadLetterChange,
) -> Result<Prediction> {
    let mut search = Search {
        data,
        group,
        layout: data.routing.of_stream(group.stream_prefix()).await?.layout,
        hasher: RandomState::new(),
        selected: Vec::new(),
        dead: HashSet::new(),
        newest: HashMap::new(),
        oldest_read: HashMap::new(),
        uncertain: HashSet::new(),
    };
    search.read_dead_letters(change).await?;
    search.read_shards().await?;
    Ok(search.finish())
}

impl Prediction {
    /// Adds the prediction to a response that has its `count`.
    pub(super) fn add_to(self, response: &mut DeadLetterResponse) {
        let unknown = response.count.saturating_sub(self.in_order + self.out_of_order);
        if self.out_of_order > 0 {
            response.warnings.push(format!(
                "{} will arrive out of order, after newer messages of the same key, so old values can \
                 overwrite new ones",
                pluralize(self.out_of_order, "message")
            ));
        }
        if unknown > 0 {
            response.warnings.push(format!(
                "{} may arrive out of order: newer messages of the same key could not be ruled out",
                pluralize(unknown, "message")
            ));
        }
        response.out_of_order = self.out_of_order;
        response.maybe_out_of_order = unknown;
        response.out_of_order_keys = self.keys;
    }
}

impl Search<'_> {
    async fn read_dead_letters(&mut self, change: &DeadLetterChange) -> Result<()> {
        let data = self.data;
        let key = dead_letter_key(self.group);
        let mut scan = Scan::oldest_first(&data.storage, &key, EntryId::MIN, EntryId::MAX);
        let mut budget = Budget::lasting(MAX_SEARCH_TIME);
        while !scan.is_complete() && !budget.is_spent() {
            for message in scan.next_page(&mut budget).await? {
                if let Some(parsed) = Parsed::of(self.group, &message) {
                    self.add_dead_letter(&parsed, selects(change, message.id, &parsed));
                }
            }
        }
        Ok(())
    }

    fn add_dead_letter(&mut self, parsed: &Parsed<'_>, is_selected: bool) {
        // Its order stays unknown, because the consumers may take its key from another field.
        let Some(key) = parsed.key else { return };
        let Some(source) = parsed.shard.zip(parsed.source_id) else { return };
        let first = parsed.redriven_from.map_or(source, |original| (original.shard_index, original.id));
        self.dead.extend([source, first]);
        if is_selected && self.selected.len() < MAX_CHECKED {
            self.selected.push(Selected {
                key_hash: self.hasher.hash_one(key),
                shortened_key: shorten_key(key),
                first_shard: first.0,
                first_id: first.1,
                current_shard: shard_of(key, self.layout.shard_count).unwrap_or(first.0),
            });
        }
    }

    /// Reads each shard backwards, until it has no key left that could still be in order.
    async fn read_shards(&mut self) -> Result<()> {
        let data = self.data;
        let mut by_shard: BTreeMap<u32, Vec<(u64, EntryId)>> = BTreeMap::new();
        for selected in &self.selected {
            self.newest.insert(selected.key_hash, EntryId::MIN);
            for shard in [selected.first_shard, selected.current_shard] {
                by_shard.entry(shard).or_default().push((selected.key_hash, selected.first_id));
            }
        }
        let mut budget = Budget::lasting(MAX_SEARCH_TIME);
        for (shard, mut undecided) in by_shard {
            let key = shard_key(self.group.stream_prefix(), shard);
            let lowest = undecided.iter().map(|(_, id)| *id).min().unwrap_or(EntryId::MIN);
            let mut scan = Scan::newest_first(&data.storage, &key, lowest);
            while !undecided.is_empty() && !scan.is_complete() && !budget.is_spent() {
                for message in scan.next_page(&mut budget).await? {
                    self.add_message(shard, &message);
                }
                undecided.retain(|(key_hash, id)| self.newest.get(key_hash) <= Some(id));
            }
        }
        Ok(())
    }

    fn add_message(&mut self, shard: u32, message: &StreamMessage) {
        self.oldest_read.insert(shard, message.id);
        let field = |name: &str| {
            let found = message.fields.iter().rfind(|(found, _)| found == name.as_bytes());
            found.map(|(_, value)| value.as_slice())
        };
        let place = (shard, message.id);
        if self.dead.contains(&place) {
            let is_outdated = |epoch: &[u8]| epoch != self.layout.epoch.to_string().as_bytes();
            if field(envelope::EPOCH).is_some_and(is_outdated) || field(envelope::ORIGINAL).is_some() {
                self.uncertain.insert(place);
            }
            return;
        }
        if field(envelope::ONLY_GROUP).is_some_and(|name| name != self.group.consumer_group().as_bytes()) {
            return;
        }
        let key_hash = field(envelope::KEY).map(|key| self.hasher.hash_one(key));
        if let Some(newest) = key_hash.and_then(|key_hash| self.newest.get_mut(&key_hash)) {
            let original = field(envelope::ORIGINAL)
                .and_then(|value| envelope::parse_original(self.group.stream_prefix(), value));
            *newest = original.map_or(message.id, |original| original.id).max(*newest);
        }
    }

    fn finish(mut self) -> Prediction {
        let mut prediction = Prediction::default();
        for selected in self.selected {
            let newest = self.newest.entry(selected.key_hash).or_insert(EntryId::MIN);
            let shard = selected.first_shard;
            let is_certain =
                shard == selected.current_shard && !self.uncertain.contains(&(shard, selected.first_id));
            let is_searched = self.oldest_read.get(&shard).is_some_and(|oldest| *oldest <= selected.first_id);
            if *newest > selected.first_id {
                prediction.out_of_order += 1;
                if prediction.keys.len() < MAX_NAMED_KEYS
                    && !prediction.keys.contains(&selected.shortened_key)
                {
                    prediction.keys.push(selected.shortened_key);
                }
            } else if is_searched && is_certain {
                prediction.in_order += 1;
            }
            // The key's later dead letters follow this one.
            *newest = selected.first_id.max(*newest);
        }
        prediction
    }
}
