//! The background tasks of a group actor, which measure the watermark, scan for held keys and run a seek.
//!
//! Every coordinator runs them. Unlike in production, a change of the group does not cancel a task,
//! so the engine has to reject every outdated result.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use rsc_group_core::{CURSOR_MOVE_WINDOW_MS, Command, ControlChange, Group, KeyOrder, KeyScan, ShardFence};
use rsc_protocol::controls::Seek;
use rsc_protocol::retained::RetainedKeys;

use super::coordinators::{Coordinator, Sender};
use super::world::{Caller, Event, GROUPS, Op, RedisReply, StreamWorld};
use crate::common::actor::ActorWorld;
use crate::common::redis::Snapshot;

const MOVE_WINDOW_MS: i64 = CURSOR_MOVE_WINDOW_MS.cast_signed();

#[derive(Debug)]
enum Work {
    Measure {
        ordering: KeyOrder,
        fences: BTreeMap<u32, ShardFence>,
    },
    Scan {
        ordering: KeyOrder,
    },
    /// Reads the records of a seek's shards, and makes the `moves` if the shards are free.
    CheckFree {
        seek: Seek,
        stored: Rc<Snapshot>,
        records: Vec<RetainedKeys>,
        moves: Vec<Op>,
    },
    MoveCursors {
        seek_id: String,
    },
    FinishSeek {
        seek: Seek,
        at: i64,
    },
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
        let actor = &self.coordinators[coordinator].actors[group];
        // Production starts its tasks between two transactions, so a busy actor delays them only as a fault.
        let last_decision = actor.last_decision.as_ref().filter(|_| !self.faults_enabled);
        let last_seen = last_decision.map(|decided| &decided.base);
        let Some(cached) = actor.inner.cached().or(last_seen) else { return };
        let next = self.next_work(coordinator, group, &cached.group);
        if !matches!(next, Some((Work::Measure { .. }, _))) {
            self.coordinators[coordinator].scans.remove(&group);
        }
        if let Some((work, ops)) = next {
            self.send_calls(coordinator, group, work, ops);
        }
    }

    fn send_calls(&mut self, coordinator: usize, group: usize, work: Work, ops: Vec<Op>) {
        let send = |op| self.send_to_redis(coordinator, Caller::Task { group }, op);
        let calls = ops.into_iter().map(send).collect();
        self.coordinators[coordinator].tasks.insert(group, Task { work, calls });
    }

    fn next_work(&self, coordinator: usize, group: usize, cached: &Group) -> Option<(Work, Vec<Op>)> {
        if cached.provisioning_pending || cached.metadata_correction.is_some() {
            return None;
        }
        if cached.controls.seek.is_none() {
            let ordering = cached.ordering.needs_measuring().then(|| cached.ordering.clone())?;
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
        if stored.group.ready_seek() != Some(seek) {
            return None;
        }
        let poll = |&shard| {
            let watch = self.coordinators[coordinator].expiry.get(&(group, shard));
            let expired = watch.map(|watch| watch.expired(self.elapsed())).unwrap_or_default();
            Op::PollRetained { group, shard, expired }
        };
        let work = Work::CheckFree {
            seek: seek.clone(),
            stored: Rc::clone(stored),
            records: Vec::new(),
            moves: moves.collect(),
        };
        Some((work, seek.cursors.keys().map(poll).collect()))
    }

    fn elapsed(&self) -> Duration {
        Duration::from_millis(self.now.unsigned_abs())
    }

    /// Handles the reply to a task's call, or its timeout if `reply` is `None`.
    pub(crate) fn on_task_reply(
        &mut self,
        coordinator: usize,
        group: usize,
        rpc: u64,
        reply: Option<RedisReply>,
    ) {
        let now = self.elapsed();
        let Coordinator { tasks, scans, expiry, .. } = &mut self.coordinators[coordinator];
        if let Some(RedisReply::Retained(shard, records)) = &reply {
            expiry.entry((group, *shard)).or_default().observe(records, now);
        }
        let Some(task) = tasks.get_mut(&group).filter(|task| task.calls.contains(&rpc)) else { return };
        task.calls.remove(&rpc);
        match (&mut task.work, reply) {
            (Work::Measure { fences, .. }, Some(RedisReply::Fence(shard, fence))) => {
                fences.insert(shard, fence);
            }
            (_, Some(RedisReply::Scan(shard, request, reply))) => {
                if let Some(scan) = scans.get_mut(&group) {
                    scan.apply(shard, &request, &reply);
                }
            }
            (_, Some(RedisReply::Done)) => {}
            (Work::CheckFree { records, .. }, Some(RedisReply::Retained(_, found))) => records.push(found),
            _ => {
                tasks.remove(&group);
            }
        }
        // Otherwise the result waits for the next round, and may be outdated by then.
        if self.rng.chance(0.8) {
            self.complete_task(coordinator, group);
        }
    }

    /// Sends the scan's next requests, or submits its result if the round is over or interrupted.
    fn continue_scan(&mut self, coordinator: usize, group: usize, ordering: KeyOrder) {
        self.coordinators[coordinator].tasks.remove(&group);
        let Some(scan) = self.coordinators[coordinator].scans.get(&group) else { return };
        let ops: Vec<Op> =
            scan.requests().map(|(shard, request)| Op::Scan { shard, group, request }).collect();
        let is_interrupted = self.faults_enabled && self.rng.chance(0.05);
        if !ops.is_empty() && !is_interrupted {
            self.send_calls(coordinator, group, Work::Scan { ordering }, ops);
        } else if let Some(raise) = scan.result(&ordering) {
            self.submit(
                self.actor_id(coordinator, group),
                Sender::Detached,
                Command::RaiseWatermark(Box::new(raise)),
            );
        }
    }

    /// Submits the task's result if it is ready.
    fn complete_task(&mut self, coordinator: usize, group: usize) {
        let Coordinator { tasks, scans, .. } = &mut self.coordinators[coordinator];
        let Some(task) = tasks.get_mut(&group).filter(|task| task.calls.is_empty()) else { return };
        let control = |change| Some(Command::Control(Box::new(change)));
        let command = match &mut task.work {
            Work::Measure { ordering, fences } => {
                let raise = ordering.measure(fences);
                if raise.is_none() && ordering.is_waiting() {
                    let limits = self.params.scan_limits;
                    scans.entry(group).or_insert_with(|| KeyScan::new(limits)).begin_round(ordering, fences);
                    let ordering = ordering.clone();
                    return self.continue_scan(coordinator, group, ordering);
                }
                raise.map(Box::new).map(Command::RaiseWatermark)
            }
            Work::Scan { ordering } => {
                let ordering = ordering.clone();
                return self.continue_scan(coordinator, group, ordering);
            }
            Work::CheckFree { seek, stored, records, .. }
                if !stored.group.are_free(&seek.shards(), records.iter()) =>
            {
                self.counts.seeks_delayed += 1;
                None
            }
            Work::CheckFree { seek, moves, .. } => {
                let work = Work::MoveCursors { seek_id: seek.seek_id.clone() };
                let moves = std::mem::take(moves);
                return self.send_calls(coordinator, group, work, moves);
            }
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
