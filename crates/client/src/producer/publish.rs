//! The caller's side of a publish: submits messages to the sender task and awaits their outcomes.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rsc_protocol::outbox::Marking;
use rsc_redis::ErrorDetail;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::error::PublishError;
use super::failed_keys::CallStamp;
use super::message::{Message, Published};
use super::shared::{Input, Shared};

/// How much longer than its limit a call waits for the sender task, which does not exist in a
/// forked process.
const SENDER_GRACE: Duration = Duration::from_secs(5);

pub(super) type Outcome = Result<Published, PublishError>;

/// The numbers of a call that publishes rows of an outbox. Its batches record their outcomes here.
pub(super) type SharedMarking = Arc<Mutex<Marking>>;

/// One call of `publish` or `publish_batch`.
pub(super) struct Call {
    pub(super) stamp: CallStamp,
    /// Shared with the batches in flight.
    pub(super) messages: Arc<Vec<Message>>,
    pub(super) marking: Option<SharedMarking>,
    /// Closed if the call was cancelled.
    pub(super) reply: oneshot::Sender<Vec<Outcome>>,
}

/// Publishes messages and returns their outcomes in the same order.
pub(super) async fn publish(
    shared: &Shared,
    messages: Vec<Message>,
    marking: Option<SharedMarking>,
    stamp: CallStamp,
) -> Vec<Outcome> {
    let started = Instant::now();
    let count = messages.len();
    let (reply, outcomes) = oneshot::channel();
    let call = Call { stamp, messages: Arc::new(messages), marking, reply };
    let outcomes = if shared.inbox.send(Input::Publish(call)).is_err() {
        vec![Err(shared.closed_error()); count]
    } else if let Ok(Ok(outcomes)) = timeout_at(started + shared.max_call_time + SENDER_GRACE, outcomes).await
    {
        outcomes
    } else {
        let cause =
            ErrorDetail::other("the producer's background thread did not respond").unavailable().into();
        vec![Err(PublishError::Indeterminate { stream_key: shared.stream.clone(), cause }); count]
    };
    let seconds = started.elapsed().as_secs_f64();
    for outcome in &outcomes {
        match outcome {
            Ok(_) => {
                shared.metrics.published.increment(1);
                shared.metrics.seconds.record(seconds);
            }
            Err(error) => shared.metrics.failed(error),
        }
    }
    outcomes
}
