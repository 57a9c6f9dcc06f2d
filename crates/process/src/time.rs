//! Reads the local clock.

use rsc_protocol::Timestamp;

/// Returns the time on this machine, which may differ from Redis time.
pub fn local_time() -> Timestamp {
    Timestamp::from_millis(jiff::Timestamp::now().as_millisecond())
}
