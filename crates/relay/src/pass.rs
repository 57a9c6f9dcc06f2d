//! Decides, without I/O, where the next read starts and how long to pause before it.
//!
//! A *pass* walks once through the keys of a stream, so that neither a busy key nor refused rows hold
//! back the keys behind them. While there is a backlog, the walk takes turns with a read of the newest
//! rows' keys, so that live events pass a bulk write.

/// Which rows to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Read<'a> {
    /// Those of the keys that come after this one, or from the first key.
    Walk { after_key: Option<&'a [u8]> },
    /// The first rows of the keys that have the newest rows.
    Newest,
}

/// The result of publishing one read.
#[derive(Default)]
pub(crate) struct BatchOutcome {
    /// The key of the last row, if the read has reached one of its limits.
    pub(crate) cut_at_key: Option<Vec<u8>>,
    pub(crate) has_published: bool,
    pub(crate) last_failed_key: Option<Vec<u8>>,
    /// Whether a row has failed for a reason that probably applies to other keys too.
    pub(crate) has_met_outage: bool,
}

/// The step that follows a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// More rows probably wait.
    Read,
    /// There is no backlog. A short pause lets new rows share a batch.
    Poll,
    /// An outage has failed the whole read, and would probably fail the next one too.
    WaitForOutage,
    /// A whole pass has published nothing, and rows have failed.
    RetryPass,
}

#[derive(Default)]
pub(crate) struct Pass {
    after_key: Option<Vec<u8>>,
    has_published: bool,
    has_failed: bool,
    is_turn_of_newest: bool,
}

impl Pass {
    pub(crate) fn next_read(&self) -> Read<'_> {
        if self.is_turn_of_newest {
            Read::Newest
        } else {
            Read::Walk { after_key: self.after_key.as_deref() }
        }
    }

    /// Takes the outcome of [`next_read`](Self::next_read).
    pub(crate) fn advance(&mut self, batch: BatchOutcome) -> Next {
        self.has_published |= batch.has_published;
        self.has_failed |= batch.last_failed_key.is_some();
        if !std::mem::take(&mut self.is_turn_of_newest) {
            let Some(last_key) = batch.cut_at_key else { return std::mem::take(self).end() };
            // If refused rows nearly fill this read, it had room for few rows of the last key. So the next
            // read starts right after the refused ones.
            self.after_key = Some(batch.last_failed_key.unwrap_or(last_key));
            self.is_turn_of_newest = true;
        }
        if batch.has_met_outage && !batch.has_published { Next::WaitForOutage } else { Next::Read }
    }

    fn end(self) -> Next {
        let has_skipped_rows = self.after_key.is_some();
        if self.has_failed && !self.has_published {
            Next::RetryPass
        } else if self.has_published && has_skipped_rows {
            Next::Read
        } else {
            Next::Poll
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> Option<Vec<u8>> {
        Some(name.into())
    }

    fn published() -> BatchOutcome {
        BatchOutcome { has_published: true, ..BatchOutcome::default() }
    }

    fn refused(last_key: &str) -> BatchOutcome {
        BatchOutcome { last_failed_key: key(last_key), ..BatchOutcome::default() }
    }

    fn after(key: &str) -> Read<'_> {
        Read::Walk { after_key: Some(key.as_bytes()) }
    }

    fn read_no_newest_rows(pass: &mut Pass) {
        assert_eq!(pass.next_read(), Read::Newest);
        assert_eq!(pass.advance(BatchOutcome::default()), Next::Read);
    }

    #[test]
    fn busy_key_yields_to_later_keys_and_then_goes_on_without_a_pause() {
        let mut pass = Pass::default();
        assert_eq!(pass.advance(BatchOutcome { cut_at_key: key("busy"), ..published() }), Next::Read);
        read_no_newest_rows(&mut pass);
        assert_eq!(pass.next_read(), after("busy"));

        assert_eq!(pass.advance(BatchOutcome::default()), Next::Read);
        assert_eq!(pass.next_read(), Read::Walk { after_key: None });
        assert_eq!(pass.advance(published()), Next::Poll);
    }

    #[test]
    fn read_of_the_newest_rows_does_not_move_the_walk() {
        let mut pass = Pass::default();
        pass.advance(BatchOutcome { cut_at_key: key("b"), ..published() });
        pass.advance(BatchOutcome { cut_at_key: key("z"), has_published: true, ..refused("y") });
        assert_eq!(pass.next_read(), after("b"));
    }

    #[test]
    fn key_that_refused_rows_have_crowded_out_is_read_again() {
        let mut pass = Pass::default();
        pass.advance(BatchOutcome { cut_at_key: key("b"), has_published: true, ..refused("a") });
        read_no_newest_rows(&mut pass);
        assert_eq!(pass.next_read(), after("a"));
    }

    #[test]
    fn refused_rows_pause_once_for_each_pass() {
        let mut pass = Pass::default();
        assert_eq!(pass.advance(BatchOutcome { cut_at_key: key("a"), ..refused("a") }), Next::Read);
        assert_eq!(pass.advance(refused("a")), Next::Read);
        assert_eq!(pass.advance(BatchOutcome::default()), Next::RetryPass);
        assert_eq!(pass.advance(BatchOutcome { has_published: true, ..refused("a") }), Next::Poll);
    }

    #[test]
    fn outage_pauses_after_each_read_that_publishes_nothing_and_keeps_the_position() {
        let unavailable =
            |name| BatchOutcome { cut_at_key: key(name), has_met_outage: true, ..refused(name) };
        let mut pass = Pass::default();
        assert_eq!(pass.advance(unavailable("a")), Next::WaitForOutage);
        assert_eq!(pass.advance(unavailable("newest")), Next::WaitForOutage);
        assert_eq!(pass.next_read(), after("a"));
        assert_eq!(pass.advance(BatchOutcome { has_published: true, ..unavailable("b") }), Next::Read);
    }
}
