//! Consumer options.

use rsc_consumer_core::Settings;

use crate::clock::MAX_DURATION;

/// The command used to acknowledge messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AckMode {
    /// `XACK`: the message stays in the stream, where it can be replayed or read by new groups.
    #[default]
    Xack,
    /// [`XackDel`](Self::XackDel) if the server supports it, otherwise [`Xack`](Self::Xack).
    Auto,
    /// `XACKDEL ... ACKED`: the message is deleted once every group has acknowledged it. Requires
    /// Redis 8.2.
    XackDel,
}

/// Each field is documented on its [`ConsumerBuilder`](super::ConsumerBuilder) method.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) core: Settings,
    pub(crate) max_connections: usize,
    pub(crate) ack_mode: AckMode,
    /// The reason for which the consumer starts suspended, if it does.
    pub(crate) suspended_because: Option<String>,
    pub(crate) logged_error: fn(&str) -> &str,
}

impl Options {
    /// Caps values such as `Duration::MAX` to keep deadline arithmetic from overflowing.
    pub(crate) fn clamp_durations(&mut self) {
        let core = &mut self.core;
        core.handoff_wait = core.handoff_wait.map(|wait| wait.min(MAX_DURATION));
        core.drain_timeout = core.drain_timeout.map(|timeout| timeout.min(MAX_DURATION));
        for duration in [
            &mut core.handler_timeout,
            &mut core.retry_delay,
            &mut core.max_retry_delay,
            &mut core.stalled_after,
            &mut core.command_timeout,
        ] {
            *duration = (*duration).min(MAX_DURATION);
        }
    }
}
