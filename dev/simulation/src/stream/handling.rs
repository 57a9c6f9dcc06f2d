//! The invariants of consumers. They observe only Redis, the coordinator and the application's handlers.

use std::collections::{BTreeMap, BTreeSet};

use rsc_consumer_core::{Order, Outcome, Phase, Request, SessionId};
use rsc_group_core::{Group, Termination};
use rsc_protocol::key_requests::{BacklogRequest, Disposal};

use super::consumer::{Call, CallMessage, HandlerKind};
use super::fences::entry_id;
use super::shard_failover::Checkpoint;
use super::streams::Pending;
use super::world::StreamWorld;
use crate::common::actor::ActorWorld;
use crate::common::plan::FaultMix;

/// The history of the messages and keys that each group has handled.
#[derive(Debug, Default)]
pub(crate) struct Handling {
    /// By group and message ID.
    messages: BTreeMap<(usize, u64), MessageHistory>,
    /// By group, shard and the key's hash.
    keys: BTreeMap<(usize, u32, Option<u32>), KeyHistory>,
    /// The groups and shards whose Redis consumer group was destroyed. A session may not notice that, because
    /// the fence stays as it is.
    pub(crate) destroyed: BTreeSet<(usize, u32)>,
    /// Every request to skip a backlog that was ever made, by group and shard.
    pub(crate) backlog_requests: BTreeMap<(usize, u32), Vec<BacklogRequest>>,
    /// Every message that an operator has ever asked to skip singly, by group and ID.
    pub(crate) skipped_messages: BTreeSet<(usize, u64)>,
}

#[derive(Debug, Default)]
struct MessageHistory {
    /// The consumer and session in which it last succeeded within its lease.
    handled_in: Option<(usize, SessionId)>,
    /// Whether a call that had no other message has failed or timed out.
    has_failed: bool,
    /// The consumer that has stored its last attempt as that of a prime suspect, until another prime suspect runs
    /// in the same process.
    only_suspect_in: Option<usize>,
    /// Whether a consumer has left such an attempt stored as running, which counts as a crash.
    has_crashed_as_only_suspect: bool,
}

/// Two of a key's messages that were handled or dead-lettered since its shard's last seek.
#[derive(Debug, Default)]
struct KeyHistory {
    last: u64,
    newest: u64,
}

impl Handling {
    fn history(&mut self, group: usize, id: u64) -> &mut MessageHistory {
        self.messages.entry((group, id)).or_default()
    }

    /// Lets a group go through a shard's messages again.
    pub(crate) fn restart(&mut self, group: usize, shard: u32) {
        self.keys.retain(|(other_group, other_shard, _), _| (*other_group, *other_shard) != (group, shard));
    }
}

impl StreamWorld {
    /// Returns whether the handler of a message would be told that its lease is valid.
    pub(crate) fn has_lease(&self, consumer: usize, session: SessionId, id: u64) -> bool {
        let state = &self.consumers[consumer];
        state.sessions.get(&session).is_some_and(|session| {
            self.local_time(consumer) < session.lease.message_expiry(entry_id(id), state.member_expiry())
        })
    }

    /// Returns whether the message's lease keeps other processes away from its key.
    ///
    /// It cannot after lost metadata writes, when a shard can have two owners, or if its record is lost.
    fn is_protected(&self, consumer: usize, session: SessionId, id: u64) -> bool {
        let state = self.consumers[consumer].sessions.get(&session);
        let may_lack_record =
            state.is_some_and(|state| state.has_lost_state && state.lease.phase == Phase::Revoked);
        self.losses == 0 && !may_lack_record && self.has_lease(consumer, session, id)
    }

    /// Returns whether a running message keeps other processes away from its key.
    ///
    /// An overdue call does so until its shard's drain has run out of time, or for as long as it is retained.
    fn holds_key(&self, consumer: usize, call: &Call, message: &CallMessage) -> bool {
        let session = self.consumers[consumer].sessions.get(&message.session);
        let id = entry_id(message.id);
        let may_go_on = session.is_some_and(|session| session.lease.may_process(id));
        let is_retained =
            session.is_some_and(|session| !session.lease.is_owned() && session.lease.protects_overdue(id));
        (may_go_on || is_retained || !call.is_overdue)
            && self.is_protected(consumer, message.session, message.id)
    }

    /// Returns whether an overdue call has a claim to its key, whatever its consumer has done to protect that.
    ///
    /// The claim lasts until the time for its shard's drain has ended. Faults can end it earlier.
    fn must_keep_key(&self, consumer: usize, message: &CallMessage) -> bool {
        let state = &self.consumers[consumer];
        let session = state.sessions.get(&message.session).or(state.removed_sessions.get(&message.session));
        let Some(session) = session else { return false };
        let max_drain_time = state.member.membership.max_drain_time();
        let has_time =
            session.revoked_at.is_none_or(|time| self.local_time(consumer) < time + max_drain_time);
        let has_fault = self.plan.faults != FaultMix::None || session.has_lost_state;
        has_time && !has_fault && session.lease.phase != Phase::Lost && !session.was_suspended
    }

