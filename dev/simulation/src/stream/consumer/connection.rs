//! Carries a consumer's requests to Redis, and the replies back.
//!
//! A request that has timed out or was aborted can still arrive. A failover that undoes a write which the
//! replicas have not confirmed is the same as a lost request, because the core acts on no such reply.

use std::rc::Rc;

use rsc_consumer_core::{Answer, Event, Reply, Request, RequestError, RequestErrorKind, RequestId, WaitEnd};
use rsc_protocol::monitoring::EntryId;

use super::ConsumerEvent;
use crate::common::clock::to_millis;
use crate::stream::requests::Client;
use crate::stream::world::{self, StreamWorld};

/// The event that ends a request.
#[derive(Clone, Debug)]
pub(super) enum Awaited {
    Reply,
    /// The reply that says that the dead letters of these messages are stored.
    DeadLetters(Vec<u64>),
    /// The shard's next message.
    Message {
        shard: u32,
    },
}

/// A request that reaches Redis.
#[derive(Debug)]
pub(crate) struct Arrival {
    consumer: usize,
    shard: u32,
    id: RequestId,
    request: Box<Request>,
    /// The delay of the reply, or `None` if the consumer does not get it in time.
    reply_delay: Option<i64>,
}

impl StreamWorld {
    pub(super) fn send_request(&mut self, consumer: usize, id: RequestId, request: Box<Request>) {
        let now = self.local_time(consumer);
        let state = &mut self.consumers[consumer];
        let member_expiry = state.member_expiry();
        let (Some(awaited), Some(session)) = (state.requests.get_mut(&id), state.sessions.get(&id.session))
        else {
            return;
        };
        let shard = session.shard;
        match &*request {
            Request::AwaitMessage { after, poll } => {
                return self.await_message(consumer, id, shard, *after, to_millis(*poll));
            }
            Request::AddDeadLetters { letters, .. } => {
                *awaited = Awaited::DeadLetters(
                    letters.iter().map(|letter| letter.entry.position.milliseconds).collect(),
                );
            }
            _ => {}
        }
        if request.send_deadline(&session.lease, member_expiry).is_some_and(|deadline| now >= deadline) {
            return self.fail_request(consumer, id, 0, RequestErrorKind::NotSent);
        }
        if let Request::AddDeadLetters { letters, .. } = &*request {
            for letter in letters {
                self.check_skip_waits(consumer, letter.entry.position.milliseconds);
            }
        }
        if let Request::ReadRequests { ended } = &*request {
            self.check_skips_ended(consumer, id.session, ended);
        }
        self.transmit(Arrival { consumer, shard, id, request, reply_delay: None });
    }

    fn transmit(&mut self, mut arrival: Arrival) {
        let Arrival { consumer, id, .. } = arrival;
        let timeout = to_millis(self.consumers[consumer].options.core.command_timeout);
        let outage = self.process_of(consumer).offline_until - self.now;
        if outage > 0 && self.rng.chance(0.7) {
            let delay = self.rng.between(0, timeout);
            self.observe_request_time(consumer, delay);
            return self.fail_request(consumer, id, delay, RequestErrorKind::NotSent);
        }
        // The kernel retransmits what was sent during an outage.
        let request_delay = self.packet_delay(timeout).map(|delay| delay + outage.max(0));
        let reply_delay = self.reply_delay_for(&arrival, timeout);
        let round_trip = request_delay.zip(reply_delay).map_or(timeout, |(there, back)| there + back);
        self.observe_request_time(consumer, round_trip);
        if round_trip < timeout {
            arrival.reply_delay = reply_delay;
        } else {
            self.fail_request(consumer, id, timeout, RequestErrorKind::Unanswered);
        }
        if let Some(delay) = request_delay {
            self.schedule(self.now + delay, world::Event::Arrival(arrival));
        }
    }

    /// Returns the delay of a request or a reply, or `None` if it is lost.
    fn packet_delay(&mut self, timeout: i64) -> Option<i64> {
        let max = match self.rng.below(100) {
            _ if !self.has_bad_network() => self.params.latency,
            0 => return None,
            1 => 2 * self.params.timing.lease,
            2 | 3 => timeout,
            _ => self.params.latency,
        };
        Some(self.rng.between(0, max))
    }

    /// Sometimes delays an epoch, or makes the renewal of a record the last, slow reply before an outage.
    fn reply_delay_for(&mut self, arrival: &Arrival, timeout: i64) -> Option<i64> {
        if self.plan.has_many_skips() && self.faults_enabled && matches!(*arrival.request, Request::ReadEpoch)
        {
            return Some(self.rng.between(timeout / 2, timeout));
        }
        let is_renewal = matches!(*arrival.request, Request::UpdateRecord(_));
        if is_renewal && self.has_bad_network() && self.rng.chance(0.1) {
            let length = self.rng.between(self.params.timing.lease, 2 * self.params.timing.lease);
            self.cut_off_from_redis(arrival.consumer, length);
            return Some(self.rng.between(timeout / 2, timeout));
        }
        self.packet_delay(timeout)
    }

    /// Makes Redis unreachable for the process of `consumer`. Its heartbeats go on.
    pub(crate) fn cut_off_from_redis(&mut self, consumer: usize, length: i64) {
        let process = self.consumers[consumer].process;
        self.log(|_| format!("process {process} cannot reach Redis for {length}"));
        self.processes[process].offline_until = self.now + length;
        // A watcher notices a silent server only when its command should have ended.
        self.interrupt_watchers(|owner, _| owner == process, self.params.timing.lease / 2);
    }

