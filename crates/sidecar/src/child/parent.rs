//! Writes to the parent, and keeps track of its running handlers.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rsc_client::consumer::{BoxError, Declined, Interrupted, Message};
use rsc_client::{Failure, NameStyle};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::{Notify, oneshot};

use super::frames::{Answer, Outgoing, TooLong};
use super::json::{Event, Outcome};

/// Has room for the calls of a busy consumer, so that the outbox seldom grows.
const OUTBOX_BYTES: usize = 8 << 10;
/// A parent that has answered none of this many pings is frozen. Counting them leaves out the time for which this
/// process was stopped too.
const MAX_UNANSWERED_PINGS: u32 = 20;
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(1);

pub(super) type Output = Box<dyn AsyncWrite + Send + Unpin>;

pub(super) struct Parent {
    /// See [`Hello::name`](super::json::Hello::name).
    pub(super) name: String,
    outbox: Arc<Outbox>,
    /// `None` once the parent has ended.
    calls: Mutex<Option<HashMap<u64, CallSenders>>>,
    next_call: AtomicU64,
    pings: Mutex<Pings>,
}

/// The frames that wait to be written.
#[derive(Default)]
struct Outbox {
    /// It holds at most two frames for each running call and one for each open request. The consumers
    /// limit the former, and the parent the latter.
    frames: Mutex<Vec<u8>>,
    has_frames: Notify,
}

#[derive(Clone, Copy, Default)]
struct Pings {
    unanswered: u32,
    last_pong: Option<Pong>,
}

#[derive(Clone, Copy)]
struct Pong {
    /// In milliseconds on the parent's clock.
    sent_at: i64,
    received_at: Instant,
}

impl Pong {
    /// Returns a time on the parent's clock until which neither its silence nor the lease can move a shard.
    fn start_by(self, lease_remaining: Duration) -> i64 {
        let lease_end = self.received_at.elapsed().saturating_add(lease_remaining);
        let safe_for = lease_end.min(PING_INTERVAL * MAX_UNANSWERED_PINGS);
        self.sent_at.saturating_add(i64::try_from(safe_for.as_millis()).unwrap_or(0))
    }
}

struct CallSenders {
    aborted: Option<oneshot::Sender<()>>,
    ended: oneshot::Sender<Outcome>,
}

/// A handler that runs in the parent.
pub(super) struct Call {
    id: u64,
    /// Fails if the handler or the parent ends before the handler has been asked to stop.
    pub(super) aborted: oneshot::Receiver<()>,
    /// Fails if the parent ends first.
    pub(super) ended: oneshot::Receiver<Outcome>,
}

impl Parent {
    pub(super) fn new(name: String, output: Output) -> Self {
        let outbox = Arc::new(Outbox::default());
        tokio::spawn(Arc::clone(&outbox).write_to(output));
        let calls = Mutex::new(Some(HashMap::new()));
        Parent { name, outbox, calls, next_call: AtomicU64::new(0), pings: Mutex::default() }
    }

    /// Returns how the parent's library spells its options.
    pub(super) fn style(&self) -> NameStyle {
        match self.name.as_str() {
            "Java" => NameStyle::Java,
            "Go" => NameStyle::Go,
            _ => NameStyle::Node,
        }
    }

    pub(super) fn is_frozen(&self) -> bool {
        self.pings.lock().unanswered > MAX_UNANSWERED_PINGS
    }

    pub(super) fn ping(&self) {
        self.pings.lock().unanswered += 1;
        self.send(Event::Ping);
    }

    pub(super) fn note_pong(&self, at: i64) {
        let last_pong = Some(Pong { sent_at: at, received_at: Instant::now() });
        *self.pings.lock() = Pings { unanswered: 0, last_pong };
    }

    /// Ends the calls of a frozen parent. It learns of that when it reads on.
    pub(super) fn abandon_calls(&self) {
        for (call, senders) in self.calls.lock().iter_mut().flat_map(HashMap::drain) {
            let reason = format!("the {} process was frozen, so its shards have moved", self.name);
            self.send(Event::Abort { call, cause: "frozen", reason });
            let _ = senders.ended.send(Outcome::Abandoned);
        }
    }

