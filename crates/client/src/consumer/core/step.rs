//! The state that all parts of a consumer's core share while it handles one event.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::action::Action;
use super::attempt::Rules;
use super::budget::{Budget, Demand};
use super::idle::IdleChecks;
use super::lease::Membership;
use super::process::{ConsumerId, Process};
use super::saturation::Saturation;
use super::schedule::{OverdueKeys, Scheduler};
use super::session::{SessionEnd, SessionId};
use super::settings::Settings;
use crate::state::Jitter;

/// The state of a consumer that belongs to no single session or call.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) id: ConsumerId,
    pub(super) settings: Arc<Settings>,
    pub(super) instance_id: Option<String>,
    pub(super) membership: Membership,
    /// When the member's last lease ends as the coordinator counts it, even if the member has lost it earlier.
    pub(super) coordinator_expiry: Duration,
    pub(super) scheduler: Scheduler,
    pub(super) budget: Budget,
    pub(super) idle_checks: IdleChecks,
    pub(super) random: Jitter,
    pub(super) sent_requests: u64,
    /// The handlers that wait for messages.
    pub(super) idle_handlers: usize,
    pub(super) saturation: Saturation,
    /// The number of messages that the application has handled.
    pub(super) successes: u64,
    pub(super) stopping_since: Option<Duration>,
    /// Whether the consumer stops because the application has asked for that, and not because it has crashed.
    pub(super) is_stop_requested: bool,
    /// When the member left its group for good, or was aborted.
    pub(super) terminated_at: Option<Duration>,
    /// How each shard has last ended since the consumer was [closed](Self::is_closed).
    pub(super) stop_outcomes: BTreeMap<u32, SessionEnd>,
    /// The bytes of the dead letters sent past `maxmemory` since Redis last had room for one.
    pub(super) dead_letter_overdraft: usize,
    pub(super) has_reported_keyless: bool,
    /// The group's overdue calls, as of the [`Process::overdue_version`] beside them.
    pub(super) overdue: Arc<OverdueKeys>,
    pub(super) overdue_version: u64,
    /// The sessions that may have something to do before the event is finished.
    pub(super) touched: Vec<SessionId>,
}

impl Shared {
    pub(super) fn new(id: ConsumerId, settings: Settings) -> Self {
        let settings = Arc::new(settings);
        Shared {
            id,
            instance_id: None,
            membership: Membership::default(),
            coordinator_expiry: Duration::ZERO,
            scheduler: Scheduler::new(Arc::clone(&settings)),
            budget: Budget::new(settings.max_buffer_bytes),
            idle_checks: IdleChecks::default(),
            random: Jitter::new(&settings.consumer_name),
            sent_requests: 0,
            idle_handlers: 0,
            saturation: Saturation::default(),
            successes: 0,
            stopping_since: None,
            is_stop_requested: false,
            terminated_at: None,
            stop_outcomes: BTreeMap::new(),
            dead_letter_overdraft: 0,
            has_reported_keyless: false,
            overdue: Arc::default(),
            overdue_version: 0,
            touched: Vec::new(),
            settings,
        }
    }

    pub(super) fn set_membership(&mut self, membership: Membership) {
        self.membership = membership;
        if !membership.expires_at.is_zero() {
            // The member's lease is 90% of the coordinator's (ADR 0003).
            self.coordinator_expiry = membership.expires_at.saturating_add(membership.lease / 9);
        }
    }

    /// Returns whether the consumer has stopped handing out messages for good.
    pub(super) fn is_closed(&self) -> bool {
        self.stopping_since.is_some() || self.terminated_at.is_some()
    }

    /// Has a session advanced before the event is finished.
    pub(super) fn touch(&mut self, session: SessionId) {
        if self.touched.last() != Some(&session) {
            self.touched.push(session);
        }
    }

    pub(super) fn next_idle_check(&self) -> Duration {
        self.idle_checks.next(self.membership.lease)
    }

    pub(super) fn rules(&self, now: Duration) -> Rules {
        let policy = self.settings.retry_policy(self.membership.lease);
        Rules {
            policy,
            now,
            clock_origin: self.membership.clock_origin,
            is_stop_requested: self.is_stop_requested,
        }
    }

    pub(super) fn demand(&self, now: Duration) -> Demand {
        Demand { now, buffered: self.scheduler.charged_bytes(), has_idle_handlers: self.idle_handlers > 0 }
    }

    /// Returns when handlers are cancelled because the consumer is stopping, if it is.
    pub(super) fn stop_deadline(&self) -> Option<Duration> {
        Some(self.stopping_since? + self.settings.drain_timeout())
    }
}

/// The handling of one event.
pub(super) struct Step<'a> {
    pub(super) now: Duration,
    pub(super) consumer: &'a mut Shared,
    pub(super) process: &'a mut Process,
    pub(super) actions: &'a mut Vec<Action>,
}
