//! The task that drives [`ProducerState`](crate::state::ProducerState) and executes its actions.
//!
//! It runs on the thread that drives the Redis connections, so a cancelled call or a blocked
//! application runtime cannot delay the messages of other calls.

use std::collections::{BTreeMap, HashMap};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use rsc_protocol::keys::shard_key;
use rsc_redis::{Cause, ErrorDetail};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use super::batch::{Reply, Request, Stop};
use super::circuit_breaker::CircuitBreakers;
use super::command::check_message;
use super::error::PublishError;
use super::failed_keys::{CallStamp, FailedKeys, Stage};
use super::open_call::OpenCall;
use super::publish::{Call, Outcome};
use super::receipt::{Receipt, Receipts};
use super::refresh::Fetch;
use super::shared::{Input, Shared};
use super::startup;
use crate::state::{Batch, BatchOutcome, ProducerAction, ProducerEvent, RouteError, Submission};
use crate::transport::redis::Redis;

/// Timers stop while the machine is suspended but the routing TTL does not, so wake up regularly.
const MAX_SLEEP: Duration = Duration::from_secs(1);
/// Avoids spinning when a timer fires slightly early.
const MIN_SLEEP: Duration = Duration::from_millis(1);
/// The number of inputs handled between two checks for replies.
const MAX_INPUTS: usize = 4_096;

/// Runs until the producer is closed and every call has its outcomes.
pub(super) async fn run(
    shared: Arc<Shared>,
    redis: Arc<Redis>,
    mut inbox: mpsc::UnboundedReceiver<Input>,
    fetch: watch::Sender<Fetch>,
) {
    let breakers = CircuitBreakers::new(&shared, &redis);
    let mut probes = pin!(breakers.watch());
    let mut sender = Sender {
        shared: &shared,
        redis: &redis,
        breakers: &breakers,
        fetch: &fetch,
        receipts: Receipts::new(),
        calls: BTreeMap::new(),
        next_publish_id: 0,
        last_admitted: CallStamp::default(),
        failed_keys: FailedKeys::new(&shared.failure_count),
        errors: HashMap::new(),
        events: Vec::new(),
        requests: Vec::new(),
    };
    let mut inputs = Vec::new();
    let mut in_flight = FuturesUnordered::new();
    // A shard's next batch is formed as late as possible, so that the callers of its last one can join it.
    let mut pausing = FuturesUnordered::new();
    let after_pause = async |(shard, event): (u32, ProducerEvent)| {
        redis.end_of_pause(&shard_key(&shared.stream, shard)).await;
        event
    };
    let mut timer = pin!(sleep(Duration::ZERO));
    let mut permission_checks = pin!(async {
        startup::wait_until_usable(&shared, &redis).await;
        shared.permissions.watch(&redis).await
    });
    let mut deployment_checks = pin!(shared.deployment.run(&redis).fuse());
    let mut is_open = true;
    while is_open || !sender.calls.is_empty() {
        let mut has_fired = false;
        tokio::select! {
            Some(reply) = in_flight.next() => pausing.push(after_pause(sender.on_reply(reply))),
            Some(event) = pausing.next() => sender.events.push(event),
            input = inbox.recv(), if is_open => {
                is_open = input.is_some();
                inputs.extend(input);
            }
            () = &mut timer => has_fired = true,
            never = &mut permission_checks => match never {},
            other = &mut deployment_checks => {
                tracing::error!(stream = shared.stream, error = %other, "wrong Redis or coordinator; publishing nothing");
            }
            never = &mut probes => match never {},
        }
        // Take everything else that is ready, so that it shares the next batches.
        while let Some(Some(reply)) = in_flight.next().now_or_never() {
            pausing.push(after_pause(sender.on_reply(reply)));
        }
        while let Some(Some(event)) = pausing.next().now_or_never() {
            sender.events.push(event);
        }
        inputs.extend(std::iter::from_fn(|| inbox.try_recv().ok()).take(MAX_INPUTS));
        let mut submissions = Vec::with_capacity(inputs.len());
        let mut has_response = false;
        for input in inputs.drain(..) {
            match input {
                Input::Publish(call) => sender.admit(call, &mut submissions),
                Input::Response(event, error) => {
                    // An outage of Redis also ends the routing, and then no batch would reveal it. Every
                    // stream has shard 0.
                    if error.as_ref().is_some_and(|error| !error.is_permanent()) {
                        breakers.suspect(0, shared.clock.now());
                    }
                    if let ProducerEvent::Routing { routing, .. } = &event {
                        shared.deployment.expect(&redis, routing.deployment.as_ref());
                    }
                    shared.set_refresh_error(error);
                    sender.events.push(event);
                    has_response = true;
                }
                Input::RedisReturned => sender.events.push(ProducerEvent::RedisReturned),
                Input::Close => inbox.close(),
            }
        }
        sender.forget_failures();
        sender.events.push(if is_open { ProducerEvent::Publish(submissions) } else { ProducerEvent::Close });
        let wakes_in = sender.apply_events();
        if has_response {
            shared.notify_changed();
        }
        for (request, receipt) in std::mem::take(&mut sender.requests) {
            let goes_ahead = request.is_worth_a_write();
            in_flight.push(breakers.observe(request.shard(), request.send(receipt)));
            if goes_ahead {
                // Redis appends this batch while the commands of the next ones are built.
                if let Some(Some(reply)) = in_flight.next().now_or_never() {
                    pausing.push(after_pause(sender.on_reply(reply)));
                }
                tokio::task::yield_now().await;
            }
        }
        let wakeup = Instant::now() + wakes_in.clamp(MIN_SLEEP, MAX_SLEEP);
        if has_fired || wakeup < timer.deadline() {
            timer.as_mut().reset(wakeup);
        }
    }
}

