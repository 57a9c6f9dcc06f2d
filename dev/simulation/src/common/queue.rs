//! The queue of future events.

use std::collections::BTreeMap;

/// Orders events by simulated time, then by insertion order.
#[derive(Debug)]
pub(crate) struct EventQueue<E> {
    events: BTreeMap<(i64, u64), E>,
    inserted: u64,
}

impl<E> EventQueue<E> {
    pub(crate) fn new() -> Self {
        Self { events: BTreeMap::new(), inserted: 0 }
    }

    pub(crate) fn push(&mut self, at: i64, event: E) {
        self.inserted += 1;
        self.events.insert((at, self.inserted), event);
    }

    /// Removes and returns the next event and its time, if it is due before `until`.
    pub(crate) fn pop_before(&mut self, until: i64) -> Option<(i64, E)> {
        let ((at, _), event) =
            self.events.first_entry().filter(|entry| entry.key().0 < until)?.remove_entry();
        Some((at, event))
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(&E) -> bool) {
        self.events.retain(|_, event| keep(event));
    }
}
