//! The numbers of the overload rules. Those that must prevent a timeout follow the client's.

use std::time::Duration;

use rsc_protocol::heartbeat::HEARTBEAT_TIMEOUT;

const fn percent_of_timeout(percent: u64) -> Duration {
    Duration::from_millis(HEARTBEAT_TIMEOUT.as_millis() as u64 * percent / 100)
}

// Detecting an overload.

/// How often the queue of a thread is measured.
pub(super) const PROBE_INTERVAL: Duration = percent_of_timeout(5);
/// The wait that a queue may have for good.
///
/// A container's CPU limit stops the process for up to 100 ms at a time, which must not count.
pub(super) const TARGET_WAIT: Duration = percent_of_timeout(10);
/// How long all waits must exceed the target. Clients would time out during a longer one.
pub(super) const STANDING_TIME: Duration = percent_of_timeout(25);
/// Requests are counted in windows of the default heartbeat interval.
pub(super) const LOAD_WINDOW: Duration = Duration::from_secs(3);
/// Fewer requests in two windows take less than a hundredth of a core.
pub(super) const MIN_REQUESTS: u32 = 500;
/// How long an observation counts. Under a CPU limit, short and long waits alternate, so the latest says
/// little.
pub(super) const MEMORY: Duration = percent_of_timeout(50);

// Slowing members down.

/// The longest interval, as a part of the member's lease. With the defaults, a timeout and a retry fit
/// after it. A shorter one would need more than half of the usual CPU time while long polls end.
pub(super) const MAX_INTERVAL: f64 = 0.8;
/// How long members' intervals take to return to normal after a queue last stood.
///
/// Slowing members down empties the queue, so an empty queue does not show that the cause is gone. If it
/// is not, a faster return would overshoot, because members learn their interval only when they next send.
pub(super) const RECOVERY_TIME: Duration = Duration::from_mins(1);
/// The next heartbeats are counted in slots of this length, so that no burst of them stands as a queue.
pub(super) const SLOT: Duration = STANDING_TIME;
/// A slot is filled in steps of this many. They return at the same instant, and share a transaction.
pub(super) const MEMBERS_PER_STEP: u32 = 32;
/// Limits the search for the emptiest slot if a group's lease is very long.
pub(super) const MAX_SLOTS: u32 = 16;

// Doing less in the background.

/// How many times slower the lag sampler reads. A process needs its time for heartbeats.
pub(super) const SAMPLING_SLOWDOWN: u64 = 50;

// Refusing requests.

/// The longest wait at which every request of a client is admitted.
///
/// A refused member returns sooner than one that was served, so refusing helps only to prevent timeouts.
/// A heartbeat waits three times: to be read, applied and answered.
pub(super) const TOLERATED_WAIT: Duration = percent_of_timeout(30);
/// A flow with less demand is forgotten, so the table holds at most the flows of three seconds' requests.
pub(super) const MIN_DEMAND: f64 = 0.125;
