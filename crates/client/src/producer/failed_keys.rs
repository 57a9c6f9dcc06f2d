//! Stops a key's unsent messages in other calls, once one of its messages has failed and may be retried.
//!
//! Otherwise those messages would be stored, and the retry would follow them.
//!
//! The number of the producer's failures serves as a logical clock. A call has the number that its caller had
//! seen, so only later failures stop it, however long it has waited in a library's queue. A retry has seen the
//! failure of its message.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::error::PublishError;

/// How many failures of a producer have stopped a key so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct FailureCount(pub u64);

/// When a call was made, on the clock of [`FailureCount`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CallStamp {
    /// The failures that had happened before the call. They do not stop it.
    pub seen: FailureCount,
    /// The lowest `seen` of this call and of all that the producer will get after it.
    pub seen_by_all: FailureCount,
}

impl CallStamp {
    /// Returns the stamp of a call that has overtaken no earlier one.
    #[must_use]
    pub fn in_order(seen: FailureCount) -> Self {
        CallStamp { seen, seen_by_all: seen }
    }
}

/// A message's place in the order of its key.
#[derive(Clone, Copy)]
pub(super) struct Place<'a> {
    pub(super) key: &'a [u8],
    pub(super) publish_id: u64,
    pub(super) seen: FailureCount,
}

/// The step at which a message fails or is checked.
#[derive(Clone, Copy)]
pub(super) enum Stage {
    /// Its call has just arrived.
    Admission,
    /// It has been admitted.
    Queue,
}

/// The retryable failures that can still stop a call.
///
/// It has at most two for each key, and only those that an unanswered call has not seen. The last ones stay
/// until the next call.
pub(super) struct FailedKeys<'a> {
    count: &'a AtomicU64,
    /// These overtake their key's queued messages, so they must not replace the failure that stops those.
    at_admission: LastFailures,
    in_queue: LastFailures,
}

impl<'a> FailedKeys<'a> {
    /// Callers read their [`FailureCount`] from `count`.
    pub(super) fn new(count: &'a AtomicU64) -> Self {
        FailedKeys { count, at_admission: LastFailures::default(), in_queue: LastFailures::default() }
    }

    /// Notes the failure of a message, if a retry could follow it.
    pub(super) fn record(&mut self, stage: Stage, message: Place<'_>, error: &PublishError) {
        // A message that an earlier one has stopped must not stop the retry of that one, however it fails.
        let is_stopped = matches!(error, PublishError::EarlierFailed { .. })
            || self.at_admission.stopping(message).is_some()
            || self.in_queue.stopping(message).is_some();
        if !error.is_retryable() || is_stopped {
            return;
        }
        let number = FailureCount(self.count.fetch_add(1, Ordering::Relaxed) + 1);
        let failures = match stage {
            Stage::Admission => &mut self.at_admission,
            Stage::Queue => &mut self.in_queue,
        };
        failures
            .insert(message.key, Failure { publish_id: message.publish_id, number, error: error.clone() });
    }

    /// Fails if a message must not pass `stage`.
    pub(super) fn check(&self, stage: Stage, message: Place<'_>) -> Result<(), PublishError> {
        let failures = match stage {
            Stage::Admission => &self.at_admission,
            Stage::Queue => &self.in_queue,
        };
        match failures.stopping(message) {
            Some(failure) => Err(PublishError::EarlierFailed { cause: Box::new(failure.error.clone()) }),
            None => Ok(()),
        }
    }

    /// Forgets the failures that can stop no call, given the call that was admitted last and the oldest open one.
    pub(super) fn forget(&mut self, last_admitted: CallStamp, oldest_open: Option<CallStamp>) {
        self.at_admission.forget_up_to(last_admitted.seen_by_all);
        self.in_queue.forget_up_to(oldest_open.unwrap_or(last_admitted).seen_by_all);
    }
}

struct Failure {
    publish_id: u64,
    /// The count that includes this failure.
    number: FailureCount,
    error: PublishError,
}

/// The last failure of each key at one stage.
#[derive(Default)]
struct LastFailures {
    by_key: HashMap<Arc<[u8]>, Failure>,
    keys_by_number: BTreeMap<FailureCount, Arc<[u8]>>,
}

impl LastFailures {
    fn insert(&mut self, key: &[u8], failure: Failure) {
        let key = Arc::<[u8]>::from(key);
        self.keys_by_number.insert(failure.number, Arc::clone(&key));
        if let Some(replaced) = self.by_key.insert(key, failure) {
            self.keys_by_number.remove(&replaced.number);
        }
    }

