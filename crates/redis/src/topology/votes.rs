//! Counts the replies of servers that may disagree about the topology.

/// The distinct replies, in the order in which they first arrived, and how often each did.
pub(super) struct Votes<T>(Vec<(T, usize)>);

impl<T: PartialEq> Votes<T> {
    pub(super) fn new() -> Self {
        Votes(Vec::new())
    }

    /// Counts one vote, and returns how many `reply` now has.
    pub(super) fn add(&mut self, reply: T) -> usize {
        if let Some((_, count)) = self.0.iter_mut().find(|(other, _)| *other == reply) {
            *count += 1;
            return *count;
        }
        self.0.push((reply, 1));
        1
    }

    /// Returns the reply with the most votes. On a tie, the one that arrived first wins.
    pub(super) fn into_winner(self) -> Option<T> {
        // `max_by_key` returns the last of equal elements.
        let (winner, _) = self.0.into_iter().rev().max_by_key(|(_, count)| *count)?;
        Some(winner)
    }
}
