//! The options and messages of a run.

use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rsc_protocol::envelope;
use rsc_protocol::hash::key_hash;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::ordering::{HeldKey, KeyWatermark};

use crate::model::entry::Entry;
use crate::model::retry::{Attempts, RetryPolicy};
use crate::model::settings::{BatchLimits, Order, Settings};
use crate::model::watermarks::Watermarks;

/// The position of a message among those of all shards. It is also part of its entry ID.
pub(super) type Number = usize;
pub(super) type Key = usize;

pub(super) const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

pub(super) const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

pub(super) fn number_of(id: EntryId) -> Number {
    id.sequence as Number
}

fn key_text(tenant: Option<usize>, key: Key) -> Vec<u8> {
    match tenant {
        Some(tenant) => format!("{tenant}:{key}").into_bytes(),
        None => key.to_string().into_bytes(),
    }
}

pub(super) fn pick<T: Copy>(rng: &mut StdRng, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())]
}

/// The options of the consumer. The defaults are those of a real one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Setup {
    pub(super) shards: usize,
    pub(super) concurrency: usize,
    pub(super) limits: BatchLimits,
    /// Whether each batch has the waiting messages of one key.
    pub(super) is_per_key: bool,
    /// Whether the application sets no `concurrency`, and settles a batch's messages one by one.
    pub(super) is_pull: bool,
    /// Whether a batch takes the sum of its messages' times, rather than the longest of them.
    pub(super) is_serial: bool,
    pub(super) order: Order,
    pub(super) has_tenants: bool,
    pub(super) round_trip: Duration,
    /// Nothing is read before this time.
    pub(super) starts_at: Duration,
    pub(super) read_ahead: usize,
    pub(super) max_buffered: usize,
    /// The bytes that each shard may buffer.
    pub(super) share: usize,
    pub(super) retries: RetryPolicy,
    /// Random faults happen until this time.
    pub(super) faults_until: Duration,
    /// The probability that a handler does not succeed during that time.
    pub(super) failure_rate: f64,
    pub(super) has_crashes: bool,
}

impl Default for Setup {
    fn default() -> Self {
        Setup {
            shards: 4,
            concurrency: 16,
            limits: BatchLimits { messages: 1, per_key: 1 },
            is_per_key: false,
            is_pull: false,
            is_serial: false,
            order: Order::Key,
            has_tenants: false,
            round_trip: millis(1),
            starts_at: Duration::ZERO,
            read_ahead: 128,
            max_buffered: 10_000,
            share: 16 << 20,
            retries: RetryPolicy {
                lease: seconds(2),
                first_delay: millis(250),
                max_delay: seconds(30),
                retry_for: None,
                max_deliveries: None,
            },
            faults_until: Duration::ZERO,
            failure_rate: 0.0,
            has_crashes: false,
        }
    }
}

