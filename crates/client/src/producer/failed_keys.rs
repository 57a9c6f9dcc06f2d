//! Stops a key's unsent messages in other calls, once one of its messages has failed and may be retried.
//!
//! Otherwise those messages would be stored, and the retry would follow them.

use std::collections::{HashMap, VecDeque};

use super::error::PublishError;

/// The place of a call among all that a producer has been given.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CallNumber(pub(super) u64);

struct Failure {
    publish_id: u64,
    /// The first call that was made after the failure. It may be the retry, so it is not stopped.
    next_call: CallNumber,
    error: PublishError,
}

/// The last retryable failure of each key, for as long as a call from before it is open.
#[derive(Default)]
pub(super) struct FailedKeys {
    failures: HashMap<Vec<u8>, Failure>,
    /// The key and the `next_call` of each failure, oldest first.
    expiries: VecDeque<(CallNumber, Vec<u8>)>,
}

impl FailedKeys {
    /// Notes the failure of a message, if a retry could follow it.
    pub(super) fn record(
        &mut self,
        key: &[u8],
        publish_id: u64,
        error: &PublishError,
        next_call: CallNumber,
    ) {
        // A message that an earlier one has stopped must not stop the retry of that one.
        if error.is_retryable() && !matches!(error, PublishError::EarlierFailed { .. }) {
            self.failures.insert(key.to_vec(), Failure { publish_id, next_call, error: error.clone() });
            self.expiries.push_back((next_call, key.to_vec()));
        }
    }

    /// Fails if a message of `call` must not be sent.
    pub(super) fn check(&self, key: &[u8], publish_id: u64, call: CallNumber) -> Result<(), PublishError> {
        match self.failures.get(key) {
            Some(failure) if failure.publish_id < publish_id && call < failure.next_call => {
                Err(PublishError::EarlierFailed { cause: Box::new(failure.error.clone()) })
            }
            _ => Ok(()),
        }
    }

    /// Forgets the failures that stop no call from `oldest_open` on.
    pub(super) fn forget_before(&mut self, oldest_open: CallNumber) {
        while let Some((_, key)) = self.expiries.pop_front_if(|(next_call, _)| *next_call <= oldest_open) {
            if self.failures.get(&key).is_some_and(|failure| failure.next_call <= oldest_open) {
                self.failures.remove(&key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rsc_redis::ErrorDetail;

    use super::*;

    const FAILED_ID: u64 = 10;
    const OPEN_CALL: CallNumber = CallNumber(4);
    const NEXT_CALL: CallNumber = CallNumber(5);

    fn unavailable() -> PublishError {
        let cause = ErrorDetail::other("away").unavailable().into();
        PublishError::Unavailable { stream_key: "orders:0".to_owned(), cause }
    }

    fn after(error: &PublishError) -> FailedKeys {
        let mut keys = FailedKeys::default();
        keys.record(b"a", FAILED_ID, error, NEXT_CALL);
        keys
    }

    #[test]
    fn failure_stops_only_later_messages_of_its_key_in_open_calls() {
        let keys = after(&unavailable());
        assert!(keys.check(b"a", FAILED_ID + 1, OPEN_CALL).unwrap_err().is_retryable());
        assert!(keys.check(b"b", FAILED_ID + 1, OPEN_CALL).is_ok());
        assert!(keys.check(b"a", FAILED_ID - 1, OPEN_CALL).is_ok());
        assert!(keys.check(b"a", FAILED_ID + 1, NEXT_CALL).is_ok());
    }

    #[test]
    fn invalid_cancelled_or_stopped_message_stops_no_other() {
        let stopped = PublishError::EarlierFailed { cause: Box::new(unavailable()) };
        for error in [PublishError::NoFields, PublishError::Closed, stopped] {
            assert!(after(&error).check(b"a", FAILED_ID + 1, OPEN_CALL).is_ok(), "{error}");
        }
    }

    #[test]
    fn failure_is_kept_until_the_calls_before_it_have_ended() {
        let later_call = CallNumber(9);
        let mut keys = after(&unavailable());
        keys.record(b"a", FAILED_ID + 1, &unavailable(), later_call);
        keys.forget_before(NEXT_CALL);
        assert!(keys.check(b"a", FAILED_ID + 2, NEXT_CALL).is_err());
        keys.forget_before(later_call);
        assert!(keys.failures.is_empty() && keys.expiries.is_empty());
    }
}
