//! The rules that span all consumers of a process.
//!
//! - A crash ends the handlers of every stream, so a message runs alone only if the other consumers run
//!   nothing either, and the suspects of a crash take turns among all of them. Likewise, a success in any
//!   stream shows that the process does not crash on every message (protocol: "Crashes").
//! - An overdue call keeps its key from starting in every consumer of its group (protocol: "Overdue calls").
//!
//! All consumers of a process must use the same clock.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::evidence::Evidence;
use crate::interface::action::Action;
use crate::model::ids::{CallId, ConsumerId};
use crate::model::settings::Order;
use crate::schedule::{Occupancy, OverdueKeys};

/// A call of one of the process's consumers.
pub(crate) type ProcessCall = (ConsumerId, CallId);

/// A message of an overdue call.
#[derive(Debug)]
pub(crate) struct OverdueMessage {
    /// See [`Settings::group_hash`](crate::Settings::group_hash).
    pub(crate) group_hash: u64,
    pub(crate) shard: u32,
    pub(crate) key: Option<Arc<[u8]>>,
    pub(crate) order: Order,
}

/// The state that the consumers of a process share.
#[derive(Debug, Default)]
pub struct Process {
    added: u64,
    /// The calls of each consumer, with the time at which they stop counting. One that hangs or has
    /// stopped therefore cannot hold up the others for ever.
    consumers: Vec<(ConsumerId, Occupancy)>,
    /// The suspects that want a turn. The first one has it.
    suspects: VecDeque<ProcessCall>,
    pub(crate) evidence: Evidence,
    overdue: BTreeMap<ProcessCall, Vec<OverdueMessage>>,
    /// Rises with every change of `overdue`.
    pub(crate) overdue_version: u64,
}

impl Process {
    pub(crate) fn add_consumer(&mut self) -> ConsumerId {
        self.added += 1;
        let id = ConsumerId(self.added);
        self.consumers.push((id, Occupancy::default()));
        id
    }

    /// Forgets a consumer whose core is dropped. The others notice that with their next event.
    pub fn remove_consumer(&mut self, id: ConsumerId) {
        self.consumers.retain(|(other, _)| *other != id);
        self.suspects.retain(|(other, _)| *other != id);
        self.overdue.retain(|(other, _), _| *other != id);
        self.overdue_version += 1;
    }

    fn others(&self, own: ConsumerId) -> impl Iterator<Item = &(ConsumerId, Occupancy)> {
        self.consumers.iter().filter(move |(id, _)| *id != own)
    }

    /// Returns whether another consumer runs a message alone, or waits to do so.
    pub(crate) fn has_other_lone_call(&self, own: ConsumerId, now: Duration) -> bool {
        self.others(own).any(|(_, other)| other.alone_until.is_some_and(|until| now < until))
    }

    /// Returns whether no other consumer has a running call.
    pub(crate) fn are_others_idle(&self, own: ConsumerId, now: Duration) -> bool {
        self.others(own).all(|(_, other)| other.busy_until.is_none_or(|until| now >= until))
    }

    /// Notes what a consumer is running, and wakes the others if they may be waiting for it.
    pub(crate) fn set_occupancy(&mut self, own: ConsumerId, occupancy: Occupancy, actions: &mut Vec<Action>) {
        let Some((_, stored)) = self.consumers.iter_mut().find(|(id, _)| *id == own) else { return };
        let previous = std::mem::replace(stored, occupancy);
        let has_ended_lone_call = previous.alone_until.is_some() && occupancy.alone_until.is_none();
        let has_become_idle = previous.busy_until.is_some() && occupancy.busy_until.is_none();
        for (id, other) in self.others(own) {
            if has_ended_lone_call || (has_become_idle && other.alone_until.is_some()) {
                actions.push(Action::WakeConsumer(*id));
            }
        }
    }

    pub(crate) fn ask_for_turn(&mut self, call: ProcessCall) {
        self.suspects.push_back(call);
    }

    pub(crate) fn has_turn(&self, call: ProcessCall) -> bool {
        self.suspects.front() == Some(&call)
    }

    /// Ends a call's turn or its wait for one, if it has either.
    pub(crate) fn leave_turns(&mut self, call: ProcessCall, actions: &mut Vec<Action>) {
        let had_turn = self.has_turn(call);
        self.suspects.retain(|other| *other != call);
        if had_turn && let Some((next, _)) = self.suspects.front() {
            actions.push(Action::WakeConsumer(*next));
        }
    }

    pub(crate) fn add_overdue(&mut self, call: ProcessCall, messages: Vec<OverdueMessage>) {
        self.overdue.insert(call, messages);
        self.overdue_version += 1;
    }

    /// Frees the keys of an overdue call that has ended.
    pub(crate) fn remove_overdue(&mut self, call: ProcessCall, actions: &mut Vec<Action>) {
        self.overdue.remove(&call);
        self.overdue_version += 1;
        actions.extend(self.others(call.0).map(|(id, _)| Action::WakeConsumer(*id)));
    }

    /// Returns the messages of the group's overdue calls.
    pub(crate) fn overdue_keys(&self, group_hash: u64) -> OverdueKeys {
        let mut keys = OverdueKeys::default();
        for message in self.overdue.values().flatten().filter(|message| message.group_hash == group_hash) {
            keys.add(message.shard, message.key.as_ref(), message.order);
        }
        keys
    }
}