    /// Returns each running message with its consumer and call.
    fn running(&self) -> impl Iterator<Item = (usize, &Call, &CallMessage)> {
        self.live_consumers().flat_map(|(index, consumer)| {
            consumer
                .calls
                .values()
                .flat_map(move |call| call.messages.iter().map(move |message| (index, call, message)))
        })
    }

    /// Notes that Redis has lost a shard's latest writes, its fence or a consumer group.
    pub(crate) fn observe_lost_state(&mut self, shard: u32) {
        let sessions = self.consumers.iter_mut().flat_map(|consumer| consumer.sessions.values_mut());
        sessions.filter(|session| session.shard == shard).for_each(|session| session.has_lost_state = true);
    }

    /// Checks a call that is about to start.
    pub(crate) fn observe_start(&mut self, consumer: usize, messages: &[CallMessage]) {
        for message in messages {
            self.check_one_handler(consumer, message);
            self.check_handled_once(consumer, message);
            self.check_not_skipped(consumer, message);
        }
        let process = self.consumers[consumer].process;
        let beside = self.running().filter(|(other, call, _)| {
            // A call that hangs must not hold up the others for ever, so nothing waits for it.
            let is_hanging = call.is_overdue || self.local_time(*other) >= call.times_out_at;
            self.consumers[*other].process == process && !is_hanging
        });
        let mut together: Vec<_> = beside.map(|(other, _, message)| (other, message.id)).collect();
        together.extend(messages.iter().map(|message| (consumer, message.id)));
        together.retain(|(other, id)| {
            self.handling.history(self.consumers[*other].group, *id).only_suspect_in == Some(*other)
        });
        if together.len() > 1 {
            for (other, id) in together {
                self.handling.history(self.consumers[other].group, id).only_suspect_in = None;
            }
        }
    }

    /// Checks that a message does not start beside another one of its key.
    fn check_one_handler(&mut self, consumer: usize, message: &CallMessage) {
        let own = &self.consumers[consumer];
        let key = self.streams.partition_keys.get(&message.id);
        let of_group = self.running().filter(|(other, ..)| self.consumers[*other].group == own.group);
        let conflicts = of_group.filter_map(|(other, call, running)| {
            let other_key = self.streams.partition_keys.get(&running.id);
            let has_same_key = key.is_some() && key == other_key;
            let is_in_shard_order = key.is_none() || other_key.is_none() || self.params.order == Order::Shard;
            let shares_queue = running.shard == message.shard && (has_same_key || is_in_shard_order);
            let is_overdue_here = call.is_overdue && self.consumers[other].process == own.process;
            let invariant = if is_overdue_here && (has_same_key || shares_queue) {
                "overdue-key-waits"
            } else if shares_queue && (other == consumer || self.holds_key(other, call, running)) {
                "one-handler"
            } else if shares_queue && call.is_overdue && self.must_keep_key(other, running) {
                "overdue-key-is-retained"
            } else {
                return None;
            };
            Some(format!(
                "{invariant}: consumer {consumer} starts message {} while consumer {other} runs message {}",
                message.id, running.id
            ))
        });
        if let Some(violation) = conflicts.min() {
            self.report_violation(violation);
        }
    }

    /// Checks that a session repeats a message that it has handled only if Redis has lost something.
    fn check_handled_once(&mut self, consumer: usize, message: &CallMessage) {
        let state = &self.consumers[consumer];
        let is_repeat =
            self.handling.history(state.group, message.id).handled_in == Some((consumer, message.session));
        if is_repeat && self.losses == 0 && !state.sessions[&message.session].has_lost_state {
            self.report_violation(format!(
                "handled-once: consumer {consumer} repeats message {}",
                message.id
            ));
        }
    }

    /// Records the outcome of a call. A success counts only within its lease.
    pub(crate) fn observe_outcome(&mut self, consumer: usize, messages: &[CallMessage], outcome: &Outcome) {
        let group = self.consumers[consumer].group;
        match (outcome, messages) {
            (Outcome::Failed { .. }, [message]) => self.handling.history(group, message.id).has_failed = true,
            (Outcome::Handled, _) => {
                for CallMessage { id, session, .. } in messages.iter().copied() {
                    if self.has_lease(consumer, session, id) {
                        self.handling.history(group, id).handled_in = Some((consumer, session));
                        self.observe_finished(consumer, session, id);
                    }
                }
            }
            _ => {}
        }
    }

