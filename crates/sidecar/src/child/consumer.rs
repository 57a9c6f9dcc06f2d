//! A consumer whose handler runs in the parent, where it can be asked to stop but not be cancelled.

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use rsc_client::consumer::{
    Consumer, Declined, Delivery, Interrupted, KeyGuard, KeyOwner, Receiver, RunningKeys,
};
use serde_json::{Value, json};
use tokio::sync::oneshot::error::RecvError;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use super::frames::Outcome;
use super::parent::{Call, Parent};
use super::settings::ConsumerSettings;
use crate::forward::OVERDUE_CHECK_INTERVAL;

/// How long a handler may take to return after its signal has aborted. After that it is *overdue*.
const ABORT_GRACE: Duration = Duration::from_secs(1);
/// The parent's event loop counts as blocked if it has not aborted a signal within this time.
const BLOCKED_AFTER: Duration = Duration::from_secs(5);
/// The consumer stays in its group with this many overdue handlers, or `concurrency` if that is higher.
const MIN_OVERDUE_LIMIT: u32 = 10;

/// The access of the parent's requests to a consumer, which may still be starting.
#[derive(Default)]
pub(super) struct Control {
    consumer: OnceLock<Consumer>,
    is_stopping: watch::Sender<bool>,
}

impl Control {
    pub(super) fn stop(&self) {
        self.is_stopping.send_replace(true);
        if let Some(consumer) = self.consumer.get() {
            consumer.begin_stop();
        }
    }

    pub(super) fn not_ready_reason(&self) -> Option<String> {
        let Some(consumer) = self.consumer.get() else { return Some("connecting to Redis".to_owned()) };
        consumer.member_health().not_ready_reason()
    }

    async fn stopping(&self) {
        let _ = self.is_stopping.subscribe().wait_for(|is_stopping| *is_stopping).await;
    }
}

/// The state that a consumer's workers share.
struct Workers {
    receiver: Receiver,
    control: Arc<Control>,
    parent: Arc<Parent>,
    running_keys: RunningKeys,
    owner: KeyOwner,
    handler_timeout: Duration,
    overdue_limit: u32,
    stuck: Mutex<StuckCalls>,
    /// Closes its channel when the last worker has ended.
    _alive: mpsc::Sender<Infallible>,
}

/// Whether a worker goes on after a call.
#[derive(PartialEq, Eq)]
enum Worker {
    Free,
    /// Its call was overdue, so another worker has taken its place.
    Replaced,
}

#[derive(Default)]
struct StuckCalls {
    /// Calls whose signal the parent has failed to abort.
    blocked: u32,
    overdue: u32,
}

/// Runs a consumer, and replies to its request once it has stopped.
///
/// Returns when the member has left, which is later if a handler outlasts the drain.
pub(super) async fn run(
    settings: ConsumerSettings,
    control: Arc<Control>,
    parent: Arc<Parent>,
    running_keys: RunningKeys,
) {
    let ConsumerSettings { builder, concurrency, handler_timeout, owner } = settings;
    let id = owner.consumer;
    let receiver = tokio::select! {
        biased;
        started = builder.subscribe() => match started {
            Ok(receiver) => receiver,
            Err(error) => return parent.reply(id, Err(error.into())),
        },
        () = control.stopping() => return parent.reply(id, Ok(Value::Null)),
    };
    let consumer = control.consumer.get_or_init(|| receiver.consumer().clone());
    let (alive, mut workers_ended) = mpsc::channel(1);
    let workers = Arc::new(Workers {
        receiver,
        control: Arc::clone(&control),
        parent: Arc::clone(&parent),
        running_keys,
        owner,
        handler_timeout,
        overdue_limit: concurrency.max(MIN_OVERDUE_LIMIT),
        stuck: Mutex::default(),
        _alive: alive,
    });
    (0..concurrency).for_each(|_| workers.spawn_worker());
    let ended = tokio::select! {
        () = control.stopping() => Ok(()),
        ended = consumer.terminated() => ended,
    };
    let report = consumer.stop().await;
    let report = json!({ "drained": report.drained, "abandoned": report.abandoned, "unconfirmed": report.unconfirmed });
    parent.reply(id, ended.map(|()| report).map_err(Into::into));
    drop(workers);
    workers_ended.recv().await;
    consumer.stop().await;
}

impl Workers {
    fn spawn_worker(self: &Arc<Self>) {
        tokio::spawn(Arc::clone(self).work());
    }

