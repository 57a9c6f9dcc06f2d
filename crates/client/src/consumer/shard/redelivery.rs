//! Periodically claims the pending messages that the session does not hold.
//!
//! These were left pending after a failure, or Redis has lost their acknowledgement. Parked messages
//! are idle too, and Redis cannot filter them out. One round therefore passes only a limited number of
//! them, and the next round continues from there.

use std::time::Duration;

use rsc_protocol::monitoring::EntryId;
use rsc_redis::CommandError;

use super::claims::{self, PendingScan};
use super::session::ShardSession;
use crate::consumer::context::Context;
use crate::consumer::schedule::Slot;

/// The delay between two rounds, unless `max_retry_delay` is shorter.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// A round ends after it has passed this many messages that it may not claim.
const MAX_SKIPPED: usize = 1_024;

pub(super) struct Redelivery {
    step: Step,
    /// The time of the next round.
    due_at: Duration,
    /// The ID after which the next round scans.
    resume_after: EntryId,
}

enum Step {
    Idle,
    Scanning(PendingScan),
    /// The scan covered only a part of the list, so these failed messages are looked up by ID.
    LookingUp(Vec<EntryId>),
}

impl Redelivery {
    pub(super) fn new(context: &Context) -> Self {
        let due_at = context.clock.now().saturating_add(context.options.max_retry_delay);
        Redelivery { step: Step::Idle, due_at, resume_after: EntryId::MIN }
    }

    /// Returns the time until [`Self::claim`] has work to do.
    pub(super) fn until_due(&self, context: &Context) -> Duration {
        match self.step {
            Step::Idle => self.due_at.saturating_sub(context.clock.now()),
            Step::Scanning(_) | Step::LookingUp(_) => Duration::ZERO,
        }
    }

    /// Claims up to `max` messages with IDs up to `last`, and starts a round if none is in progress.
    pub(super) async fn claim(
        &mut self,
        session: &ShardSession,
        max: usize,
        last: EntryId,
    ) -> Result<Vec<Slot>, CommandError> {
        let context = &session.context;
        let max_retry_delay = context.options.max_retry_delay;
        let mut scan = match &mut self.step {
            Step::Idle => {
                self.due_at = context.clock.now().saturating_add(max_retry_delay);
                PendingScan::idle(max_retry_delay, self.resume_after)
            }
            Step::Scanning(scan) => *scan,
            Step::LookingUp(ids) => {
                let count = max.min(ids.len());
                let rows = claims::look_up(session, &ids[..count]).await?;
                let slots = claims::claim(session, &rows).await?;
                ids.drain(..count);
                if ids.is_empty() {
                    self.end_round(context);
                }
                return Ok(slots);
            }
        };
        self.step = Step::Scanning(scan);
        let (rows, is_complete) = scan.advance(session, max, last).await?;
        let slots = claims::claim(session, &rows).await?;
        if is_complete && self.resume_after == EntryId::MIN {
            self.end_round(context);
        } else if is_complete || scan.skipped >= MAX_SKIPPED {
            self.resume_after = if is_complete { EntryId::MIN } else { scan.after };
            let now = context.clock.now();
            self.step = Step::LookingUp(session.messages.update(|shard| shard.take_due_redeliveries(now)));
        } else {
            self.step = Step::Scanning(scan);
        }
        Ok(slots)
    }

    fn end_round(&mut self, context: &Context) {
        self.step = Step::Idle;
        // Measure from the end of the round, so that slow rounds do not run back to back.
        let interval = context.options.max_retry_delay.min(MIN_INTERVAL);
        self.due_at = self.due_at.max(context.clock.now().saturating_add(interval));
    }
}
