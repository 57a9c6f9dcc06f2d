//! Lets a command that polls outlast a restart of the coordinators or of Redis.

use std::time::{Duration, Instant};

use rsc_process::log_writer::print_line;

use crate::admin::error::{CommandResult, Exit};
use crate::admin::output::format::escaped;

/// A command that waits for a change fails once it has had no answer for this long.
const MAX_OUTAGE: Duration = Duration::from_mins(1);

/// Decides whether a failed poll ends its command.
pub(super) struct OutageTolerance {
    limit: Duration,
    answered_at: Instant,
    has_warned: bool,
}

impl OutageTolerance {
    /// For a command that waits for a change to end.
    pub(super) fn limited() -> Self {
        OutageTolerance { limit: MAX_OUTAGE, answered_at: Instant::now(), has_warned: false }
    }

    /// For a command that runs until it is interrupted.
    pub(super) fn unlimited() -> Self {
        OutageTolerance { limit: Duration::MAX, ..Self::limited() }
    }

    /// Returns the answer of a poll, or `None` if there is none and the command has to poll again.
    ///
    /// Prints one warning for each outage.
    pub(super) fn accept<T>(&mut self, poll: CommandResult<T>) -> CommandResult<Option<T>> {
        match poll {
            Ok(answer) => {
                self.answered_at = Instant::now();
                self.has_warned = false;
                Ok(Some(answer))
            }
            Err(error) if error.exit == Exit::Unreachable && self.answered_at.elapsed() < self.limit => {
                if !self.has_warned {
                    print_line(&escaped(&format!("warning: {error}; retrying")));
                }
                self.has_warned = true;
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}
