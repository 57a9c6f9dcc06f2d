//! Notices that the database keeps refusing the relay, as it does after its password has changed.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A password file may be updated a moment after the role, which is no reason to be unready.
const TOLERATED_REFUSAL: Duration = Duration::from_secs(10);
/// A connection that is rarely needed may never try again, so its refusal must not count for ever.
const FORGOTTEN_AFTER: Duration = Duration::from_mins(1);

/// The outcome of the latest logins. Clones share it, because all connections have the same credentials.
#[derive(Clone, Default)]
pub(crate) struct Logins {
    refusals: Arc<Mutex<Option<Refusals>>>,
}

/// A series of refused logins, without a successful one between them.
#[derive(Clone, Copy)]
struct Refusals {
    first: Instant,
    latest: Instant,
}

impl Logins {
    pub(crate) fn record_success(&self) {
        *self.refusals.lock() = None;
    }

    pub(crate) fn record_refusal(&self) {
        let latest = Instant::now();
        let first = self.recent_refusals().map_or(latest, |refusals| refusals.first);
        *self.refusals.lock() = Some(Refusals { first, latest });
    }

    /// Returns the reason why the relay is not ready, if there is one.
    pub(crate) fn lasting_refusal(&self) -> Option<String> {
        let Refusals { first, latest } = self.recent_refusals()?;
        let is_lasting = latest - first >= TOLERATED_REFUSAL;
        is_lasting.then(|| "cannot log in to the database; the log has the error".to_owned())
    }

    fn recent_refusals(&self) -> Option<Refusals> {
        self.refusals.lock().filter(|refusals| refusals.latest.elapsed() < FORGOTTEN_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_refusals_that_go_on_are_lasting() {
        let logins = Logins::default();
        logins.record_refusal();
        advance(TOLERATED_REFUSAL).await;
        assert_eq!(logins.lasting_refusal(), None);

        logins.record_refusal();
        assert!(logins.lasting_refusal().is_some());

        advance(FORGOTTEN_AFTER).await;
        assert_eq!(logins.lasting_refusal(), None);
        logins.record_refusal();
        assert_eq!(logins.lasting_refusal(), None);
    }
}
