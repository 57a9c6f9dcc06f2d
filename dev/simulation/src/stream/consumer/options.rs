//! Draws the options of a consumer.

use rsc_consumer_core::{BatchLimits, CallKind, Order, Settings};

use crate::common::clock::millis;
use crate::stream::world::{StreamWorld, member_id};

/// The longest duration of a healthy call, for each unit of `concurrency`. All consumers keep up with it.
const HEALTHY_CALL_MS: i64 = 60;

/// The way in which the application gets its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HandlerKind {
    /// A handler that ends as soon as it is cancelled, as in Rust.
    Stoppable,
    /// A handler that can only be asked to stop, as in Python and Node.
    Unstoppable,
    /// An application that pulls messages, and settles each by itself.
    Pull,
}

#[derive(Debug)]
pub(crate) struct Options {
    pub(crate) core: Settings,
    pub(crate) handler: HandlerKind,
    pub(super) limits: BatchLimits,
    /// Whether the application is too slow for its traffic while faults last.
    pub(super) is_slow: bool,
    /// Whether the consumer can wait for new messages, instead of polling.
    pub(super) watches_shards: bool,
}

impl Options {
    pub(super) fn call_kind(&self) -> CallKind {
        if self.handler == HandlerKind::Pull { CallKind::Pull } else { CallKind::Handler }
    }

    pub(super) fn healthy_call_ms(&self) -> i64 {
        HEALTHY_CALL_MS * i64::from(self.core.concurrency)
    }
}

impl StreamWorld {
    pub(super) fn random_options(&mut self, group: usize, member_index: usize) -> Options {
        let kinds = [(4, HandlerKind::Stoppable), (4, HandlerKind::Unstoppable), (2, HandlerKind::Pull)];
        let handler = self.rng.weighted(&kinds).unwrap_or(HandlerKind::Stoppable);
        let is_per_key =
            self.plan.has_batches_per_key && handler != HandlerKind::Pull && self.params.order == Order::Key;
        let messages = if is_per_key || self.rng.chance(0.3) { 2 + self.rng.below(5) } else { 1 };
        let per_key = if handler == HandlerKind::Pull { 1 } else { messages };
        let mut core = self.random_settings(group, member_index);
        core.key_batch_size = is_per_key.then_some(messages);
        Options {
            core,
            handler,
            limits: BatchLimits { messages, per_key },
            is_slow: self.rng.chance(0.2),
            watches_shards: self.rng.chance(0.97),
        }
    }

    fn random_settings(&mut self, group: usize, member_index: usize) -> Settings {
        let timing = &self.params.timing;
        let lease = timing.lease;
        let rng = &mut self.rng;
        let mut settings = Settings {
            consumer_group: self.groups[group].key.consumer_group().to_owned(),
            group_hash: group as u64,
            member_id: member_id(member_index),
            consumer_name: format!("{}:{:04}", member_id(member_index), self.consumers.len()),
            concurrency: 1 << rng.below(4),
            order: self.params.order,
            // All keys then belong to one tenant.
            tenant_separator: (self.params.order == Order::Key && self.plan.has_tenants)
                .then(|| "-".to_owned()),
            handler_timeout: millis(timing.rebalance),
            retry_delay: millis(rng.between(50, 500)),
            max_retry_delay: millis(rng.between(lease / 2, lease)),
            retry_for: self.params.retry_for,
            max_deliveries: self.params.max_deliveries,
            drain_timeout: Some(millis(rng.between(lease / 4, 2 * lease))),
            command_timeout: millis(rng.between(lease / 8, lease / 2)),
            ..Settings::default()
        };
        if self.plan.is_large() {
            // A small buffer could not keep the failing keys.
            return settings;
        }
        if rng.chance(0.5) {
            settings.read_ahead = 1 + rng.below(8);
            settings.max_buffered = settings.read_ahead * (1 + rng.below(4));
        }
        if rng.chance(0.3) {
            // A message needs about 600 bytes.
            settings.max_buffer_bytes = 500 + rng.below(8_000);
        }
        if self.plan.has_long_jobs() {
            settings.handler_timeout = millis(rng.between(lease / 2, 3 * lease));
            settings.handoff_wait = rng.chance(0.7).then(|| millis(rng.between(0, timing.heartbeat / 2)));
            if rng.chance(0.3) {
                settings.max_overdue = 1 + rng.below(2);
            }
        }
        settings
    }
}
