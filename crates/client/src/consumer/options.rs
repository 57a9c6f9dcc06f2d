//! Consumer options.

use std::time::Duration;

use crate::clock::MAX_DURATION;

/// The command used to acknowledge messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AckMode {
    /// `XACKDEL` if the server supports it (Redis 8.2), otherwise `XACK`.
    #[default]
    Auto,
    /// `XACK`: the message stays in the stream.
    Xack,
    /// `XACKDEL ... ACKED`: the message is deleted once every group has acknowledged it. Requires
    /// Redis 8.2.
    XackDel,
}

/// The action taken when a handler fails. The message is redelivered in both modes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FailureMode {
    /// Leaves the message pending under this consumer's name.
    #[default]
    LeavePending,
    /// Releases the message to the group with `XNACK ... FAIL`. Requires Redis 8.8.
    Xnack,
}

/// Each field is documented on its [`ConsumerBuilder`](super::ConsumerBuilder) method.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) member_id: String,
    pub(crate) member_name: Option<String>,
    pub(crate) concurrency: u32,
    pub(crate) batch: usize,
    pub(crate) block: Duration,
    pub(crate) drain_timeout: Duration,
    pub(crate) redeliver_after: Duration,
    pub(crate) max_deliveries: Option<u64>,
    pub(crate) ack_mode: AckMode,
    pub(crate) failure_mode: FailureMode,
    pub(crate) remove_idle_consumers_after: Duration,
    pub(crate) stalled_after: Duration,
    pub(crate) command_timeout: Duration,
    pub(crate) request_timeout: Duration,
    pub(crate) retry_backoff: Duration,
    pub(crate) max_wait: Duration,
}

impl Options {
    /// Caps values such as `Duration::MAX` to keep deadline arithmetic from overflowing.
    pub(crate) fn clamp_durations(&mut self) {
        for duration in [
            &mut self.block,
            &mut self.drain_timeout,
            &mut self.redeliver_after,
            &mut self.remove_idle_consumers_after,
            &mut self.stalled_after,
            &mut self.command_timeout,
            &mut self.request_timeout,
            &mut self.retry_backoff,
        ] {
            *duration = (*duration).min(MAX_DURATION);
        }
    }
}
