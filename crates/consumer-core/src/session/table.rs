//! A consumer's sessions, and their timers.
//!
//! A lost or released session stays until its calls have ended, so a shard can have several.

use std::collections::BTreeSet;
use std::time::Duration;

use rsc_protocol::AssignedShard;

use super::{Session, SessionStage};
use crate::interface::action::Action;
use crate::interface::event::Obstacle;
use crate::model::ids::{SessionId, ShardId};
use crate::model::watermarks::Watermarks;
use crate::shared::step::{Shared, Step};

#[derive(Debug, Default)]
pub(crate) struct Sessions {
    /// Indexed by [`ShardId`].
    entries: Vec<Option<Entry>>,
    /// The sessions in order of shard and age.
    by_shard: BTreeSet<(u32, SessionId)>,
    timers: BTreeSet<(Duration, SessionId)>,
    started: u64,
}

#[derive(Debug)]
struct Entry {
    session: Session,
    /// Its element of `timers`. It is never postponed, because an early tick does no harm.
    timer: Option<Duration>,
}

impl Sessions {
    /// Returns all sessions, ordered by shard and age.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Session> {
        self.by_shard.iter().filter_map(|(_, id)| self.get(*id))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Session> {
        self.entries.iter_mut().flatten().map(|entry| &mut entry.session)
    }

    pub(crate) fn get(&self, id: SessionId) -> Option<&Session> {
        self.by_shard_id(id.shard).filter(|session| session.state.id == id)
    }

    pub(crate) fn get_mut(&mut self, id: SessionId) -> Option<&mut Session> {
        self.by_shard_id_mut(id.shard).filter(|session| session.state.id == id)
    }

    /// Returns the session whose messages have this ID in the scheduler.
    pub(crate) fn by_shard_id(&self, shard: ShardId) -> Option<&Session> {
        Some(&self.entries.get(shard.0)?.as_ref()?.session)
    }

    pub(crate) fn by_shard_id_mut(&mut self, shard: ShardId) -> Option<&mut Session> {
        Some(&mut self.entries.get_mut(shard.0)?.as_mut()?.session)
    }

    /// Returns the sessions of a shard, the oldest first.
    fn of_shard(&self, index: u32) -> impl DoubleEndedIterator<Item = SessionId> {
        let first = (index, SessionId { number: 0, shard: ShardId(0) });
        let last = (index, SessionId { number: u64::MAX, shard: ShardId(0) });
        self.by_shard.range(first..last).map(|(_, id)| *id)
    }

    pub(crate) fn newest(&self, index: u32) -> Option<&Session> {
        self.get(self.of_shard(index).next_back()?)
    }

    fn newest_mut(&mut self, index: u32) -> Option<&mut Session> {
        let id = self.of_shard(index).next_back()?;
        self.get_mut(id)
    }

    /// Resumes the shard's drain if that is possible, and otherwise starts a session.
    pub(crate) fn assign(&mut self, step: &mut Step<'_>, shard: AssignedShard, watermarks: &Watermarks) {
        if self.newest_mut(shard.shard_index).is_some_and(|session| session.resume(step, shard)) {
            return;
        }
        self.started += 1;
        let session = Session::new(step, self.started, shard, watermarks);
        let id = session.state.id;
        self.by_shard.insert((shard.shard_index, id));
        if self.entries.len() <= id.shard.0 {
            self.entries.resize_with(id.shard.0 + 1, || None);
        }
        self.entries[id.shard.0] = Some(Entry { session, timer: None });
    }

    /// Passes a heartbeat response on to a shard that it assigns.
    ///
    /// Any other shard gets no new token, so it must not start a message under the new watermarks.
    pub(crate) fn confirm(&mut self, step: &mut Step<'_>, shard: AssignedShard, watermarks: &Watermarks) {
        if let Some(session) = self.newest_mut(shard.shard_index) {
            session.confirm(step, shard, watermarks);
        }
    }

    pub(crate) fn revoke(&mut self, step: &mut Step<'_>, index: u32, obstacle: Option<Obstacle>) {
        if let Some(session) = self.newest_mut(index).filter(|session| session.is_active(step.consumer)) {
            session.revoke(step, obstacle);
        }
    }

    /// Marks all sessions of a shard as lost. An earlier one may still be storing its records.
    pub(crate) fn lose(&mut self, step: &mut Step<'_>, index: u32) {
        for id in self.of_shard(index).collect::<Vec<_>>() {
            if let Some(session) = self.get_mut(id) {
                session.lose(step);
            }
        }
    }

    pub(crate) fn touch_all(&self, consumer: &mut Shared) {
        self.by_shard.iter().for_each(|(_, id)| consumer.touch(*id));
    }

    /// Has the sessions advanced whose time has come.
    pub(crate) fn touch_due(&mut self, step: &mut Step<'_>) {
        while self.next_timer().is_some_and(|due| due <= step.now)
            && let Some((_, id)) = self.timers.pop_first()
            && let Some(entry) = &mut self.entries[id.shard.0]
        {
            entry.timer = None;
            step.consumer.touch(id);
        }
    }

    /// Has the shard read that has been waiting longest for a message.
    pub(crate) fn end_longest_wait(&mut self, step: &mut Step<'_>) {
        let waiting =
            self.iter_mut().filter_map(|session| Some((session.tasks.reader.waiting_since()?, session)));
        if let Some((_, session)) = waiting.min_by_key(|(since, _)| *since) {
            let (tasks, mut context) = session.open(step);
            tasks.reader.become_idle(&mut context);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_shard.is_empty()
    }

    pub(crate) fn next_timer(&self) -> Option<Duration> {
        self.timers.first().map(|(due, _)| *due)
    }

    /// Advances a session, if it still exists. Returns whether the calls have to be reviewed.
    pub(crate) fn advance(&mut self, step: &mut Step<'_>, id: SessionId) -> bool {
        let Some(session) = self.get(id) else { return false };
        let index = session.state.index;
        let may_start = session.tasks.stage == SessionStage::Waiting
            && !self.has_active_predecessor(step.consumer, index, id);
        let Some(Entry { session, timer }) = &mut self.entries[id.shard.0] else { return false };
        let must_review_calls = session.advance(step, may_start);
        if let Some(due) = session.state.wake_at.take().filter(|due| timer.is_none_or(|timer| *due < timer)) {
            if let Some(later) = timer.replace(due) {
                self.timers.remove(&(later, id));
            }
            self.timers.insert((due, id));
        }
        if !session.is_active(step.consumer) {
            if session.is_removable(step.consumer) {
                self.remove(step, id);
            }
            let is_waiting = |other: &SessionId| {
                self.get(*other).is_some_and(|other| other.tasks.stage == SessionStage::Waiting)
            };
            self.of_shard(index).filter(is_waiting).for_each(|waiting| step.consumer.touch(waiting));
        }
        must_review_calls
    }

    fn has_active_predecessor(&self, consumer: &Shared, index: u32, id: SessionId) -> bool {
        let earlier = self.of_shard(index).filter(|other| *other < id);
        earlier.filter_map(|other| self.get(other)).any(|session| session.is_active(consumer))
    }

    fn remove(&mut self, step: &mut Step<'_>, id: SessionId) {
        let Some(Entry { session, timer }) = self.entries[id.shard.0].take() else { return };
        self.by_shard.remove(&(session.state.index, id));
        if let Some(due) = timer {
            self.timers.remove(&(due, id));
        }
        step.consumer.scheduler.remove_shard(id.shard);
        step.actions.extend(session.state.requests.iter().map(|request| Action::Abort(request.id)));
        step.actions.push(Action::RemoveSession(id));
    }
}