impl Setup {
    pub(super) fn to_settings(self) -> Settings {
        Settings {
            consumer_group: "g".to_owned(),
            concurrency: if self.is_pull { 1 } else { self.concurrency as u32 },
            key_batch_size: self.is_per_key.then_some(self.limits.per_key),
            order: self.order,
            tenant_separator: self.has_tenants.then(|| ":".to_owned()),
            read_ahead: self.read_ahead,
            max_buffered: self.max_buffered,
            max_buffer_bytes: self.share * self.shards,
            // Longer than any run.
            handler_timeout: seconds(3_600),
            ..Settings::default()
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Message {
    pub(super) key: Option<Key>,
    /// The same for all messages of a key.
    pub(super) tenant: Option<usize>,
    /// Selects the shard, modulo their number.
    pub(super) route: usize,
    pub(super) epoch: u64,
    pub(super) size: usize,
    pub(super) published_at: Duration,
    pub(super) handling_time: Duration,
    /// Every call with this message fails if it ends before this time.
    pub(super) fails_until: Duration,
    /// Whether its first attempt fails in any case.
    pub(super) fails_once: bool,
    /// Whether every call with this message is declined.
    pub(super) is_declined: bool,
    /// The attempts of the shard's previous owner.
    pub(super) inherited: Attempts,
}

impl Message {
    /// Returns a small, healthy message that is there from the start.
    pub(super) fn new(key: Key, handling_time: Duration) -> Self {
        Message {
            key: Some(key),
            tenant: None,
            route: key,
            epoch: 0,
            size: 500,
            published_at: Duration::ZERO,
            handling_time,
            fails_until: Duration::ZERO,
            fails_once: false,
            is_declined: false,
            inherited: Attempts::default(),
        }
    }

    pub(super) fn shard(&self, setup: &Setup) -> usize {
        self.route % setup.shards
    }

    pub(super) fn id(&self, number: Number) -> EntryId {
        EntryId { milliseconds: self.published_at.as_millis() as u64, sequence: number as u64 }
    }

    pub(super) fn to_entry(self, number: Number) -> Entry {
        let key_field = self.key.map(|key| (envelope::KEY.into(), key_text(self.tenant, key)));
        let mut entry = Entry::new(self.id(number), key_field.as_slice());
        entry.size = self.size;
        entry
    }
}

/// The epochs that may start: the oracle's own form of [`Watermarks`].
#[derive(Clone, Debug, Default)]
pub(super) struct EpochLimits {
    /// The limit for every message, if there is one.
    pub(super) plain: Option<u64>,
    /// A higher limit for the keys that are not held.
    pub(super) keyed: Option<u64>,
    pub(super) held: BTreeMap<Key, u64>,
}

impl EpochLimits {
    pub(super) fn allows(&self, message: &Message) -> bool {
        let is_within = |limit: u64| message.epoch <= limit;
        let is_key_free = |key: Key| self.held.get(&key).copied().is_none_or(is_within);
        self.plain.is_none_or(is_within)
            || (self.keyed.is_some_and(is_within) && message.key.is_some_and(is_key_free))
    }

    pub(super) fn to_watermarks(&self, messages: &[Message]) -> Watermarks {
        let tenant_of = |key: Key| messages.iter().find(|message| message.key == Some(key))?.tenant;
        let held_key = |(key, epoch): (&Key, &u64)| HeldKey {
            key_hash: key_hash(&key_text(tenant_of(*key), *key)),
            epoch: *epoch,
        };
        let held_keys = self.held.iter().map(held_key).collect();
        Watermarks::new(self.plain, self.keyed.map(|epoch| KeyWatermark::new(epoch, held_keys)))
    }
}

/// Draws options with small limits, so that a few messages reach them.
pub(super) fn random_setup(rng: &mut StdRng) -> Setup {
    let messages = pick(rng, &[1, 1, 3, 8]);
    let read_ahead: usize = pick(rng, &[1, 2, 4, 16]);
    Setup {
        shards: rng.random_range(1..=3),
        concurrency: pick(rng, &[1, 2, 4, 16]),
        limits: BatchLimits { messages, per_key: pick(rng, &[1, 2, messages]) },
        is_pull: rng.random_bool(0.4),
        read_ahead,
        max_buffered: read_ahead * pick(rng, &[1, 4]),
        share: pick(rng, &[300, 2_000, 6_000, 1 << 20]),
        retries: RetryPolicy {
            lease: seconds(2),
            first_delay: pick(rng, &[millis(5), millis(250)]),
            max_delay: pick(rng, &[millis(250), seconds(2)]),
            retry_for: pick(rng, &[None, Some(seconds(1))]),
            max_deliveries: pick(rng, &[None, Some(2), Some(5)]),
        },
        faults_until: seconds(10),
        failure_rate: pick(rng, &[0.02, 0.2, 0.6]),
        has_crashes: rng.random_bool(0.4),
        has_tenants: rng.random_bool(0.5),
        is_per_key: messages > 1 && rng.random_bool(0.5),
        ..Setup::default()
    }
}

/// Draws messages in the order of their publication.
pub(super) fn random_messages(rng: &mut StdRng, setup: &Setup) -> Vec<Message> {
    let keys = pick(rng, &[1, 3, 6, 20]);
    let keyless_rate = pick(rng, &[0.0, 0.0, 0.05, 0.3]);
    let max_size = pick(rng, &[500, 500, 3_000]);
    let max_gap = pick(rng, &[0, 30, 150]);
    let max_handling_time = pick(rng, &[2, 40, 300]);
    let inherited = pick(rng, &[0, 10]);
    let mut epoch = 1;
    let mut published_at = Duration::ZERO;
    let message = |number: Number| {
        epoch += u64::from(rng.random_bool(0.02));
        published_at += millis(rng.random_range(0..=max_gap));
        let key = rng.random_range(0..keys);
        let is_stuck = rng.random_bool(0.01);
        let handling_time = millis(if is_stuck { 4_000 } else { rng.random_range(1..=max_handling_time) });
        Message {
            key: (!rng.random_bool(keyless_rate)).then_some(key),
            tenant: [Some(0), Some(0), Some(0), Some(1), None][key % 5],
            epoch,
            size: rng.random_range(100..=max_size),
            published_at,
            inherited: if number < inherited { random_attempts(rng, setup) } else { Attempts::default() },
            ..Message::new(key, handling_time)
        }
    };
    (0..120).map(message).collect()
}

fn random_attempts(rng: &mut StdRng, setup: &Setup) -> Attempts {
    let crashes = if setup.has_crashes { pick(rng, &[0, 0, 1, 3, 5]) } else { 0 };
    let count = u64::from(crashes) + rng.random_range(0..3_u64);
    let retry_at = if count == 0 { Duration::ZERO } else { millis(rng.random_range(0..2_000)) };
    let others_succeed_since = NonZeroU16::new(crashes.min(1));
    Attempts { count, interrupted: crashes, crashes, others_succeed_since, retry_at, ..Attempts::default() }
}