    /// Records that a consumer knows a message's dead letter to be stored, so that its key can go on.
    pub(crate) fn observe_dead_letter_reply(&mut self, consumer: usize, session: SessionId, id: u64) {
        // A single message may be skipped ahead of its turn.
        let is_skipped = self.handling.skipped_messages.contains(&(self.consumers[consumer].group, id));
        if !is_skipped && self.has_lease(consumer, session, id) {
            self.observe_finished(consumer, session, id);
        }
    }

    /// Checks that a consumer sends the dead letter of a skipped message only while no handler has it.
    pub(crate) fn check_skip_waits(&mut self, consumer: usize, id: u64) {
        let group = self.consumers[consumer].group;
        let is_running = self.running().any(|(other, call, message)| {
            (self.consumers[other].group, message.id) == (group, id) && self.holds_key(other, call, message)
        });
        if is_running && self.handling.skipped_messages.contains(&(group, id)) {
            self.report_violation(format!(
                "skip-waits: consumer {consumer} skips message {id} while it runs"
            ));
        }
    }

    fn observe_finished(&mut self, consumer: usize, session: SessionId, id: u64) {
        let group = self.consumers[consumer].group;
        self.order.processed(group, id, self.streams.stamps.get(&id).copied());
        let shard = self.consumers[consumer].sessions[&session].shard;
        let key = (group, shard, self.streams.key_hashes.get(&id).copied());
        // A call whose record may be lost can end after newer ones. It counts only as a repeat of the newest.
        let is_newest = self.handling.keys.get(&key).is_some_and(|history| history.newest == id);
        if is_newest || self.is_protected(consumer, session, id) {
            let history = self.handling.keys.entry(key).or_default();
            *history = KeyHistory { last: id, newest: history.newest.max(id) };
        }
    }

    /// Checks what a request has changed in Redis since `before`.
    pub(crate) fn observe_request(
        &mut self,
        consumer: usize,
        shard: u32,
        request: &Request,
        before: Option<&Checkpoint>,
    ) {
        let group = self.consumers[consumer].group;
        if let Request::AddDeadLetters { letters, .. } = request {
            for letter in letters {
                self.check_dead_letter(group, shard, letter.entry.position.milliseconds);
            }
        }
        let (Some(before), Some(after)) = (before, self.streams.group(shard, group)) else { return };
        if before.cursor.pending == after.pending {
            return;
        }
        let after = after.pending.clone();
        self.log(|_| {
            let describe = |(id, entry): (_, &Pending)| format!("{id} {} x{}", entry.consumer, entry.count);
            let pending: Vec<String> = after.iter().map(describe).collect();
            format!("         consumer {consumer} leaves pending in shard {shard}: {}", pending.join(", "))
        });
        for (id, former) in &before.cursor.pending {
            match after.get(id) {
                Some(pending) if pending != former => self.observe_claim(consumer, *id, former, pending),
                Some(_) => {}
                None => {
                    self.counts.retained_acks += u64::from(matches!(request, Request::UpdateRecord(_)));
                    self.observe_acknowledgement(group, shard, *id);
                }
            }
        }
    }

    fn observe_claim(&mut self, consumer: usize, id: u64, former: &Pending, claimed: &Pending) {
        let state = &self.consumers[consumer];
        let history = self.handling.history(state.group, id);
        let is_foreign = !former.consumer.starts_with(&state.options.core.consumer_name);
        if is_foreign && former.is_stored_as_running() && history.only_suspect_in.is_some() {
            history.has_crashed_as_only_suspect = true;
        }
        if claimed.is_stored_as_running() {
            history.only_suspect_in = claimed.is_prime_suspect().then_some(consumer);
        }
    }

    fn observe_acknowledgement(&mut self, group: usize, shard: u32, id: u64) {
        self.ledger.acknowledged(id, group);
        let is_discarded = self.disposals(group, shard, id).any(|disposal| *disposal == Disposal::Discard);
        self.counts.discarded += u64::from(is_discarded);
        if is_discarded || self.handling.skipped_messages.contains(&(group, id)) {
            self.exempt_from_order(group, shard, id);
        }
        let is_finished = is_discarded || self.has_result(group, id);
        if !is_finished && self.streams.exists(shard, id) {
            let group = self.name(group);
            self.report_violation(format!("handled-before-acknowledged: {group} acknowledges message {id}"));
        }
    }

    /// Returns whether a group has handled or dead-lettered a message.
    pub(crate) fn has_result(&self, group: usize, id: u64) -> bool {
        self.handling.messages.get(&(group, id)).is_some_and(|history| history.handled_in.is_some())
            || self.streams.dead_letters.contains(&(group, id))
    }