    async fn work(self: Arc<Self>) {
        while let Some(delivery) = self.receiver.receive(1).await.and_then(|mut one| one.pop()) {
            if self.handle(delivery).await == Worker::Replaced {
                return;
            }
        }
    }

    async fn handle(self: &Arc<Self>, delivery: Delivery) -> Worker {
        let Some(keys) = self.running_keys.acquire(self.owner, [&*delivery].into_iter()) else {
            delivery.fail(Declined::after(OVERDUE_CHECK_INTERVAL).while_key_is_running());
            return Worker::Free;
        };
        let mut call = match self.parent.call(self.owner.consumer, &delivery) {
            Ok(call) => call,
            Err(error) => {
                delivery.fail(error);
                return Worker::Free;
            }
        };
        let interruption = tokio::select! {
            biased;
            outcome = &mut call.ended => {
                settle(delivery, outcome);
                return Worker::Free;
            }
            () = delivery.lost() => Interrupted::Cancelled,
            () = sleep(self.handler_timeout) => Interrupted::TimedOut(self.handler_timeout),
        };
        if !self.abort(&mut call, &interruption).await {
            settle(delivery, call.ended.await);
            return Worker::Free;
        }
        if timeout(ABORT_GRACE, &mut call.ended).await.is_ok() {
            delivery.fail(interruption);
            return Worker::Free;
        }
        tracing::warn!(
            shard = delivery.stream_key(),
            key = delivery.printable_key(),
            id = delivery.id(),
            "handler ignores its signal; its key is blocked until it returns"
        );
        self.spawn_worker();
        self.count_stuck(|stuck| stuck.overdue += 1);
        self.await_overdue(delivery, call, keys, interruption).await;
        self.count_stuck(|stuck| stuck.overdue -= 1);
        Worker::Replaced
    }

    /// Waits for a handler that ignores its signal.
    ///
    /// While its delivery is unsettled, the message is reported as running, and no other member gets
    /// the key. If the shard is lost, the delivery is failed at once, so that the member can be assigned
    /// shards again. A stopping consumer needs no shards, so it still waits for the handler.
    async fn await_overdue(
        &self,
        delivery: Delivery,
        mut call: Call,
        mut keys: KeyGuard,
        interruption: Interrupted,
    ) {
        tokio::select! {
            biased;
            _ = &mut call.ended => return delivery.fail(interruption),
            () = delivery.lost() => {}
        }
        if *self.control.is_stopping.borrow() {
            let _ = call.ended.await;
            return delivery.fail(interruption);
        }
        keys.block_for_all();
        delivery.fail(interruption);
        let _ = call.ended.await;
    }

    /// Aborts the handler's signal, and returns whether that happened before the call ended.
    ///
    /// It waits for as long as the event loop is blocked. Otherwise a key would move on although its
    /// handler has not even been asked to stop, and further messages would time out without a call.
    async fn abort(&self, call: &mut Call, reason: &Interrupted) -> bool {
        self.parent.abort(call, reason);
        if let Ok(aborted) = timeout(BLOCKED_AFTER, &mut call.aborted).await {
            return aborted.is_ok();
        }
        self.count_stuck(|stuck| stuck.blocked += 1);
        let aborted = (&mut call.aborted).await;
        self.count_stuck(|stuck| stuck.blocked -= 1);
        aborted.is_ok()
    }

    /// Applies `change`, and keeps the consumer out of its group while it cannot handle messages.
    fn count_stuck(&self, change: impl FnOnce(&mut StuckCalls)) {
        let consumer = self.receiver.consumer();
        let mut stuck = self.stuck.lock();
        change(&mut stuck);
        if stuck.blocked > 0 {
            consumer.drain_and_suspend("the event loop is blocked");
        } else if stuck.overdue > self.overdue_limit {
            consumer.suspend(format!("{} handlers ignore their signal", stuck.overdue));
        } else {
            consumer.resume();
        }
    }
}

fn settle(delivery: Delivery, outcome: Result<Outcome, RecvError>) {
    let crashed = |_| Err(Interrupted::Crashed("the Node process has ended".to_owned()).into());
    match outcome.map_or_else(crashed, Outcome::into_result) {
        // `ack` logs a lost shard.
        Ok(()) => drop(delivery.ack()),
        Err(error) => delivery.fail(error),
    }
}