    fn fail_request(&mut self, consumer: usize, id: RequestId, delay: i64, kind: RequestErrorKind) {
        self.schedule_for(consumer, delay, ConsumerEvent::Answered(id, Err(network_error(kind))));
    }

    /// Waits until the shard has a message after `after`, or only for `poll` if it cannot be watched.
    fn await_message(&mut self, consumer: usize, id: RequestId, shard: u32, after: EntryId, poll: i64) {
        let state = &self.consumers[consumer];
        let was_interrupted = state.sessions.get(&id.session).is_some_and(|session| session.was_interrupted);
        let is_online = self.processes[state.process].offline_until <= self.now;
        let stream = self.streams.keys.get(&shard);
        let (end, delay) = if was_interrupted {
            (WaitEnd::Interrupted, 0)
        } else if !state.options.watches_shards || !is_online {
            (WaitEnd::Unwatched, poll)
        } else if stream.is_some_and(|stream| stream.has_entries_after(after.milliseconds)) {
            (WaitEnd::Message, 0)
        } else {
            self.consumers[consumer].requests.insert(id, Awaited::Message { shard });
            return;
        };
        self.schedule_for(consumer, delay + 1, ConsumerEvent::Answered(id, Ok(Reply::WaitEnded(end))));
    }

    /// Breaks the connections that watch shards, as selected by their process and shard. A consumer that
    /// waits for a message hears of it within `max_delay`.
    pub(crate) fn interrupt_watchers(&mut self, is_affected: impl Fn(usize, u32) -> bool, max_delay: i64) {
        let mut waiting = Vec::new();
        for (index, consumer) in self.consumers.iter_mut().enumerate() {
            for session in consumer.sessions.values_mut() {
                session.was_interrupted |= is_affected(consumer.process, session.shard);
            }
            for (id, awaited) in &consumer.requests {
                if matches!(awaited, Awaited::Message { shard } if is_affected(consumer.process, *shard)) {
                    waiting.push((index, *id));
                }
            }
        }
        for (consumer, id) in waiting {
            let delay = self.rng.between(0, max_delay);
            let reply = Reply::WaitEnded(WaitEnd::Interrupted);
            self.schedule_for(consumer, delay, ConsumerEvent::Answered(id, Ok(reply)));
        }
    }

    /// Wakes the consumers that wait for a message of this shard.
    pub(crate) fn announce_message(&mut self, shard: u32) {
        let mut waiting = Vec::new();
        for (index, consumer) in self.live_consumers() {
            let is_online = self.processes[consumer.process].offline_until <= self.now;
            for (id, awaited) in consumer.requests.iter().filter(|_| is_online) {
                if matches!(awaited, Awaited::Message { shard: watched } if *watched == shard) {
                    waiting.push((index, *id));
                }
            }
        }
        for (consumer, id) in waiting {
            let delay = self.rng.between(0, self.params.latency);
            self.schedule_for(
                consumer,
                delay,
                ConsumerEvent::Answered(id, Ok(Reply::WaitEnded(WaitEnd::Message))),
            );
        }
    }

    /// Runs a request in Redis.
    pub(crate) fn on_arrival(&mut self, arrival: Arrival) {
        let Arrival { consumer, shard, id, request, reply_delay } = arrival;
        let group = self.consumers[consumer].group;
        let name = Rc::from(self.consumers[consumer].options.core.consumer_name.as_str());
        let client = Client { shard, group, name, now: self.now, drops_dangling: self.params.drops_dangling };
        let before = self.checkpoint(shard, group);
        let mut answer = self.streams.answer(&client, &request);
        self.observe_request(consumer, shard, &request, before.as_ref());
        self.keep_checkpoint(shard, before);

        // The connection can break between the replies of a pipeline.
        if let Ok(Reply::Read { check, .. }) = &mut answer
            && self.has_bad_network()
            && self.rng.chance(0.01)
        {
            *check = Err(network_error(RequestErrorKind::Unanswered));
        }
        if let Some(delay) = reply_delay {
            self.schedule_for(consumer, delay, ConsumerEvent::Answered(id, answer));
        }
    }

    pub(super) fn on_answer(&mut self, consumer: usize, id: RequestId, answer: Answer) {
        let Some(awaited) = self.consumers[consumer].requests.remove(&id) else { return };
        match (awaited, &answer) {
            (_, Ok(Reply::WaitEnded(WaitEnd::Interrupted))) => {
                let sessions = &mut self.consumers[consumer].sessions;
                sessions.entry(id.session).and_modify(|session| session.was_interrupted = false);
            }
            (Awaited::DeadLetters(messages), Ok(_)) => {
                for message in messages {
                    self.observe_dead_letter_reply(consumer, id.session, message);
                }
            }
            (_, Err(error)) => self.log(|world| {
                let shard = world.consumers[consumer].sessions.get(&id.session).map(|session| session.shard);
                let reason = match error.kind {
                    RequestErrorKind::NotSent => "was not sent",
                    RequestErrorKind::Rejected(_) => "was rejected",
                    RequestErrorKind::Unanswered | RequestErrorKind::Unconfirmed => "has timed out",
                };
                format!("         a request of consumer {consumer} for shard {shard:?} {reason}")
            }),
            _ => {}
        }
        let requests = match &answer {
            Ok(Reply::Requests(requests)) => requests.clone(),
            _ => Vec::new(),
        };
        self.observe_answer(consumer, id.session, &answer);
        self.tell_core(consumer, Event::Answered(id, answer));
        self.check_cancels_followed(consumer, id.session, &requests);
    }
}

fn network_error(kind: RequestErrorKind) -> RequestError {
    RequestError::new(kind, "the simulated network has failed")
}
