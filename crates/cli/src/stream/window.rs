//! Limits the messages that `rsc produce` has in flight.
//!
//! A large window puts many messages into each call of the publish script. On a slow network it would
//! make them time out, so the window starts small and grows only while Redis keeps up.

use std::time::Duration;

const INITIAL_MESSAGES: usize = 100;
/// No more messages are submitted once this many bytes are in flight.
const MAX_BYTES: usize = 16 << 20;
/// The window is filled in this many parts, so that Redis works on some while the next is prepared.
const PARTS: usize = 4;

/// An amount of messages.
#[derive(Clone, Copy, Default)]
pub(super) struct Load {
    pub(super) messages: usize,
    pub(super) bytes: usize,
}

pub(super) struct Window {
    in_flight: Load,
    /// In messages, like `max`.
    size: usize,
    max: usize,
    /// A part that takes longer than this halves the window.
    target: Duration,
}

impl Window {
    /// Creates a window of up to `max` messages, each of which must be published within `timeout`.
    pub(super) fn new(max: usize, timeout: Duration) -> Self {
        Window { in_flight: Load::default(), size: INITIAL_MESSAGES.min(max), max, target: timeout / 4 }
    }

    pub(super) fn messages_in_flight(&self) -> usize {
        self.in_flight.messages
    }

    /// Returns how many messages the next part may have.
    pub(super) fn room(&self) -> usize {
        if self.in_flight.bytes >= MAX_BYTES {
            return 0;
        }
        self.size.saturating_sub(self.in_flight.messages).min(self.size.div_ceil(PARTS))
    }

    pub(super) fn submitted(&mut self, part: Load) {
        self.in_flight.messages += part.messages;
        self.in_flight.bytes += part.bytes;
    }

    pub(super) fn finished(&mut self, part: Load, elapsed: Duration) {
        if elapsed > self.target {
            self.size = (self.size / 2).max(INITIAL_MESSAGES);
        } else if self.in_flight.messages > self.size / 2 {
            self.size += part.messages;
        }
        self.size = self.size.min(self.max);
        self.in_flight.messages -= part.messages;
        self.in_flight.bytes -= part.bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fills the window with messages of `size` bytes, finishes them, and returns their number.
    fn round(window: &mut Window, size: usize, elapsed: Duration) -> usize {
        let mut parts = Vec::new();
        while let messages @ 1.. = window.room() {
            let part = Load { messages, bytes: messages * size };
            window.submitted(part);
            parts.push(part);
        }
        let count = window.messages_in_flight();
        parts.into_iter().for_each(|part| window.finished(part, elapsed));
        count
    }

    #[test]
    fn grows_only_while_it_is_used_and_fast() {
        let mut window = Window::new(1_000, Duration::from_secs(2));
        let trickle = Load { messages: 1, bytes: 1 };
        for _ in 0..500 {
            window.submitted(trickle);
            window.finished(trickle, Duration::ZERO);
        }
        let sizes: Vec<usize> = (0..12).map(|_| round(&mut window, 1, Duration::ZERO)).collect();
        assert_eq!((sizes[0], sizes[11]), (100, 1_000));
        assert_eq!(round(&mut window, 1 << 20, Duration::from_secs(1)), 250, "one part exceeds the bytes");
        round(&mut window, 1, Duration::from_secs(1));
        assert_eq!(round(&mut window, 1, Duration::ZERO), 100);
    }
}
