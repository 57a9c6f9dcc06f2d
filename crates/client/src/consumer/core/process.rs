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

use super::action::Action;
use super::event::CallId;
use super::evidence::Evidence;
use super::schedule::{Occupancy, OverdueKeys};
use super::settings::Order;

/// Identifies a consumer within its process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConsumerId(u64);

/// A call of one of the process's consumers.
pub(super) type ProcessCall = (ConsumerId, CallId);

/// A message of an overdue call.
#[derive(Debug)]
pub(super) struct OverdueMessage {
    /// See [`Settings::group_hash`](super::Settings::group_hash).
    pub(super) group_hash: u64,
    pub(super) shard: u32,
    pub(super) key: Option<Arc<[u8]>>,
    pub(super) order: Order,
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
    pub(super) evidence: Evidence,
    overdue: BTreeMap<ProcessCall, Vec<OverdueMessage>>,
    /// Rises with every change of `overdue`.
    pub(super) overdue_version: u64,
}

impl Process {
    pub(super) fn add_consumer(&mut self) -> ConsumerId {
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
    pub(super) fn has_other_lone_call(&self, own: ConsumerId, now: Duration) -> bool {
        self.others(own).any(|(_, other)| other.alone_until.is_some_and(|until| now < until))
    }

    /// Returns whether no other consumer has a running call.
    pub(super) fn are_others_idle(&self, own: ConsumerId, now: Duration) -> bool {
        self.others(own).all(|(_, other)| other.busy_until.is_none_or(|until| now >= until))
    }

    /// Notes what a consumer is running, and wakes the others if they may be waiting for it.
    pub(super) fn set_occupancy(&mut self, own: ConsumerId, occupancy: Occupancy, actions: &mut Vec<Action>) {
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

    pub(super) fn ask_for_turn(&mut self, call: ProcessCall) {
        self.suspects.push_back(call);
    }

    pub(super) fn has_turn(&self, call: ProcessCall) -> bool {
        self.suspects.front() == Some(&call)
    }

    /// Ends a call's turn or its wait for one, if it has either.
    pub(super) fn leave_turns(&mut self, call: ProcessCall, actions: &mut Vec<Action>) {
        let had_turn = self.has_turn(call);
        self.suspects.retain(|other| *other != call);
        if had_turn && let Some((next, _)) = self.suspects.front() {
            actions.push(Action::WakeConsumer(*next));
        }
    }

    pub(super) fn add_overdue(&mut self, call: ProcessCall, messages: Vec<OverdueMessage>) {
        self.overdue.insert(call, messages);
        self.overdue_version += 1;
    }

    /// Frees the keys of an overdue call that has ended.
    pub(super) fn remove_overdue(&mut self, call: ProcessCall, actions: &mut Vec<Action>) {
        self.overdue.remove(&call);
        self.overdue_version += 1;
        actions.extend(self.others(call.0).map(|(id, _)| Action::WakeConsumer(*id)));
    }

    /// Returns the messages of the group's overdue calls.
    pub(super) fn overdue_keys(&self, group_hash: u64) -> OverdueKeys {
        let mut keys = OverdueKeys::default();
        for message in self.overdue.values().flatten().filter(|message| message.group_hash == group_hash) {
            keys.add(message.shard, message.key.as_ref(), message.order);
        }
        keys
    }
}
