//! Keeps batches per key from starting while a new owner reads the messages that are already waiting.
//!
//! The first read has a single message, because the size of the messages is unknown. A handler that started at once
//! would get that message without the others of its key.

use std::time::Duration;

use super::context::Context;
use crate::model::lease::Phase;

/// The longest that handlers wait for the first pass. A long backlog may never be read to its end.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// The reader's way from the oldest pending message to the end of the shard.
#[derive(Clone, Copy, Debug)]
pub(super) enum FirstPass {
    /// The pass begins once batches are per key, and again after the whole shard has waited in a resize.
    NotBegun,
    Running {
        until: Duration,
    },
    Ended,
}

impl FirstPass {
    /// Follows the reader, and pauses or resumes the handing out of the shard's messages.
    pub(super) fn advance(&mut self, context: &mut Context<'_>, is_reader_at_end: bool, is_fetching: bool) {
        let is_per_key = context.settings().key_batch_size.is_some();
        if context.shard().buffer.awaited().is_some() {
            *self = FirstPass::NotBegun;
        } else if is_per_key && matches!(self, FirstPass::NotBegun) {
            *self = FirstPass::Running { until: context.now + MAX_WAIT };
        }
        if let FirstPass::Running { until } = *self {
            // The reader stops for the parked messages of fresh keys, and goes on once they are fetched.
            let is_stuck = !is_fetching && !may_read_on(context);
            if is_reader_at_end || is_stuck || context.has_reached(until) {
                *self = FirstPass::Ended;
            }
        }
        let must_wait = is_per_key && matches!(self, FirstPass::Running { .. });
        if context.lease().phase == Phase::Reading && context.shard().buffer.is_paused() != must_wait {
            context.update_shard(|shard| shard.buffer.set_paused(must_wait));
        }
    }
}

fn may_read_on(context: &Context<'_>) -> bool {
    let plan = context.consumer.scheduler.plan_read(context.session.id.shard, false);
    plan.messages > 0 && !plan.only_sweeps
}
