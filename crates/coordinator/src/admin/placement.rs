//! Warns if a stream's shards lie unevenly on the masters of a Redis Cluster.
//!
//! A shard's slot is the CRC16 of its key, which gives similar keys neighbouring slots. No shard count suits
//! every stream name, so a better one is computed from the slots.

use std::collections::BTreeMap;

use rsc_actors::storage::Storage;
use rsc_protocol::keys::shard_key;

/// A master with this many times its share of the shards gets a warning.
const UNEVEN_LOAD: f64 = 2.0;
/// The suggested count gives no master more than this many times its share.
const EVEN_LOAD: f64 = 1.5;
/// The suggested count is a multiple of this, which 1, 2, 3, 4 or 6 consumers can share equally.
const COUNT_STEP: u32 = 12;

/// Warns if one master gets at least twice its share of `shard_count` shards. Sends no command.
pub(crate) fn warning(storage: &Storage, prefix: &str, shard_count: u32) -> Option<String> {
    // A count below the default was chosen on purpose.
    if shard_count < storage.settings.default_shard_count {
        return None;
    }
    let messages = storage.store.message_store()?;
    let master_of = |shard| messages.node_of(&shard_key(prefix, shard));
    describe(master_of, messages.master_count(), shard_count, storage.settings.max_shard_count)
}

fn describe(
    master_of: impl Fn(u32) -> Option<String>,
    masters: usize,
    shard_count: u32,
    max_shard_count: u32,
) -> Option<String> {
    let mut placement = Placement::on(masters);
    (0..shard_count).for_each(|shard| placement.add(master_of(shard)));
    if placement.highest_load() < UNEVEN_LOAD {
        return None;
    }
    let advice = match even_count(master_of, masters, max_shard_count) {
        Some(count) => format!("with {count} shards, no master has more than {EVEN_LOAD} times its share"),
        None => format!("no multiple of {COUNT_STEP} up to streams.max-shard-count spreads them evenly"),
    };
    Some(format!(
        "one of the {masters} Redis masters has {} of the {shard_count} shards, so a backlog takes {:.1} times \
         its share of that master's memory, and is refused sooner; {advice}",
        placement.most_shards(),
        placement.highest_load()
    ))
}

/// Returns the smallest multiple of [`COUNT_STEP`] that keeps every master within [`EVEN_LOAD`].
fn even_count(
    master_of: impl Fn(u32) -> Option<String>,
    masters: usize,
    max_shard_count: u32,
) -> Option<u32> {
    let mut placement = Placement::on(masters);
    for count in 1..=max_shard_count {
        placement.add(master_of(count - 1));
        if count.is_multiple_of(COUNT_STEP) && placement.highest_load() <= EVEN_LOAD {
            return Some(count);
        }
    }
    None
}

/// The number of a stream's shards on each master.
struct Placement {
    masters: usize,
    shard_count: u32,
    shards_by_master: BTreeMap<String, u32>,
}

impl Placement {
    fn on(masters: usize) -> Self {
        Placement { masters, shard_count: 0, shards_by_master: BTreeMap::new() }
    }

    /// Adds the next shard. `master` is `None` if its slot has none.
    fn add(&mut self, master: Option<String>) {
        self.shard_count += 1;
        if let Some(master) = master {
            *self.shards_by_master.entry(master).or_default() += 1;
        }
    }

    fn most_shards(&self) -> u32 {
        self.shards_by_master.values().copied().max().unwrap_or(0)
    }

    /// Returns how many times its even share the busiest master has.
    fn highest_load(&self) -> f64 {
        f64::from(self.most_shards()) * self.masters as f64 / f64::from(self.shard_count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Puts the first `crowded` shards on one of four masters, and deals out the others.
    fn master_of(crowded: u32) -> impl Fn(u32) -> Option<String> {
        move |shard| Some(if shard < crowded { 0 } else { 1 + shard % 3 }.to_string())
    }

    #[test]
    fn warns_from_twice_the_share() {
        assert_eq!(describe(master_of(5), 4, 12, 1_000), None);
        assert!(describe(master_of(6), 4, 12, 1_000).unwrap().contains("has 6 of the 12 shards"));
    }

    #[test]
    fn suggests_the_smallest_multiple_within_one_and_a_half_times_the_share() {
        assert_eq!(even_count(master_of(9), 4, 1_000), Some(24));
        assert_eq!(even_count(master_of(10), 4, 1_000), Some(36));
        assert_eq!(even_count(master_of(10), 4, 35), None);
    }
}
