//! A line in which one member at a time has the turn.

use std::collections::VecDeque;

#[derive(Debug)]
pub(crate) struct WaitingLine<T> {
    /// In order of arrival. The first one has the turn.
    line: VecDeque<T>,
}

impl<T> Default for WaitingLine<T> {
    fn default() -> Self {
        WaitingLine { line: VecDeque::new() }
    }
}

impl<T: Copy + Eq> WaitingLine<T> {
    /// Returns the member that has the turn.
    pub(crate) fn current(&self) -> Option<T> {
        self.line.front().copied()
    }

    /// Adds a member behind all others, unless it is in the line already.
    pub(crate) fn join(&mut self, member: T) {
        if !self.line.contains(&member) {
            self.line.push_back(member);
        }
    }

    /// Ends a member's turn or its wait for one, and returns whether it had the turn.
    pub(crate) fn leave(&mut self, member: T) -> bool {
        let had_turn = self.current() == Some(member);
        self.retain(|other| other != member);
        had_turn
    }

    pub(crate) fn retain(&mut self, stays: impl Fn(T) -> bool) {
        self.line.retain(|member| stays(*member));
    }
}