    /// Returns what the operators have asked to become of a message.
    fn disposals(&self, group: usize, shard: u32, id: u64) -> impl Iterator<Item = &Disposal> {
        let key = self.streams.partition_keys.get(&id).map(Vec::as_slice);
        let requests = self.handling.backlog_requests.get(&(group, shard)).into_iter().flatten();
        requests.filter(move |request| request.covers(entry_id(id), key)).map(|request| &request.disposal)
    }

    /// Notes that an operator has taken a message out of its key's order.
    fn exempt_from_order(&mut self, group: usize, shard: u32, id: u64) {
        self.order.discarded(group, id);
        // The key may now end with an older message that was repeated.
        self.handling.keys.remove(&(group, shard, self.streams.key_hashes.get(&id).copied()));
    }

    /// Checks that a dead letter follows a failure, a crash as the only prime suspect, or a request.
    fn check_dead_letter(&mut self, group: usize, shard: u32, id: u64) {
        let is_requested = self.disposals(group, shard, id).any(|disposal| *disposal != Disposal::Discard);
        self.counts.skipped += u64::from(is_requested);
        let is_skipped_singly = self.handling.skipped_messages.contains(&(group, id));
        self.counts.skipped_singly += u64::from(is_skipped_singly);
        self.counts.dead_letters += 1;
        self.log(|world| format!("{} dead-letters message {id}", world.name(group)));
        let history = self.handling.history(group, id);
        if !history.has_failed && !history.has_crashed_as_only_suspect && !is_requested && !is_skipped_singly
        {
            let group = self.name(group);
            self.report_violation(format!("dead-letter-has-cause: {group} dead-letters message {id}"));
        }
    }

    /// Checks that each key has ended with its newest message, however often older ones were repeated.
    pub(crate) fn check_newest_last(&mut self) {
        // After lost metadata writes, no lease protects a key and no message is recorded.
        let is_checked =
            |group, shard| self.losses == 0 && !self.handling.destroyed.contains(&(group, shard));
        let stale = self.handling.keys.iter().find(|&(&(group, shard, _), &KeyHistory { last, newest })| {
            let cursor = self.streams.group(shard, group);
            let is_acknowledged = cursor
                .is_some_and(|cursor| newest <= cursor.delivered && !cursor.pending.contains_key(&newest));
            last != newest
                && is_checked(group, shard)
                && is_acknowledged
                && self.streams.exists(shard, newest)
        });
        if let Some(((group, shard, _), KeyHistory { last, newest })) = stale {
            let group = self.name(*group);
            self.report_violation(format!(
                "newest-last: {group} ends a key of shard {shard} with message {last} instead of {newest}"
            ));
        }
    }

    /// Checks that a seek moves no cursor beside a running handler.
    pub(crate) fn check_free(&mut self, group: usize, shard: u32) {
        let protected = self.running().find(|(consumer, call, message)| {
            (self.consumers[*consumer].group, message.shard) == (group, shard)
                && self.holds_key(*consumer, call, message)
        });
        if let Some(id) = protected.map(|(.., message)| message.id) {
            self.report_violation(format!(
                "seek-when-free: the cursor of shard {shard} moves while message {id} runs"
            ));
        }
    }

    /// Checks that no other member of the group uses a shard that `consumer` starts.
    ///
    /// Skipped after lost metadata writes; the simulation in [`crate::group`] covers that case.
    pub(crate) fn check_single_reader(&mut self, consumer: usize, shard: u32) {
        let group = self.consumers[consumer].group;
        let reader = self.members().find(|(other, state)| {
            let is_rival = *other != consumer && state.group == group && self.losses == 0;
            is_rival && state.member.active_shards(self.local_time(*other)).any(|active| active == shard)
        });
        if let Some((other, _)) = reader {
            let group = self.name(group);
            self.report_violation(format!(
                "one-reader: shard {shard} of {group} is read by consumers {consumer} and {other}"
            ));
        }
    }

    /// Checks that no handler, however long it hangs, gets its member fenced.
    ///
    /// Other faults can delay the release. A consumer never cancels a pulled message, and one that is
    /// stopping keeps its shards for as long as it can.
    pub(crate) fn check_drains_end(&mut self, group: &Group) {
        if self.plan.faults != FaultMix::None {
            return;
        }
        let fenced = group
            .members
            .iter()
            .filter(|(_, member)| member.termination == Some(Termination::RebalanceTimeout));
        let instances: Vec<&String> = fenced.filter_map(|(_, member)| member.instance_id.as_ref()).collect();
        let late = self.members().find(|(_, consumer)| {
            let may_be_late = consumer.options.handler == HandlerKind::Pull || consumer.core.is_closed();
            instances.contains(&&consumer.member.instance_id) && !may_be_late
        });
        if let Some((consumer, _)) = late {
            self.report_violation(format!(
                "drain-ends: consumer {consumer} is fenced for not releasing a shard"
            ));
        }
    }
}
