//! Limits the messages and bytes that `rsc produce` has in flight.
//!
//! A large window puts many messages into each call of the publish script. On a slow network it would
//! make them time out, so the window starts small and grows only while Redis keeps up.

use std::time::Duration;

const MIN_MESSAGES: usize = 100;
const MIN_BYTES: usize = 1 << 20;
const MAX_BYTES: usize = 16 << 20;
/// The window is filled by this many calls, so that Redis works on some while the next is prepared.
const CALLS: usize = 4;

/// An amount of messages.
#[derive(Clone, Copy)]
pub(super) struct Load {
    pub(super) messages: usize,
    pub(super) bytes: usize,
}

/// How a call went.
#[derive(Clone, Copy)]
enum Feedback {
    Fast,
    Slow,
    Failed,
}

/// An adaptive limit on either messages or bytes.
struct Limit {
    in_flight: usize,
    size: usize,
    min: usize,
    max: usize,
}

impl Limit {
    fn new(min: usize, max: usize) -> Self {
        Limit { in_flight: 0, size: min, min, max }
    }

    fn per_call(&self) -> usize {
        self.size.div_ceil(CALLS)
    }

    fn room(&self) -> usize {
        self.size.saturating_sub(self.in_flight).min(self.per_call())
    }

    fn finished(&mut self, amount: usize, feedback: Feedback) {
        let is_used = self.in_flight > self.size / 2;
        let size = match feedback {
            // A large call from before the limit shrank must not restore it in one step.
            Feedback::Fast if is_used => self.size + amount.min(self.per_call()),
            Feedback::Fast => self.size,
            Feedback::Slow => self.size / 2,
            Feedback::Failed => self.min,
        };
        self.size = size.clamp(self.min, self.max);
        self.in_flight -= amount;
    }
}

pub(super) struct Window {
    messages: Limit,
    bytes: Limit,
    /// A call that takes longer than this halves the window.
    target: Duration,
}

impl Window {
    /// Creates a window of up to `max` messages, each of which must be published within `timeout`.
    pub(super) fn new(max: usize, timeout: Duration) -> Self {
        Window {
            messages: Limit::new(MIN_MESSAGES.min(max), max),
            bytes: Limit::new(MIN_BYTES, MAX_BYTES),
            target: timeout / 4,
        }
    }

    pub(super) fn messages_in_flight(&self) -> usize {
        self.messages.in_flight
    }

    /// Returns the limits of the next call, whose last message may exceed the bytes.
    ///
    /// Its `messages` is 0 if the window is full.
    pub(super) fn room(&self) -> Load {
        let bytes = self.bytes.room();
        let messages = if bytes == 0 { 0 } else { self.messages.room() };
        Load { messages, bytes }
    }

    pub(super) fn submitted(&mut self, call: Load) {
        self.messages.in_flight += call.messages;
        self.bytes.in_flight += call.bytes;
    }

    /// Ends a call whose messages were all published.
    pub(super) fn succeeded(&mut self, call: Load, elapsed: Duration) {
        self.finished(call, if elapsed > self.target { Feedback::Slow } else { Feedback::Fast });
    }

    /// Ends a call with a failed message. The window starts again from its minimum, because even a
    /// fast rejection does not show that Redis keeps up.
    pub(super) fn failed(&mut self, call: Load) {
        self.finished(call, Feedback::Failed);
    }

    fn finished(&mut self, call: Load, feedback: Feedback) {
        self.messages.finished(call.messages, feedback);
        self.bytes.finished(call.bytes, feedback);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAST: Duration = Duration::ZERO;
    const SLOW: Duration = Duration::from_secs(1);
    /// 16 messages of this size fill the smallest window, and 256 the largest.
    const LARGE: usize = 64 << 10;
    const TRICKLE: Load = Load { messages: 1, bytes: 1 };

    fn window() -> Window {
        Window::new(1_000, Duration::from_secs(2))
    }

    /// Fills the window with messages of `size` bytes, publishes them, and returns their number.
    fn round(window: &mut Window, size: usize, elapsed: Duration) -> usize {
        let mut calls = Vec::new();
        while window.room().messages > 0 {
            let room = window.room();
            let messages = room.messages.min(room.bytes.div_ceil(size));
            let call = Load { messages, bytes: messages * size };
            window.submitted(call);
            calls.push(call);
        }
        let count = window.messages_in_flight();
        for call in calls {
            window.succeeded(call, elapsed);
        }
        count
    }

    fn grow(window: &mut Window, size: usize) {
        for _ in 0..30 {
            round(window, size, FAST);
        }
    }

    #[test]
    fn grows_only_while_it_is_used_and_fast() {
        for (size, min, max) in [(1, 100, 1_000), (LARGE, 16, 256)] {
            let mut window = window();
            for _ in 0..500 {
                window.submitted(TRICKLE);
                window.succeeded(TRICKLE, FAST);
            }
            assert_eq!(round(&mut window, size, FAST), min);
            grow(&mut window, size);
            assert_eq!(round(&mut window, size, SLOW), max);
            assert_eq!(round(&mut window, size, FAST), min);
        }
    }

    #[test]
    fn failure_resets_both_limits() {
        for (size, min) in [(1, 100), (LARGE, 16)] {
            let mut window = window();
            grow(&mut window, size);
            window.submitted(TRICKLE);
            window.failed(TRICKLE);
            assert_eq!(round(&mut window, size, FAST), min);
        }
    }

    #[test]
    fn oversized_message_is_sent_alone() {
        assert_eq!(round(&mut window(), 2 * MAX_BYTES, FAST), 1);
    }
}
