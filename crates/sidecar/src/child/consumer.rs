//! A consumer whose handler runs in the parent, where it can be asked to stop but not be cancelled.

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use rsc_client::Failure;
use rsc_client::consumer::{BoxError, CallControl, Consumer, ConsumerBuilder, Interrupted, Message};
use rsc_process::log_writer;
use serde_json::{Value, json};
use tokio::sync::oneshot::error::RecvError;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use super::json::{Batches, Outcome};
use super::parent::{Call, Parent};

/// The parent counts as blocked if it has not passed a cancellation on within this time.
const BLOCKED_AFTER: Duration = Duration::from_secs(5);

/// The access of the parent's requests to a consumer, which may still be starting.
pub(super) struct Control {
    /// See [`ConsumerSettings::may_outlive_parent`](super::settings::ConsumerSettings::may_outlive_parent).
    pub(super) may_outlive_parent: bool,
    parent: Arc<Parent>,
    consumer: OnceLock<Consumer>,
    has_start_ended: watch::Sender<bool>,
    is_stopping: watch::Sender<bool>,
    /// The number of calls whose cancellation the parent has failed to pass on.
    blocked_calls: Mutex<u32>,
}

impl Control {
    pub(super) fn new(parent: Arc<Parent>, may_outlive_parent: bool) -> Self {
        Control {
            may_outlive_parent,
            parent,
            consumer: OnceLock::new(),
            has_start_ended: watch::Sender::default(),
            is_stopping: watch::Sender::default(),
            blocked_calls: Mutex::new(0),
        }
    }

    /// Keeps the consumer out of its group while the parent is frozen or blocked.
    pub(super) fn follow_parent(&self) {
        let Some(consumer) = self.consumer.get() else { return };
        if self.parent.is_frozen() {
            consumer.suspend(format!("the {} process is frozen", self.parent.name));
        } else if *self.blocked_calls.lock() > 0 {
            consumer.drain_and_suspend(format!("the {} process is blocked", self.parent.name));
        } else {
            consumer.resume();
        }
    }

    pub(super) async fn start_ended(&self) {
        let _ = self.has_start_ended.subscribe().wait_for(|has_ended| *has_ended).await;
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
    /// Closes its channel when the last worker has ended.
    _alive: mpsc::Sender<Infallible>,
}

/// Runs a consumer, and replies to its request once it has stopped.
///
/// Returns when the member has left, which is later if a handler outlasts the drain.
pub(super) async fn run(id: u64, builder: ConsumerBuilder, batches: Option<Batches>, control: Arc<Control>) {
    let reply = |result: Result<Value, Failure>| control.parent.reply(id, result);
    let (alive, mut workers_ended) = mpsc::channel(1);
    let handler = Arc::new(Handler { client: id, control: Arc::clone(&control), _alive: alive });
    let handle = move |messages, call_control| Arc::clone(&handler).handle(messages, call_control);
    let own_control = Arc::clone(&control);
    let builder = builder.on_created(move |receiver| {
        own_control.consumer.get_or_init(|| receiver.consumer().clone());
    });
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
    let started = tokio::select! {
        biased;
        started = starting => started.map(drop),
        () = control.stopping() => Ok(()),
    };
    let (Ok(()), Some(consumer)) = (&started, control.consumer.get()) else {
        flush_log().await;
        let style = control.parent.style();
        reply(started.map(|()| Value::Null).map_err(|error| Failure::of_start(&error, style)));
        control.has_start_ended.send_replace(true);
        return;
    };
    control.has_start_ended.send_replace(true);
    control.follow_parent();
    let ended = tokio::select! {
        () = control.stopping() => Ok(()),
        ended = consumer.terminated() => ended,
    };
    let report = consumer.stop().await;
    let report = json!({ "drained": report.drained, "abandoned": report.abandoned, "unconfirmed": report.unconfirmed });
    // After the reply, the parent forgets the consumer's logger.
    flush_log().await;
    reply(ended.map(|()| report).map_err(Into::into));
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
        let mut call = self.control.parent.call(self.client, &messages)?;
        let reason = tokio::select! {
            biased;
            outcome = &mut call.ended => return self.result_of(outcome),
            reason = call_control.cancelled() => reason,
        };
        // Without the box, this rare path would enlarge the future of every call, which is moved several times.
        if Box::pin(self.abort(&mut call, &reason, &call_control)).await {
            call_control.confirm_cancellation();
        }
        self.result_of(call.ended.await)
    }

    /// Has the parent ask the handler to stop, and returns whether that happened before the call ended.
    ///
    /// It waits for as long as the parent is blocked. Otherwise a key would move on although its
    /// handler has not even been asked to stop, and further messages would time out without a call.
    async fn abort(&self, call: &mut Call, reason: &Interrupted, control: &CallControl) -> bool {
        self.control.parent.abort(call, reason);
        // A request is no sign of trouble, so the parent may stay busy for as long as without one.
        tokio::select! {
            aborted = &mut call.aborted => return aborted.is_ok(),
            () = control.overdue() => {}
        }
        if let Ok(aborted) = timeout(BLOCKED_AFTER, &mut call.aborted).await {
            return aborted.is_ok();
        }
        *self.control.blocked_calls.lock() += 1;
        self.control.follow_parent();
        let aborted = (&mut call.aborted).await;
        *self.control.blocked_calls.lock() -= 1;
        self.control.follow_parent();
        aborted.is_ok()
    }

    fn result_of(&self, outcome: Result<Outcome, RecvError>) -> Result<(), BoxError> {
        let crash = || Interrupted::Crashed(format!("the {} process has ended", self.control.parent.name));
        outcome.map_or_else(|_| Err(crash().into()), Outcome::into_result)
    }
}
