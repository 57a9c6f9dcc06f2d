//! The state that all parts of a consumer's core share while it handles one event.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rsc_protocol::backoff::Jitter;

use super::attempt::Rules;
use super::budget::{Budget, Demand};
use super::idle::IdleChecks;
use super::overdraft::Overdraft;
use super::process::Process;
use super::recent_keys::RecentKeys;
use super::saturation::Saturation;
use crate::interface::action::Action;
use crate::model::ids::{ConsumerId, SessionId};
use crate::model::lease::{Membership, SessionEnd};
use crate::model::settings::Settings;
use crate::schedule::{OverdueKeys, RoundTrip, Scheduler};

/// The interval for checking a condition that depends on the time in many ways, or on other sessions.
pub(crate) const RECHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The state of a consumer that belongs to no single session or call.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) id: ConsumerId,
    pub(crate) settings: Arc<Settings>,
    pub(crate) instance_id: Option<String>,
    pub(crate) membership: Membership,
    /// When the member's last lease ends as the coordinator counts it, even if the member has lost it earlier.
    pub(crate) coordinator_expiry: Duration,
    pub(crate) scheduler: Scheduler,
    pub(crate) budget: Budget,
    pub(crate) round_trip: RoundTrip,
    pub(crate) idle_checks: IdleChecks,
    pub(crate) random: Jitter,
    pub(crate) sent_requests: u64,
    /// The handlers that wait for messages.
    pub(crate) idle_handlers: usize,
    pub(crate) saturation: Saturation,
    pub(crate) recent_keys: RecentKeys,
    pub(crate) stopping_since: Option<Duration>,
    /// Whether the consumer stops because the application has asked for that, and not because it has crashed.
    pub(crate) is_stop_requested: bool,
    /// When the member left its group for good, or was aborted.
    pub(crate) terminated_at: Option<Duration>,
    /// How each shard has last ended since the consumer was [closed](Self::is_closed).
    pub(crate) stop_outcomes: BTreeMap<u32, SessionEnd>,
    /// The overdraft of the dead letters that follow failures.
    pub(crate) failure_overdraft: Overdraft,
    pub(crate) has_reported_keyless: bool,
    /// The group's overdue calls, as of the [`Process::overdue_version`] beside them.
    pub(crate) overdue: Arc<OverdueKeys>,
    pub(crate) overdue_version: u64,
    /// The sessions that may have something to do before the event is finished.
    pub(crate) touched: Vec<SessionId>,
}

impl Shared {
    pub(crate) fn new(id: ConsumerId, settings: Settings) -> Self {
        let settings = Arc::new(settings);
        Shared {
            id,
            instance_id: None,
            membership: Membership::default(),
            coordinator_expiry: Duration::ZERO,
            scheduler: Scheduler::new(Arc::clone(&settings)),
            budget: Budget::new(settings.max_buffer_bytes),
            round_trip: RoundTrip::default(),
            idle_checks: IdleChecks::default(),
            random: Jitter::new(&settings.consumer_name),
            sent_requests: 0,
            idle_handlers: 0,
            saturation: Saturation::default(),
            recent_keys: RecentKeys::default(),
            stopping_since: None,
            is_stop_requested: false,
            terminated_at: None,
            stop_outcomes: BTreeMap::new(),
            failure_overdraft: Overdraft::default(),
            has_reported_keyless: false,
            overdue: Arc::default(),
            overdue_version: 0,
            touched: Vec::new(),
            settings,
        }
    }

    pub(crate) fn set_membership(&mut self, membership: Membership) {
        self.membership = membership;
        if !membership.expires_at.is_zero() {
            // The member's lease is 90% of the coordinator's (ADR 0003).
            self.coordinator_expiry = membership.expires_at.saturating_add(membership.lease / 9);
        }
    }

    /// Returns whether the consumer has stopped handing out messages for good.
    pub(crate) fn is_closed(&self) -> bool {
        self.stopping_since.is_some() || self.terminated_at.is_some()
    }

    /// Has a session advanced before the event is finished.
    pub(crate) fn touch(&mut self, session: SessionId) {
        if self.touched.last() != Some(&session) {
            self.touched.push(session);
        }
    }

    pub(crate) fn next_idle_check(&self) -> Duration {
        self.idle_checks.next(self.membership.lease)
    }

    pub(crate) fn rules(&self, now: Duration) -> Rules {
        let policy = self.settings.retry_policy(self.membership.lease);
        Rules {
            policy,
            now,
            clock_origin: self.membership.clock_origin,
            is_stop_requested: self.is_stop_requested,
        }
    }

    pub(crate) fn demand(&self, now: Duration) -> Demand {
        Demand { now, buffered: self.scheduler.charged_bytes(), has_idle_handlers: self.idle_handlers > 0 }
    }

    /// Returns when handlers are cancelled because the consumer is stopping, if it is.
    pub(crate) fn stop_deadline(&self) -> Option<Duration> {
        Some(self.stopping_since? + self.settings.drain_timeout())
    }
}

/// The handling of one event.
pub(crate) struct Step<'a> {
    pub(crate) now: Duration,
    pub(crate) consumer: &'a mut Shared,
    pub(crate) process: &'a mut Process,
    pub(crate) actions: &'a mut Vec<Action>,
}
