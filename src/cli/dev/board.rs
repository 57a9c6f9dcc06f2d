//! Tracks shard ownership as the demo's consumers report it. Performs no I/O.

use std::collections::BTreeMap;

use rsc_protocol::ShardSet;

use super::schedule::Member;

/// Something that happened to a consumer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Report {
    pub(super) member: Member,
    pub(super) change: Change,
}

/// A change of a consumer, or of the shard with the given index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Started,
    Leaving,
    Left,
    Crashed,
    /// The consumer ended for this reason.
    Failed(String),
    Assigned(u32),
    Draining(u32),
    Released(u32),
    /// The consumer's lease expired, or the member was fenced.
    Lost(u32),
}

/// The state of one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cell {
    Reading(Member),
    /// The owner has stopped reading, but has not released the shard yet.
    Draining(Member),
    /// The owner crashed. The shard is unavailable until the owner's lease expires.
    Crashed,
    Unowned,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EventKind {
    Joined,
    Left,
    Handoff,
    Failure,
}

/// An event, formatted for display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct EventLine {
    pub(super) kind: EventKind,
    text: String,
    /// The shards that the event concerns, if any.
    shards: ShardSet,
}

impl EventLine {
    pub(super) fn new(kind: EventKind, text: impl Into<String>) -> Self {
        EventLine { kind, text: text.into(), shards: ShardSet::new() }
    }

    fn for_shard(kind: EventKind, text: String, shard: u32) -> Self {
        EventLine { kind, text, shards: ShardSet::from([shard]) }
    }

