//! Simulated consumers. Each drives a production [`ConsumerCore`] and decides nothing itself.
//!
//! | Module | Stands in for |
//! | --- | --- |
//! | `actions` | The runtime's driver, which executes the core's actions |
//! | `membership` | The heartbeat loop around the production `ConsumerState` |
//! | `connection` | The connection to Redis, with its delays and losses |
//! | `handlers` | The application's handlers, and the workers that run them |
//! | `lifecycle` | The start, stop and crash of a consumer |
//! | `options` | The application's choice of options |

mod actions;
mod connection;
mod handlers;
mod lifecycle;
mod membership;
mod options;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rsc_consumer_core::{
    self as core, Answer, CallId, Cancellation, ConsumerCore, Lease, Request, RequestId, SessionId,
};
use rsc_protocol::HeartbeatResponse;

pub(crate) use self::connection::Arrival;
use self::connection::Awaited;
use self::handlers::Workers;
pub(crate) use self::handlers::{Call, CallMessage, MAX_CALL_LEASES};
use self::membership::{Command, Member};
pub(crate) use self::options::HandlerKind;
use self::options::Options;
use super::world::{Event, StreamWorld};
use crate::common::clock::Clock;

/// A process of the operating system, which runs one or two consumers.
#[derive(Debug)]
pub(crate) struct Process {
    shared: core::Process,
    pub(crate) clock: Clock,
    /// False after a crash or an exit.
    pub(crate) is_alive: bool,
    pub(crate) paused_until: i64,
    /// Coordinators are unreachable until this time.
    pub(crate) partitioned_until: i64,
    /// Redis is unreachable until this time.
    pub(crate) offline_until: i64,
}

#[derive(Debug)]
pub(crate) struct Consumer {
    pub(crate) process: usize,
    pub(crate) group: usize,
    /// The index of its [member ID](super::world::member_id).
    pub(crate) member_index: usize,
    pub(crate) options: Options,
    pub(crate) core: ConsumerCore,
    pub(crate) member: Member,
    pub(crate) sessions: BTreeMap<SessionId, Session>,
    /// The sessions that the core has forgotten. An overdue call can outlive its session.
    pub(crate) removed_sessions: BTreeMap<SessionId, Session>,
    /// The calls whose handlers are running.
    pub(crate) calls: BTreeMap<CallId, Call>,
    workers: Workers,
    /// The requests whose answers the core waits for.
    requests: BTreeMap<RequestId, Awaited>,
    /// The number of the core's current timer. Older timers are ignored.
    timer: u64,
    /// Whether the application has finished stopping it. Only calls that ignore that can be left.
    has_stopped: bool,
}

/// The driver's copy of a session.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) shard: u32,
    pub(crate) lease: Lease,
    /// When the shard was last revoked, on the process's clock.
    pub(crate) revoked_at: Option<Duration>,
    /// Whether the application has suspended the consumer without a drain since the session began.
    pub(crate) was_suspended: bool,
    /// Whether Redis has lost some of the shard's state since the session began.
    pub(crate) has_lost_state: bool,
    /// Whether the connection that watches the shard has failed, and the core has yet to hear of it.
    pub(crate) was_interrupted: bool,
    /// The last message that a read has returned to it.
    pub(crate) last_read: u64,
    /// The messages that it must not start, because their backlog is skipped.
    pub(crate) skipped: BTreeSet<u64>,
}

/// Something that happens in a consumer's process, and so waits while that is paused.
#[derive(Debug)]
pub(crate) enum ConsumerEvent {
    CoreTimer(u64),
    /// Another consumer of the process has woken this one.
    Woken,
    CallbackEnds(SessionId),

    HeartbeatTimer(u64),
    /// `response` is `None` if the heartbeat has failed.
    Response {
        request_id: String,
        response: Option<Box<HeartbeatResponse>>,
    },
    Command(Command),

    Send(RequestId, Box<Request>),
    Answered(RequestId, Answer),

    WorkerAsks {
        has_waited: bool,
    },
    Prepared(CallId),
    Cancelled(CallId, Cancellation),
    CallEnds(CallId),
    /// The application asks to cancel the key of this call.
    CancelRequested(CallId),

    /// Another member starts, and may replace this one.
    Deploy,
    SuspensionEnds,
    /// The application no longer waits for the stop.
    StopTimesOut,
}

impl Consumer {
    /// Returns the expiry of the member's lease, as requests and handlers see it.
    pub(crate) fn member_expiry(&self) -> Duration {
        if self.core.is_terminated() { Duration::ZERO } else { self.member.membership.expires_at }
    }
}

impl StreamWorld {
    pub(crate) fn process_of(&self, consumer: usize) -> &Process {
        &self.processes[self.consumers[consumer].process]
    }

    /// Returns the time on the consumer's clock.
    pub(crate) fn local_time(&self, consumer: usize) -> Duration {
        self.process_of(consumer).clock.read(self.now)
    }

    /// Returns the consumers whose processes are alive, including those that have left their groups.
    pub(crate) fn live_consumers(&self) -> impl Iterator<Item = (usize, &Consumer)> {
        self.consumers.iter().enumerate().filter(|(_, consumer)| self.processes[consumer.process].is_alive)
    }

    /// Returns the consumers that have neither crashed nor left their groups for good.
    pub(crate) fn members(&self) -> impl Iterator<Item = (usize, &Consumer)> {
        self.live_consumers().filter(|(_, consumer)| !consumer.core.is_terminated())
    }

    pub(crate) fn schedule_for(&mut self, consumer: usize, delay: i64, event: ConsumerEvent) {
        self.schedule(self.now + delay, Event::Consumer(consumer, event));
    }

    pub(crate) fn consumer_event(&mut self, consumer: usize, event: ConsumerEvent) {
        if !self.process_of(consumer).is_alive {
            return;
        }
        match event {
            ConsumerEvent::CoreTimer(timer) if timer != self.consumers[consumer].timer => return,
            ConsumerEvent::CoreTimer(_) | ConsumerEvent::Woken => self.tell_core(consumer, core::Event::Tick),
            ConsumerEvent::CallbackEnds(session) => {
                self.tell_core(consumer, core::Event::CallbackEnded(session))
            }

            ConsumerEvent::HeartbeatTimer(timer) => self.on_heartbeat_timer(consumer, timer),
            ConsumerEvent::Response { request_id, response } => {
                self.on_response(consumer, request_id, response)
            }
            ConsumerEvent::Command(command) => self.on_command(consumer, command),

            ConsumerEvent::Send(id, request) => self.send_request(consumer, id, request),
            ConsumerEvent::Answered(id, answer) => self.on_answer(consumer, id, answer),

            ConsumerEvent::WorkerAsks { has_waited } => self.ask_for_messages(consumer, has_waited),
            ConsumerEvent::Prepared(call) => self.on_prepared(consumer, call),
            ConsumerEvent::Cancelled(call, reason) => self.on_cancelled(consumer, call, reason),
            ConsumerEvent::CancelRequested(call) => self.request_cancel(consumer, call),
            ConsumerEvent::CallEnds(call) => self.finish_call(consumer, call),

            ConsumerEvent::Deploy => self.deploy(consumer),
            ConsumerEvent::SuspensionEnds => self.resume_consumer(consumer),
            ConsumerEvent::StopTimesOut => self.finish_stop(consumer),
        }
        self.send_waiting_join(consumer);
        let core = &self.consumers[consumer].core;
        if core.is_terminated() && !core.has_retained_keys() {
            self.finish_stop(consumer);
        }
    }
}
