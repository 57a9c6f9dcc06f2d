//! Stops a key's unsent messages in other calls, once one of its messages has failed and may be retried.
//!
//! Otherwise those messages would be stored, and the retry would follow them.

use std::collections::{HashMap, VecDeque};

use super::error::PublishError;

/// The place of a call among all that a producer has been given.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CallNumber(pub(super) u64);

/// A message's place in the order of its key.
#[derive(Clone, Copy)]
pub(super) struct Place<'a> {
    pub(super) key: &'a [u8],
    pub(super) publish_id: u64,
    pub(super) call: CallNumber,
}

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
    pub(super) fn record(&mut self, message: Place<'_>, error: &PublishError, next_call: CallNumber) {
        // A message that an earlier one has stopped must not stop the retry of that one, however it fails.
        let is_stopped = matches!(error, PublishError::EarlierFailed { .. }) || self.check(message).is_err();
        if error.is_retryable() && !is_stopped {
            let Place { key, publish_id, .. } = message;
            self.failures.insert(key.to_vec(), Failure { publish_id, next_call, error: error.clone() });
            self.expiries.push_back((next_call, key.to_vec()));
        }
    }

    /// Fails if a message must not be sent.
    pub(super) fn check(&self, Place { key, publish_id, call }: Place<'_>) -> Result<(), PublishError> {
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

    const OPEN_CALL: CallNumber = CallNumber(4);
    const NEXT_CALL: CallNumber = CallNumber(5);
    const LATER_CALL: CallNumber = CallNumber(6);
    const FAILED: Place<'_> = Place { key: b"a", publish_id: 10, call: CallNumber(3) };
    const CONCURRENT: Place<'_> = Place { key: b"a", publish_id: 11, call: OPEN_CALL };
    const RETRY: Place<'_> = Place { key: b"a", publish_id: 12, call: NEXT_CALL };

    fn unavailable() -> PublishError {
        let cause = ErrorDetail::other("away").unavailable().into();
        PublishError::Unavailable { stream_key: "orders:0".to_owned(), cause }
    }

    fn after(error: &PublishError) -> FailedKeys {
        let mut keys = FailedKeys::default();
        keys.record(FAILED, error, NEXT_CALL);
        keys
    }

    #[test]
    fn failure_stops_only_later_messages_of_its_key_in_open_calls() {
        let keys = after(&unavailable());
        assert!(keys.check(CONCURRENT).unwrap_err().is_retryable());
        assert!(keys.check(Place { key: b"b", ..CONCURRENT }).is_ok());
        assert!(keys.check(Place { publish_id: FAILED.publish_id - 1, ..FAILED }).is_ok());
        assert!(keys.check(RETRY).is_ok());
    }

    #[test]
    fn invalid_or_cancelled_message_stops_no_other() {
        for error in [PublishError::NoFields, PublishError::Closed] {
            assert!(after(&error).check(CONCURRENT).is_ok(), "{error}");
        }
    }

    #[test]
    fn stopped_message_that_times_out_does_not_stop_the_retry() {
        let mut keys = after(&unavailable());
        keys.record(CONCURRENT, &unavailable(), LATER_CALL);
        assert!(keys.check(RETRY).is_ok());
    }

    #[test]
    fn failure_is_kept_until_the_calls_before_it_have_ended() {
        let after_second_failure = CallNumber(9);
        let mut keys = after(&unavailable());
        keys.record(RETRY, &unavailable(), after_second_failure);
        keys.forget_before(NEXT_CALL);
        assert!(keys.check(Place { publish_id: RETRY.publish_id + 1, call: LATER_CALL, ..RETRY }).is_err());
        keys.forget_before(after_second_failure);
        assert!(keys.failures.is_empty() && keys.expiries.is_empty());
    }
}