    fn stopping(&self, Place { key, publish_id, seen }: Place<'_>) -> Option<&Failure> {
        self.by_key.get(key).filter(|failure| failure.publish_id < publish_id && seen < failure.number)
    }

    fn forget_up_to(&mut self, seen: FailureCount) {
        while let Some(oldest) = self.keys_by_number.first_entry()
            && *oldest.key() <= seen
        {
            self.by_key.remove(&oldest.remove());
        }
        if self.by_key.is_empty() {
            self.by_key.shrink_to_fit();
        }
    }
}

#[cfg(test)]
mod tests {
    use rsc_redis::ErrorDetail;

    use super::*;

    const STAGES: [Stage; 2] = [Stage::Admission, Stage::Queue];
    const BEFORE_FAILURE: FailureCount = FailureCount(0);
    const AFTER_FAILURE: FailureCount = FailureCount(1);
    const FAILED: Place<'_> = Place { key: b"a", publish_id: 10, seen: BEFORE_FAILURE };
    const CONCURRENT: Place<'_> = Place { key: b"a", publish_id: 11, seen: BEFORE_FAILURE };
    const RETRY: Place<'_> = Place { key: b"a", publish_id: 12, seen: AFTER_FAILURE };

    fn unavailable() -> PublishError {
        let cause = ErrorDetail::other("away").unavailable().into();
        PublishError::Unavailable { stream_key: "orders:0".to_owned(), cause }
    }

    fn after<'a>(count: &'a AtomicU64, stage: Stage, error: &PublishError) -> FailedKeys<'a> {
        let mut keys = FailedKeys::new(count);
        keys.record(stage, FAILED, error);
        keys
    }

    #[test]
    fn failure_stops_only_later_messages_of_its_key_in_calls_from_before_it() {
        for stage in STAGES {
            let count = AtomicU64::new(0);
            let keys = after(&count, stage, &unavailable());
            assert!(keys.check(stage, CONCURRENT).unwrap_err().is_retryable());
            assert!(keys.check(stage, Place { key: b"b", ..CONCURRENT }).is_ok());
            assert!(keys.check(stage, Place { publish_id: FAILED.publish_id - 1, ..FAILED }).is_ok());
            assert!(keys.check(stage, RETRY).is_ok());
        }
    }

    #[test]
    fn invalid_or_cancelled_message_stops_no_other() {
        for stage in STAGES {
            for error in [PublishError::NoFields, PublishError::Closed] {
                assert!(after(&AtomicU64::new(0), stage, &error).check(stage, CONCURRENT).is_ok(), "{error}");
            }
        }
    }

    #[test]
    fn stopped_message_that_fails_by_itself_does_not_stop_the_retry() {
        for first_stage in STAGES {
            for second_stage in STAGES {
                let count = AtomicU64::new(0);
                let mut keys = after(&count, first_stage, &unavailable());
                keys.record(second_stage, CONCURRENT, &unavailable());
                assert!(STAGES.iter().all(|stage| keys.check(*stage, RETRY).is_ok()));
            }
        }
    }

    #[test]
    fn retry_that_is_refused_at_once_leaves_the_queued_messages_stopped() {
        let count = AtomicU64::new(0);
        let mut keys = after(&count, Stage::Queue, &unavailable());
        keys.record(Stage::Admission, RETRY, &unavailable());
        assert!(keys.check(Stage::Queue, CONCURRENT).is_err());
    }

    #[test]
    fn failure_is_kept_for_a_call_that_a_later_one_has_overtaken() {
        for stage in STAGES {
            let count = AtomicU64::new(0);
            let mut keys = after(&count, stage, &unavailable());
            keys.forget(CallStamp { seen: AFTER_FAILURE, seen_by_all: BEFORE_FAILURE }, None);
            assert!(keys.check(stage, CONCURRENT).is_err());
        }
    }

    #[test]
    fn key_has_one_failure_until_the_calls_before_it_have_ended() {
        let after_both = CallStamp::in_order(FailureCount(2));
        let count = AtomicU64::new(0);
        let mut keys = after(&count, Stage::Queue, &unavailable());
        keys.record(Stage::Queue, RETRY, &unavailable());
        assert_eq!(keys.in_queue.keys_by_number.len(), 1);

        keys.forget(after_both, Some(CallStamp::in_order(AFTER_FAILURE)));
        assert!(keys.check(Stage::Queue, Place { publish_id: RETRY.publish_id + 1, ..RETRY }).is_err());

        keys.forget(after_both, None);
        assert!(keys.in_queue.by_key.is_empty() && keys.in_queue.keys_by_number.is_empty());
    }
}
