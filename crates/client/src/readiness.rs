//! The deadline of a start, which is the same for the clients of every language.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::error::StartError;

/// How long a new client may take to reach its servers and to find its stream.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The time by which a new client must be ready.
#[derive(Clone, Copy)]
pub(crate) struct StartDeadline(pub(crate) Instant);

impl StartDeadline {
    pub(crate) fn from_now() -> Self {
        StartDeadline(Instant::now() + START_TIMEOUT)
    }

    pub(crate) fn missed(reason: String) -> StartError {
        StartError::NotReady { waited: START_TIMEOUT, reason }
    }

    /// Waits until there is no reason not to be ready. At the deadline, it fails with the latest one.
    pub(crate) async fn wait(self, not_ready_reason: impl Fn() -> Option<String>) -> Result<(), StartError> {
        while let Some(reason) = not_ready_reason() {
            if Instant::now() >= self.0 {
                return Err(Self::missed(reason));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
