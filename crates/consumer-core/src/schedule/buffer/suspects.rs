//! Passes the process's turn among a buffer's prime suspects (protocol: "Crashes").

use std::ops::Bound;

use super::Buffer;
use crate::schedule::key_state::Wait;

impl Buffer {
    /// Returns whether a prime suspect would start if it had the turn.
    pub(crate) fn wants_turn(&self) -> bool {
        !self.is_paused && !self.suspects.is_empty()
    }

    pub(in crate::schedule) fn has_turn(&self) -> bool {
        self.gate.suspect_with_turn.is_some()
    }

    /// Gives the turn to the suspect after the last one. If the oldest always went first, a few that are
    /// declined again and again could starve the others.
    pub(in crate::schedule) fn start_turn(&mut self) {
        let after_last = self.last_suspect.map_or(Bound::Unbounded, Bound::Excluded);
        let next = self.suspects.range((after_last, Bound::Unbounded)).next().or(self.suspects.first());
        let Some(&(id, queue_id)) = next else { return };
        self.last_suspect = Some((id, queue_id));
        self.gate.suspect_with_turn = Some(id);
        self.update_queue(queue_id, |queue, _, _| queue.unschedule());
    }

    /// Returns whether the suspect that has the turn needs only its payload or a handler to start.
    pub(in crate::schedule) fn is_suspect_about_to_start(&self) -> bool {
        let Some((id, queue_id)) = self.last_suspect.filter(|_| !self.is_paused) else { return false };
        self.queues.get(&queue_id).is_some_and(|queue| {
            queue.first_id() == Some(id)
                && matches!(queue.state().wait(), Some(Wait::Payload | Wait::Handler(_)))
        })
    }

    /// Takes the turn away. A suspect that has not started waits for another.
    pub(in crate::schedule) fn end_turn(&mut self) {
        self.gate.suspect_with_turn = None;
        if let Some((_, queue_id)) = self.last_suspect {
            self.withdraw(queue_id);
            self.reschedule(queue_id);
        }
    }
}