    pub(super) fn reply(&self, id: u64, result: Result<impl Into<Answer>, Failure>) {
        let answer = match result {
            Ok(answer) => answer.into(),
            Err(failure) => return self.refuse(id, &failure),
        };
        if let Err(TooLong { bytes }) = self.outbox.push(&Outgoing::Answer { id, answer: &answer }) {
            let message = format!("the answer has {bytes} bytes, which is too large for {}", self.name);
            self.refuse(id, &Failure::new("RscError", message));
        }
    }

    pub(super) fn refuse(&self, id: u64, failure: &Failure) {
        self.send(Event::Reply { id, value: None, failure: Some(failure) });
    }

    /// Starts the handler of the consumer `client`.
    ///
    /// # Errors
    /// Fails if the messages are too large, and returns [`struct@Declined`] if the parent has ended or is frozen.
    pub(super) fn call(&self, client: u64, messages: &[Message]) -> Result<Call, BoxError> {
        if self.is_frozen() {
            return Err(Declined.into());
        }
        let id = self.next_call.fetch_add(1, Ordering::Relaxed);
        let last_pong = self.pings.lock().last_pong;
        let start_by =
            last_pong.zip(messages.first()).map(|(pong, first)| pong.start_by(first.lease_remaining()));
        let frame = Outgoing::Call { call: id, client, start_by, messages };
        let mut calls = self.calls.lock();
        let calls = calls.as_mut().ok_or(Declined)?;
        self.outbox.push(&frame).map_err(|TooLong { bytes }| {
            format!("the message has {bytes} bytes, which is too large for {}", self.name)
        })?;
        let (aborted_sender, aborted) = oneshot::channel();
        let (ended_sender, ended) = oneshot::channel();
        calls.insert(id, CallSenders { aborted: Some(aborted_sender), ended: ended_sender });
        Ok(Call { id, aborted, ended })
    }

    pub(super) fn abort(&self, call: &Call, reason: &Interrupted) {
        let cause = match reason {
            Interrupted::TimedOut(_) => "timeout",
            Interrupted::CancelledOnRequest => "request",
            _ => "lease",
        };
        self.send(Event::Abort { call: call.id, cause, reason: reason.to_string() });
    }

    pub(super) fn confirm_abort(&self, id: u64) {
        let sender = self.calls.lock().as_mut().and_then(|calls| calls.get_mut(&id)?.aborted.take());
        if let Some(sender) = sender {
            let _ = sender.send(());
        }
    }

    pub(super) fn end_call(&self, id: u64, outcome: Outcome) {
        let senders = self.calls.lock().as_mut().and_then(|calls| calls.remove(&id));
        if let Some(senders) = senders {
            let _ = senders.ended.send(outcome);
        }
    }

    /// Notes that the parent has ended.
    pub(super) fn end_all_calls(&self) {
        self.calls.lock().take();
    }

    fn send(&self, event: Event<'_>) {
        // Only messages and the values of replies can be too long.
        let _ = self.outbox.push(&Outgoing::Event(event));
    }
}

impl Outbox {
    fn push(&self, frame: &Outgoing<'_>) -> Result<(), TooLong> {
        let mut frames = self.frames.lock();
        if frames.is_empty() {
            frames.reserve(OUTBOX_BYTES);
            self.has_frames.notify_one();
        }
        frame.append_to(&mut frames)
    }

    async fn write_to(self: Arc<Self>, mut output: Output) {
        loop {
            self.has_frames.notified().await;
            // The workers that are ready add their frames meanwhile, so that they share one write.
            tokio::task::yield_now().await;
            let frames = std::mem::take(&mut *self.frames.lock());
            // A write fails only when the parent has ended, which the reader notices too.
            let _ = output.write_all(&frames).await;
        }
    }
}
