//! Periodically claims the pending messages that the session has overlooked.
//!
//! A failover can make a message pending again without changing the fence, for example one that an
//! operator had acknowledged. Parked messages are idle too, and Redis cannot filter them out. One round
//! therefore passes only a limited number of them, and the next round continues from there.

use std::time::Duration;

use rsc_protocol::monitoring::EntryId;

use super::claim::PendingScan;
use super::context::Context;

/// A round ends after it has passed this many messages that it may not claim.
const MAX_SKIPPED: usize = 1_024;

#[derive(Debug)]
pub(super) struct PendingSweep {
    scan: PendingScan,
    /// The time of the next page.
    pub(super) due_at: Duration,
}

impl PendingSweep {
    pub(super) fn new(context: &Context<'_>) -> Self {
        PendingSweep::after(context, EntryId::MIN)
    }

    /// Schedules a round that begins after this ID.
    fn after(context: &Context<'_>, after: EntryId) -> Self {
        let interval = context.settings().max_retry_delay;
        PendingSweep { scan: PendingScan::idle(interval, after), due_at: context.now + interval }
    }

    pub(super) fn scan(&self) -> PendingScan {
        self.scan
    }

    /// Notes how far the scan has come after a page whose messages were claimed.
    pub(super) fn finish_page(&mut self, context: &Context<'_>, scan: PendingScan) {
        if scan.is_complete {
            *self = PendingSweep::new(context);
        } else if scan.skipped >= MAX_SKIPPED {
            *self = PendingSweep::after(context, scan.after);
        } else {
            self.scan = scan;
        }
    }
}
