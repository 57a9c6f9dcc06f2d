//! The background tasks of a group actor, which measure the watermark and run a seek.
//!
//! Every coordinator runs them. Unlike in production, a change of the group does not cancel a task,
//! so the engine has to reject every outdated result.

use std::collections::{BTreeMap, BTreeSet};

use rsc_core::{CURSOR_MOVE_WINDOW_MS, Command, ControlChange, Group, KeyOrder, ShardFence};
use rsc_protocol::controls::Seek;

use super::coordinators::Sender;
use super::world::{Caller, Event, GROUPS, Op, RedisReply, StreamWorld};
use crate::common::actor::ActorWorld;

const MOVE_WINDOW_MS: i64 = CURSOR_MOVE_WINDOW_MS.cast_signed();

#[derive(Debug)]
enum Work {
    Measure { ordering: KeyOrder, fences: BTreeMap<u32, ShardFence> },
    MoveCursors { seek_id: String },
    FinishSeek { seek: Seek, at: i64 },
}

#[derive(Debug)]
pub(crate) struct Task {
    work: Work,
    /// The Redis calls in flight.
    calls: BTreeSet<u64>,
}

impl StreamWorld {
    /// Starts or completes the task of each group, and schedules the next round.
    pub(crate) fn run_tasks(&mut self, coordinator: usize) {
        for group in 0..GROUPS.len() {
            if self.coordinators[coordinator].tasks.contains_key(&group) {
                self.complete_task(coordinator, group);
            } else {
                self.start_task(coordinator, group);
            }
        }
        let max = if self.faults_enabled { self.params.task_interval } else { self.params.tick };
        let at = self.now + self.rng.between(1, max);
        let generation = self.coordinators[coordinator].generation;
        self.schedule(at, Event::RunTasks { coordinator, generation });
    }

    fn start_task(&mut self, coordinator: usize, group: usize) {
        let cached = self.coordinators[coordinator].actors[group].inner.cached();
        let Some((work, ops)) = cached.and_then(|cached| self.next_work(group, &cached.group)) else {
            return;
        };
        let send = |op| self.send_to_redis(coordinator, Caller::Task { group }, op);
        let calls = ops.into_iter().map(send).collect();
        self.coordinators[coordinator].tasks.insert(group, Task { work, calls });
    }

    fn next_work(&self, group: usize, cached: &Group) -> Option<(Work, Vec<Op>)> {
        if cached.provisioning_pending || cached.metadata_correction.is_some() {
            return None;
        }
        if cached.controls.seek.is_none() {
            let ordering = cached.ordering.clone().filter(KeyOrder::needs_measuring)?;
            let read = |shard| Op::Fence { shard, layout: ordering.layout, group: Some(group) };
            let ops = cached.read_set().iter().map(read).collect();
            return Some((Work::Measure { ordering, fences: BTreeMap::new() }, ops));
        }
        let seek = cached.ready_seek()?;
        if seek.moved_at.is_some() {
            let at = self.now + MOVE_WINDOW_MS + MOVE_WINDOW_MS / 10;
            return Some((Work::FinishSeek { seek: seek.clone(), at }, Vec::new()));
        }
        let stored = self.groups[group].redis.stored.as_ref()?;
        let before = self.groups[group].redis.time(self.now) + MOVE_WINDOW_MS;
        let moves = seek.cursors.iter().map(|(shard, cursor)| Op::MoveCursor {
            group,
            shard: *shard,
            cursor: cursor.milliseconds,
            before,
        });
        let work = Work::MoveCursors { seek_id: seek.seek_id.clone() };
        (stored.group.ready_seek() == Some(seek)).then(|| (work, moves.collect()))
    }

    /// Handles the reply to a task's call, or its timeout if `reply` is `None`.
    pub(crate) fn on_task_reply(
        &mut self,
        coordinator: usize,
        group: usize,
        rpc: u64,
        reply: Option<RedisReply>,
    ) {
        let tasks = &mut self.coordinators[coordinator].tasks;
        let Some(task) = tasks.get_mut(&group).filter(|task| task.calls.contains(&rpc)) else { return };
        task.calls.remove(&rpc);
        match (&mut task.work, reply) {
            (Work::Measure { fences, .. }, Some(RedisReply::Fence(shard, fence))) => {
                fences.insert(shard, fence);
            }
            (_, Some(RedisReply::Done)) => {}
            _ => {
                tasks.remove(&group);
            }
        }
        // Otherwise the result waits for the next round, and may be outdated by then.
        if self.rng.chance(0.8) {
            self.complete_task(coordinator, group);
        }
    }

    /// Submits the task's result if it is ready.
    fn complete_task(&mut self, coordinator: usize, group: usize) {
        let tasks = &mut self.coordinators[coordinator].tasks;
        let Some(task) = tasks.get(&group).filter(|task| task.calls.is_empty()) else { return };
        let control = |change| Some(Command::Control(Box::new(change)));
        let command = match &task.work {
            Work::Measure { ordering, fences } => ordering.measure(fences).map(Command::RaiseWatermark),
            Work::MoveCursors { seek_id } => control(ControlChange::CursorsMoved(seek_id.clone())),
            Work::FinishSeek { at, .. } if self.now < *at => return,
            Work::FinishSeek { seek, .. } => control(ControlChange::FinishSeek(seek.clone())),
        };
        tasks.remove(&group);
        if let Some(command) = command {
            self.submit(self.actor_id(coordinator, group), Sender::Detached, command);
        }
    }
}
