//! Passes events to a consumer's core, and executes its actions.

use std::collections::BTreeSet;

use rsc_consumer_core::{Action, CallId, Cancellation, ConsumerId, Delivered, Event, Notice, Phase};

use super::connection::Awaited;
use super::membership::{Command, Suspension};
use super::{ConsumerEvent, Session};
use crate::stream::world::StreamWorld;

/// The messages or the reservation that an event has brought the worker that sent it.
#[derive(Debug, Default)]
pub(super) struct Handout {
    pub(super) messages: Vec<Delivered>,
    pub(super) reservation: Option<CallId>,
}

impl StreamWorld {
    /// Passes an event that brings no worker any messages.
    pub(super) fn tell_core(&mut self, consumer: usize, event: Event<'_>) {
        self.ask_core(consumer, event);
    }

    pub(super) fn ask_core(&mut self, consumer: usize, event: Event<'_>) -> Handout {
        let now = self.local_time(consumer);
        let state = &mut self.consumers[consumer];
        let mut actions = Vec::new();
        state.core.handle(now, event, &mut self.processes[state.process].shared, &mut actions);
        let mut handout = Handout::default();
        for action in actions {
            self.execute_action(consumer, action, &mut handout);
        }
        handout
    }

    /// Executes an action. Whatever leads to another event of the core is scheduled, as in the runtime.
    fn execute_action(&mut self, consumer: usize, action: Action, handout: &mut Handout) {
        let clock = self.process_of(consumer).clock;
        let state = &mut self.consumers[consumer];
        match action {
            Action::WakeAt(time) => {
                state.timer += 1;
                let timer = ConsumerEvent::CoreTimer(state.timer);
                self.schedule_for(consumer, clock.reaches(time) - self.now, timer);
            }
            Action::WakeConsumer(id) => self.wake_neighbour(consumer, id),

            Action::AddSession { session, shard, lease } => {
                state.sessions.insert(
                    session,
                    Session {
                        shard,
                        lease: *lease,
                        revoked_at: None,
                        was_suspended: state.member.suspension == Some(Suspension::CancelsHandlers),
                        has_lost_state: false,
                        was_interrupted: false,
                        last_read: 0,
                        skipped: BTreeSet::new(),
                    },
                );
            }
            Action::UpdateLease(session, lease) => {
                let Some(session) = state.sessions.get_mut(&session) else { return };
                if session.lease.phase == Phase::Reading && lease.phase != Phase::Reading {
                    session.revoked_at = Some(clock.read(self.now));
                }
                session.lease = *lease;
            }
            Action::RunCallback(session, _) => {
                let is_slow = self.faults_enabled && self.rng.chance(0.05);
                let duration = self.rng.between(0, if is_slow { self.params.timing.heartbeat } else { 3 });
                self.schedule_for(consumer, duration, ConsumerEvent::CallbackEnds(session));
            }
            Action::RemoveSession(session) => {
                state.removed_sessions.extend(state.sessions.remove_entry(&session))
            }
            // Every callback ends soon, and each shard is always watched.
            Action::CancelCallback(_) | Action::StartWatching(_) | Action::StopWatching(_) => {}
            Action::HandoffEnded => {}
            Action::Release(_) => self.command(consumer, Command::ReportDrains),
            Action::AwaitWatermark(epoch) => self.command(consumer, Command::AwaitWatermark(epoch)),
            Action::StayOut(true) => {
                self.counts.overdue_limits += 1;
                self.command(consumer, Command::Leave);
            }
            Action::StayOut(false) => self.command(consumer, Command::Rejoin),

            Action::Send(id, request) => {
                state.requests.insert(id, Awaited::Reply);
                self.schedule_for(consumer, 0, ConsumerEvent::Send(id, request));
            }
            Action::Abort(id) => drop(state.requests.remove(&id)),

            Action::Deliver(message) => handout.messages.push(message),
            Action::Reserve(call) => handout.reservation = Some(call),
            Action::Prepared(call) => self.schedule_for(consumer, 0, ConsumerEvent::Prepared(call)),
            Action::WakeHandler => self.wake_worker(consumer),
            Action::Cancel(call, reason) => {
                if let Some(call) = state.calls.get_mut(&call) {
                    call.first_cancellation.get_or_insert(reason);
                }
                if reason == Cancellation::Requested {
                    self.check_cancel_has_cause(consumer, call);
                }
                self.schedule_for(consumer, 0, ConsumerEvent::Cancelled(call, reason))
            }
            Action::ReplaceHandler(call) => self.replace_worker(consumer, call),

            Action::Report { shard, notice } => self.on_notice(consumer, shard, &notice),
        }
    }

    fn wake_neighbour(&mut self, consumer: usize, id: ConsumerId) {
        let process = self.consumers[consumer].process;
        let neighbour =
            self.consumers.iter().position(|other| other.process == process && other.core.id() == id);
        if let Some(neighbour) = neighbour {
            self.schedule_for(neighbour, 0, ConsumerEvent::Woken);
        }
    }

    /// Counts and traces a notice. No invariant depends on what the core reports.
    fn on_notice(&mut self, consumer: usize, shard: u32, notice: &Notice) {
        match notice {
            Notice::KeysRetained(keys) => self.counts.retained_jobs += *keys as u64,
            Notice::RecordsExpired(records) => self.counts.expired_records += *records as u64,
            Notice::LostWrites => self.counts.restarted_sessions += 1,
            Notice::LateRead => self.counts.late_reads += 1,
            Notice::DrainTimedOut => self.counts.drain_timeouts += 1,
            Notice::ShardAssigned | Notice::ShardDrained | Notice::ShardLost => {}
            Notice::RetainedKeyLost { .. } | Notice::Unacknowledged { .. } => {}
            _ => return,
        }
        self.log(|_| format!("consumer {consumer} reports of shard {shard}: {notice:?}"));
    }
}