    pub(super) fn text(&self) -> String {
        if self.shards.is_empty() {
            self.text.clone()
        } else {
            format!("{}: {}", self.text, self.shards.describe())
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RunState {
    Running,
    Stopped,
    Crashed,
}

/// A shard that has been assigned at least once.
#[derive(Clone, Copy, Debug)]
struct ShardState {
    /// The current owner, or else the last one.
    last_owner: Member,
    cell: Cell,
}

/// The consumers and the shards of the demo.
#[derive(Debug, Default)]
pub(super) struct Board {
    consumers: BTreeMap<Member, RunState>,
    shards: BTreeMap<u32, ShardState>,
}

impl Board {
    /// Applies reports and describes them. Lines that differ only in their shard are merged.
    pub(super) fn apply_all(&mut self, reports: impl IntoIterator<Item = Report>) -> Vec<EventLine> {
        let mut lines: Vec<EventLine> = Vec::new();
        for line in reports.into_iter().filter_map(|report| self.apply(report)) {
            match lines.iter_mut().find(|earlier| earlier.text == line.text) {
                Some(earlier) => earlier.shards.extend(line.shards.iter()),
                None => lines.push(line),
            }
        }
        lines
    }

    fn apply(&mut self, Report { member, change }: Report) -> Option<EventLine> {
        // A dropped consumer still runs its `on_lost` callbacks, which a crashed process would not.
        if self.consumers.get(&member) == Some(&RunState::Crashed) && change != Change::Started {
            return None;
        }
        let id = member.id();
        Some(match change {
            Change::Started => {
                self.consumers.insert(member, RunState::Running);
                // A shard that was removed after the crash never gets another owner.
                self.update_owned(member, Cell::Unowned);
                EventLine::new(EventKind::Joined, format!("{id} is joining"))
            }
            Change::Leaving => EventLine::new(EventKind::Left, format!("{id} is leaving")),
            Change::Left => {
                self.consumers.insert(member, RunState::Stopped);
                EventLine::new(EventKind::Left, format!("{id} left gracefully"))
            }
            Change::Failed(reason) => {
                self.consumers.insert(member, RunState::Stopped);
                EventLine::new(EventKind::Failure, format!("{id} stopped: {reason}"))
            }
            Change::Crashed => {
                self.consumers.insert(member, RunState::Crashed);
                self.update_owned(member, Cell::Crashed);
                EventLine::new(
                    EventKind::Failure,
                    format!("{id} crashed; its shards move when its lease expires"),
                )
            }
            Change::Assigned(shard) => self.assign(shard, member),
            Change::Draining(shard) => {
                self.update(shard, member, Cell::Draining(member));
                EventLine::for_shard(EventKind::Handoff, format!("{id} is draining"), shard)
            }
            Change::Released(shard) => {
                self.update(shard, member, Cell::Unowned);
                EventLine::for_shard(EventKind::Handoff, format!("{id} released"), shard)
            }
            Change::Lost(shard) => {
                self.update(shard, member, Cell::Unowned);
                EventLine::for_shard(EventKind::Failure, format!("{id} lost its lease"), shard)
            }
        })
    }

    fn assign(&mut self, shard: u32, member: Member) -> EventLine {
        let previous =
            self.shards.insert(shard, ShardState { last_owner: member, cell: Cell::Reading(member) });
        let text = match previous {
            Some(previous) if previous.last_owner != member => {
                format!("{} took over from {}", member.id(), previous.last_owner.id())
            }
            _ => format!("{} started reading", member.id()),
        };
        EventLine::for_shard(EventKind::Handoff, text, shard)
    }

    /// Changes a shard's cell, unless the report is late and the shard already has another owner.
    fn update(&mut self, shard: u32, member: Member, cell: Cell) {
        if let Some(state) = self.shards.get_mut(&shard)
            && state.last_owner == member
        {
            state.cell = cell;
        }
    }

    /// Changes the cells of all shards that `member` owns.
    fn update_owned(&mut self, member: Member, cell: Cell) {
        for state in self.shards.values_mut() {
            if state.last_owner == member && state.cell != Cell::Unowned {
                state.cell = cell;
            }
        }
    }

    pub(super) fn all_stopped(&self) -> bool {
        !self.consumers.values().any(|state| *state == RunState::Running)
    }

    /// Returns a cell for each of the stream's shards, and for removed shards that still have an owner.
    pub(super) fn cells(&self, shard_count: u32) -> Vec<Cell> {
        let last_owned = self.shards.iter().rfind(|(_, state)| state.cell != Cell::Unowned);
        let end = last_owned.map_or(shard_count, |(shard, _)| shard_count.max(shard + 1));
        (0..end).map(|shard| self.shards.get(&shard).map_or(Cell::Unowned, |state| state.cell)).collect()
    }

    /// Returns the number of shards that a consumer reads, or `None` if it is not running.
    pub(super) fn shards_read_by(&self, member: Member) -> Option<usize> {
        if self.consumers.get(&member) != Some(&RunState::Running) {
            return None;
        }
        Some(self.shards.values().filter(|state| state.cell == Cell::Reading(member)).count())
    }
}

#[cfg(test)]
mod tests {
    use Change::{Assigned, Crashed, Draining, Lost, Released, Started};
    use Member::{A, B};

    use super::*;

    fn apply(board: &mut Board, member: Member, changes: &[Change]) -> Vec<String> {
        let reports = changes.iter().map(|change| Report { member, change: change.clone() });
        board.apply_all(reports).iter().map(EventLine::text).collect()
    }

    #[test]
    fn shows_each_handoff_step() {
        let mut board = Board::default();
        let lines = apply(&mut board, A, &[Started, Assigned(1), Assigned(0)]);
        assert_eq!(lines, ["consumer-a is joining", "consumer-a started reading: shards 0-1"]);
        apply(&mut board, A, &[Draining(1)]);
        assert_eq!(board.cells(2), [Cell::Reading(A), Cell::Draining(A)]);
        apply(&mut board, A, &[Released(1)]);
        assert_eq!(board.cells(2), [Cell::Reading(A), Cell::Unowned]);
        assert_eq!(apply(&mut board, B, &[Assigned(1)]), ["consumer-b took over from consumer-a: shard 1"]);
        apply(&mut board, A, &[Lost(1)]);
        assert_eq!(board.cells(2), [Cell::Reading(A), Cell::Reading(B)], "a late report changes nothing");
    }

    #[test]
    fn marks_crashed_shards_until_reassigned() {
        let mut board = Board::default();
        apply(&mut board, A, &[Started, Assigned(0), Assigned(1), Crashed, Lost(0), Lost(1)]);
        apply(&mut board, B, &[Started, Assigned(0)]);
        assert_eq!(board.cells(2), [Cell::Reading(B), Cell::Crashed]);
        assert_eq!([A, B].map(|member| board.shards_read_by(member)), [None, Some(1)]);
    }

    #[test]
    fn shows_removed_shard_until_released() {
        let mut board = Board::default();
        apply(&mut board, A, &[Started, Assigned(0), Assigned(1)]);
        assert_eq!(board.cells(1).len(), 2);
        apply(&mut board, A, &[Released(1)]);
        assert_eq!(board.cells(1), [Cell::Reading(A)]);
        apply(&mut board, A, &[Assigned(1), Crashed]);
        assert_eq!(board.cells(1), [Cell::Crashed, Cell::Crashed]);
        apply(&mut board, A, &[Started]);
        assert_eq!(board.cells(1), [Cell::Unowned]);
    }
}
