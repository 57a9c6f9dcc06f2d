//! A consumer whose handler runs in the parent, where it can be asked to stop but not be cancelled.

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use rsc_client::consumer::{BoxError, CallControl, Consumer, ConsumerBuilder, Interrupted, Message};
use rsc_process::log_writer;
use serde_json::{Value, json};
use tokio::sync::oneshot::error::RecvError;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use super::frames::{Batches, Outcome};
use super::parent::{Call, Parent};

/// The parent's event loop counts as blocked if it has not aborted a signal within this time.
const BLOCKED_AFTER: Duration = Duration::from_secs(5);

/// The access of the parent's requests to a consumer, which may still be starting.
pub(super) struct Control {
    /// See [`ConsumerSettings::may_outlive_parent`](super::settings::ConsumerSettings::may_outlive_parent).
    pub(super) may_outlive_parent: bool,
    consumer: OnceLock<Consumer>,
    is_stopping: watch::Sender<bool>,
}

impl Control {
    pub(super) fn new(may_outlive_parent: bool) -> Self {
        Control { may_outlive_parent, consumer: OnceLock::new(), is_stopping: watch::Sender::default() }
    }

    pub(super) fn stop(&self) {
        self.is_stopping.send_replace(true);
        if let Some(consumer) = self.consumer.get() {
            consumer.begin_stop();
        }
    }

    /// Stops the consumer because the parent has ended.
    pub(super) fn stop_after_crash(&self) {
        if let Some(consumer) = self.consumer.get() {
            consumer.begin_stop_after_crash();
        }
        self.stop();
    }

    pub(super) fn not_ready_reason(&self) -> Option<String> {
        let Some(consumer) = self.consumer.get() else { return Some("connecting to Redis".to_owned()) };
        consumer.member_health().not_ready_reason()
    }

    async fn stopping(&self) {
        let _ = self.is_stopping.subscribe().wait_for(|is_stopping| *is_stopping).await;
    }
}

/// Passes a consumer's calls to the parent.
struct Handler {
    /// The ID under which the parent knows the consumer.
    client: u64,
    control: Arc<Control>,
    parent: Arc<Parent>,
    /// The number of calls whose signal the parent has failed to abort.
    blocked_calls: Mutex<u32>,
    /// Closes its channel when the last worker has ended.
    _alive: mpsc::Sender<Infallible>,
}

/// Runs a consumer, and replies to its request once it has stopped.
///
/// Returns when the member has left, which is later if a handler outlasts the drain.
pub(super) async fn run(
    id: u64,
    builder: ConsumerBuilder,
    batches: Option<Batches>,
    control: Arc<Control>,
    parent: Arc<Parent>,
) {
    let (alive, mut workers_ended) = mpsc::channel(1);
    let handler = Arc::new(Handler {
        client: id,
        control: Arc::clone(&control),
        parent: Arc::clone(&parent),
        blocked_calls: Mutex::new(0),
        _alive: alive,
    });
    let handle = move |messages, call_control| Arc::clone(&handler).handle(messages, call_control);
    let starting = async {
        match batches {
            Some(Batches { max_messages, per_key }) => {
                builder.start_unstoppable_batched(max_messages, per_key, handle).await
            }
            None => {
                builder
                    .start_unstoppable(move |message, call_control| handle(vec![message], call_control))
                    .await
            }
        }
    };
    let consumer = tokio::select! {
        biased;
        started = starting => match started {
            Ok(consumer) => control.consumer.get_or_init(|| consumer),
            Err(error) => return parent.reply(id, Err(error.into())),
        },
        () = control.stopping() => return parent.reply(id, Ok(Value::Null)),
    };
    let ended = tokio::select! {
        () = control.stopping() => Ok(()),
        ended = consumer.terminated() => ended,
    };
    let report = consumer.stop().await;
    let report = json!({ "drained": report.drained, "abandoned": report.abandoned, "unconfirmed": report.unconfirmed });
    // After the reply, the parent forgets the consumer's logger.
    flush_log().await;
    parent.reply(id, ended.map(|()| report).map_err(Into::into));
    workers_ended.recv().await;
    consumer.stop().await;
}

/// Waits until the log is written. If no thread can start, it gives up, whereas `spawn_blocking` would panic.
async fn flush_log() {
    let (sender, flushed) = oneshot::channel();
    let _ = std::thread::Builder::new().spawn(move || {
        log_writer::flush();
        sender.send(())
    });
    let _ = flushed.await;
}

impl Handler {
    /// Returns when the parent's handler has returned, even if the call is cancelled before that.
    async fn handle(
        self: Arc<Self>,
        messages: Vec<Message>,
        call_control: CallControl,
    ) -> Result<(), BoxError> {
        let mut call = self.parent.call(self.client, &messages)?;
        let reason = tokio::select! {
            biased;
            outcome = &mut call.ended => return result_of(outcome),
            reason = call_control.cancelled() => reason,
        };
        if self.abort(&mut call, &reason, &call_control).await {
            call_control.confirm_cancellation();
        }
        result_of(call.ended.await)
    }

    /// Aborts the handler's signal, and returns whether that happened before the call ended.
    ///
    /// It waits for as long as the event loop is blocked. Otherwise a key would move on although its
    /// handler has not even been asked to stop, and further messages would time out without a call.
    async fn abort(&self, call: &mut Call, reason: &Interrupted, control: &CallControl) -> bool {
        self.parent.abort(call, reason);
        // A request is no sign of trouble, so the event loop may stay busy for as long as without one.
        tokio::select! {
            aborted = &mut call.aborted => return aborted.is_ok(),
            () = control.overdue() => {}
        }
        if let Ok(aborted) = timeout(BLOCKED_AFTER, &mut call.aborted).await {
            return aborted.is_ok();
        }
        self.count_blocked(|calls| *calls += 1);
        let aborted = (&mut call.aborted).await;
        self.count_blocked(|calls| *calls -= 1);
        aborted.is_ok()
    }

    /// Applies `change`, and keeps the consumer out of its group while the event loop is blocked.
    fn count_blocked(&self, change: impl FnOnce(&mut u32)) {
        let mut blocked_calls = self.blocked_calls.lock();
        change(&mut blocked_calls);
        let Some(consumer) = self.control.consumer.get() else { return };
        if *blocked_calls > 0 {
            consumer.drain_and_suspend("the event loop is blocked");
        } else {
            consumer.resume();
        }
    }
}

fn result_of(outcome: Result<Outcome, RecvError>) -> Result<(), BoxError> {
    let crashed = |_| Err(Interrupted::Crashed("the Node process has ended".to_owned()).into());
    outcome.map_or_else(crashed, Outcome::into_result)
}
