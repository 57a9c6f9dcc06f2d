//! Spreads the next heartbeats of slowed members evenly over time. Reads no clock.
//!
//! Members that are all told to wait 9 s return as close together as they came, and the queue stands
//! again. Each is therefore sent to the emptiest time that its interval allows.

use std::collections::BTreeMap;
use std::f64::consts::GOLDEN_RATIO;
use std::ops::RangeInclusive;
use std::time::Duration;

use tokio::time::Instant;

use super::tuning::{MAX_SLOTS, MEMBERS_PER_STEP, SLOT};

/// The heartbeats that members have been asked for.
#[derive(Debug)]
pub(super) struct Pacing {
    origin: Instant,
    /// Their number, by the slot since `origin`.
    expected: BTreeMap<u32, u32>,
}

impl Pacing {
    pub(super) fn new(origin: Instant) -> Self {
        Pacing { origin, expected: BTreeMap::new() }
    }

    /// Chooses one of `intervals` for the member whose heartbeat was `received_at`. It prefers long ones.
    pub(super) fn choose(&mut self, intervals: &RangeInclusive<Duration>, received_at: Instant) -> Duration {
        let received = received_at.saturating_duration_since(self.origin);
        while let Some(past) = self.expected.first_entry()
            && *past.key() < slot_of(received)
        {
            past.remove();
        }
        let longest = *intervals.end();
        let last_slot = slot_of(received + longest);
        let choices = (0..MAX_SLOTS).filter_map(|slots_earlier| {
            let slot = last_slot.checked_sub(slots_earlier)?;
            let step = self.expected.get(&slot).map_or(0, |count| count / MEMBERS_PER_STEP);
            let interval = instant_of(slot, step).checked_sub(received)?;
            intervals.contains(&interval).then_some((step, interval))
        });
        let chosen = choices.min_by_key(|(step, _)| *step).map_or(longest, |(_, interval)| interval);
        *self.expected.entry(slot_of(received + chosen)).or_default() += 1;
        chosen
    }
}

fn slot_of(since_origin: Duration) -> u32 {
    u32::try_from(since_origin.as_millis() / SLOT.as_millis()).unwrap_or(u32::MAX)
}

/// Returns when the members of a step return, as the time since the origin.
fn instant_of(slot: u32, step: u32) -> Duration {
    // Multiples of the golden ratio spread any number of steps evenly over the slot.
    SLOT * slot + SLOT.mul_f64((f64::from(step) * GOLDEN_RATIO).fract())
}