struct Sender<'a> {
    shared: &'a Shared,
    redis: &'a Redis,
    breakers: &'a CircuitBreakers<'a>,
    fetch: &'a watch::Sender<Fetch>,
    receipts: Receipts,
    /// Keyed by the publish ID of the first message. The others have consecutive IDs.
    calls: BTreeMap<u64, OpenCall>,
    next_publish_id: u64,
    last_admitted: CallStamp,
    failed_keys: FailedKeys<'a>,
    /// The error of each shard that is waiting for a retry, or whose fence could not be raised.
    errors: HashMap<u32, PublishError>,
    /// The events that the state machine has not seen yet.
    events: Vec<ProducerEvent>,
    /// The batches to start.
    requests: Vec<(Request<'a>, Receipt)>,
}

impl Sender<'_> {
    /// Registers a call and adds its valid messages to `submissions`.
    fn admit(&mut self, call: Call, submissions: &mut Vec<Submission>) {
        let first_id = self.next_publish_id;
        self.next_publish_id += call.messages.len() as u64;
        self.last_admitted = call.stamp;
        let mut open = OpenCall::new(call);
        for (index, publish_id) in (first_id..self.next_publish_id).enumerate() {
            let message = &open.messages()[index];
            let place = open.place_of(index, publish_id);
            let checked = check_message(message, self.shared.max_message_size)
                .and_then(|()| self.breakers.check(&message.key))
                .and_then(|()| open.check_order(index))
                .and_then(|()| self.failed_keys.check(Stage::Admission, place));
            match checked {
                Ok(()) => submissions.push(Submission {
                    publish_id,
                    key: message.key.clone(),
                    size: message.size(),
                }),
                Err(error) => {
                    if !open.is_cancelled() {
                        self.failed_keys.record(Stage::Admission, place, &error);
                    }
                    open.finish(index, Err(error));
                }
            }
        }
        if open.is_complete() {
            open.reply();
        } else {
            self.calls.insert(first_id, open);
        }
    }

    /// Records a message's outcome, and completes its call if it was the last one.
    fn finish(&mut self, publish_id: u64, outcome: Outcome) {
        let Some((&first_id, open)) = self.calls.range_mut(..=publish_id).next_back() else { return };
        let index = (publish_id - first_id) as usize;
        if let Err(error) = &outcome
            && !open.is_cancelled()
        {
            self.failed_keys.record(Stage::Queue, open.place_of(index, publish_id), error);
        }
        open.finish(index, outcome);
        if open.is_complete()
            && let Some(complete) = self.calls.remove(&first_id)
        {
            complete.reply();
        }
    }

    fn forget_failures(&mut self) {
        let oldest_open = self.calls.values().next().map(OpenCall::stamp);
        self.failed_keys.forget(self.last_admitted, oldest_open);
    }

    /// Executes the actions for `events`, and returns the time until the next tick.
    fn apply_events(&mut self) -> Duration {
        let (actions, wakes_in) = self.shared.handle(self.events.drain(..));
        for action in actions {
            match action {
                ProducerAction::Fetch { request, etag } => drop(self.fetch.send(Fetch { request, etag })),
                ProducerAction::Send(batch) => self.prepare(&batch),
                ProducerAction::Fail { publish_id, reason } => {
                    self.finish(publish_id, Err(self.error(reason)))
                }
            }
        }
        wakes_in
    }

    /// Builds the request for a batch, without the messages of cancelled calls and of failed keys.
    ///
    /// A key is in one batch at a time, so its earlier messages are in this batch or have their outcomes.
    fn prepare(&mut self, batch: &Batch) {
        let mut request = Request::new(self.shared, self.redis, batch);
        for &publish_id in &batch.publish_ids {
            let Some((first_id, open)) = self.calls.range(..=publish_id).next_back() else { continue };
            let index = (publish_id - first_id) as usize;
            let added = if open.is_cancelled() {
                Err(PublishError::Closed)
            } else {
                open.check_order(index)
                    .and_then(|()| self.failed_keys.check(Stage::Queue, open.place_of(index, publish_id)))
                    .and_then(|()| request.add(publish_id, open, index))
            };
            if let Err(error) = added {
                self.finish(publish_id, Err(error));
            }
        }
        self.requests.push((request, self.receipts.take(self.shared, batch.shard)));
    }

    /// Records the outcomes of a batch. Returns its shard, and the event that lets the next batch start there.
    fn on_reply(
        &mut self,
        Reply { shard, mut publish_ids, outcomes, stop, timed_out, receipt }: Reply,
    ) -> (u32, ProducerEvent) {
        self.receipts.put_back(shard, receipt);
        let only_raises_fence = publish_ids.is_empty();
        let mut unsent = publish_ids.split_off(outcomes.len());
        for (publish_id, outcome) in publish_ids.into_iter().zip(outcomes) {
            self.finish(publish_id, outcome);
        }
        let previous = self.errors.remove(&shard);
        let outcome = match stop {
            Stop::Done => BatchOutcome::Done,
            Stop::Fenced(layout) => BatchOutcome::Fenced(layout),
            Stop::NoStream => BatchOutcome::NoStream,
            // Nothing creates the shards of a deleted stream again.
            Stop::NotCreated(_) if self.shared.is_routing_rejected() => BatchOutcome::NoStream,
            Stop::NotCreated(error) => {
                self.errors.insert(shard, error);
                BatchOutcome::NotCreated
            }
            Stop::Retry(error) => {
                // An earlier error explains more than an attempt that ran out of time.
                self.errors.insert(shard, previous.filter(|_| timed_out).unwrap_or(error));
                BatchOutcome::Retry
            }
            Stop::Failed(error) => {
                unsent.drain(..).for_each(|publish_id| self.finish(publish_id, Err(error.clone())));
                self.errors.extend(only_raises_fence.then_some((shard, error)));
                BatchOutcome::Failed
            }
        };
        (shard, ProducerEvent::Replied { shard, unsent, outcome })
    }

    fn error(&self, reason: RouteError) -> PublishError {
        let stream = &self.shared.stream;
        match reason {
            RouteError::NoShards => PublishError::NoShards { stream: stream.clone() },
            RouteError::RoutingUnavailable => self.shared.routing_error(None),
            RouteError::StreamMissing(shard) => self.shared.routing_error(Some(shard_key(stream, shard))),
            RouteError::ShardUnavailable(shard) => self.errors.get(&shard).cloned().unwrap_or_else(|| {
                let cause = ErrorDetail::new(Cause::SendDeadline).unavailable().into();
                PublishError::Unavailable { stream_key: shard_key(stream, shard), cause }
            }),
        }
    }
}
