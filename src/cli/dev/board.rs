//! Tracks shard ownership as reported by the demo consumers. Performs no I/O.

use std::time::Instant;

use super::consumer::{DemoEvent, Report};
use super::traffic::Shards;

/// Display state of one shard. The payload is a consumer index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cell {
    Reading(usize),
    /// The consumer has stopped reading and is finishing in-flight work.
    Draining(usize),
    /// The owner crashed. The shard is unavailable until its lease expires.
    Crashed(usize),
    Unowned,
    /// Two consumers own the shard, which would be a coordinator bug.
    Conflict,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EventKind {
    Joined,
    Left,
    Handoff,
    Failure,
}

impl EventKind {
    pub(crate) fn symbol(self) -> char {
        match self {
            EventKind::Joined => '+',
            EventKind::Left => '-',
            EventKind::Handoff => '>',
            EventKind::Failure => '!',
        }
    }
}

/// An event, formatted for display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EventLine {
    pub(crate) kind: EventKind,
    pub(crate) text: String,
}

impl EventLine {
    pub(crate) fn new(kind: EventKind, text: impl Into<String>) -> Self {
        EventLine { kind, text: text.into() }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum RunState {
    #[default]
    Stopped,
    Running,
    Crashed,
}

#[derive(Clone, Debug, Default)]
struct ConsumerState {
    name: String,
    state: RunState,
    generation: u64,
    reading: Shards,
    draining: Shards,
    lease_ends: Option<Instant>,
}

impl ConsumerState {
    fn owns(&self, shard: u32) -> bool {
        self.reading.contains(&shard) || self.draining.contains(&shard)
    }

    /// Returns whether the consumer owns `shard` and its lease is still valid.
    fn may_read(&self, shard: u32, now: Instant) -> bool {
        self.owns(shard) && self.lease_ends.is_some_and(|ends| ends > now)
    }
}

/// The consumers and the shards of the demo.
#[derive(Clone, Debug)]
pub(crate) struct Board {
    consumers: Vec<ConsumerState>,
    shards: u32,
    last_reader: Vec<Option<usize>>,
}

impl Board {
    pub(crate) fn new(names: &[&str], shards: u32) -> Self {
        let consumer = |name: &&str| ConsumerState { name: (*name).to_owned(), ..ConsumerState::default() };
        Board {
            consumers: names.iter().map(consumer).collect(),
            shards,
            last_reader: vec![None; shards as usize],
        }
    }

    /// Records a consumer start and returns its new generation.
    pub(crate) fn started(&mut self, index: usize) -> u64 {
        let consumer = &mut self.consumers[index];
        consumer.state = RunState::Running;
        consumer.generation += 1;
        consumer.generation
    }

    /// Records a crash. The consumer's shards stay marked until another consumer reads them.
    pub(crate) fn crashed(&mut self, index: usize, now: Instant) -> EventLine {
        let consumer = &mut self.consumers[index];
        consumer.state = RunState::Crashed;
        let remaining = consumer.lease_ends.map(|ends| ends.saturating_duration_since(now).as_secs_f64());
        let text = match remaining {
            Some(remaining) => {
                format!("{} crashed; its lease expires in {remaining:.1}s", consumer.name)
            }
            None => format!("{} crashed without a lease", consumer.name),
        };
        EventLine::new(EventKind::Failure, text)
    }

    pub(crate) fn all_stopped(&self) -> bool {
        self.consumers.iter().all(|consumer| consumer.state != RunState::Running)
    }

    /// Applies a consumer's report, ignoring reports queued before a crash.
    pub(crate) fn apply(&mut self, report: &Report, now: Instant) -> Vec<EventLine> {
        let consumer = &mut self.consumers[report.index];
        if consumer.generation != report.generation || consumer.state == RunState::Crashed {
            return Vec::new();
        }
        consumer.reading.clone_from(&report.reading);
        consumer.draining.clone_from(&report.draining);
        consumer.lease_ends = report.lease_ends;
        if report.stopped {
            consumer.state = RunState::Stopped;
        }
        report.demo_events.iter().flat_map(|event| self.describe(report.index, event, now)).collect()
    }

    fn describe(&mut self, index: usize, event: &DemoEvent, now: Instant) -> Vec<EventLine> {
        let name = self.consumers[index].name.clone();
        let line = |kind, text: String| vec![EventLine::new(kind, text)];
        match event {
            DemoEvent::Joined(epoch) => line(EventKind::Joined, format!("{name} joined with epoch {epoch}")),
            DemoEvent::Started(shards) => self.record_started(index, shards, now),
            DemoEvent::Revoking(shards) => {
                line(EventKind::Handoff, format!("{name} is draining {}", list(shards)))
            }
            DemoEvent::Released(shards) => {
                line(EventKind::Handoff, format!("{name} released {}", list(shards)))
            }
            DemoEvent::Fenced(reason) => line(EventKind::Failure, format!("{name} was fenced: {reason}")),
            DemoEvent::LeaseExpired => {
                line(EventKind::Failure, format!("{name} stopped reading: lease expired"))
            }
            DemoEvent::Left => line(EventKind::Left, format!("{name} left gracefully")),
            DemoEvent::Rejected(reason) => line(EventKind::Failure, format!("{name} was rejected: {reason}")),
        }
    }

    /// Records the new owner of `shards` and returns one line per previous owner.
    fn record_started(&mut self, index: usize, shards: &Shards, now: Instant) -> Vec<EventLine> {
        let mut lines = Vec::new();
        let conflicts: Shards = shards
            .iter()
            .copied()
            .filter(|shard| {
                (0..self.consumers.len()).any(|i| i != index && self.consumers[i].may_read(*shard, now))
            })
            .collect();
        if !conflicts.is_empty() {
            lines.push(EventLine::new(
                EventKind::Failure,
                format!("TWO consumers may read {}", list(&conflicts)),
            ));
        }
        let name = self.consumers[index].name.clone();
        let previous_readers = std::iter::once(None).chain((0..self.consumers.len()).map(Some));
        for previous in previous_readers {
            let moved: Shards =
                shards.iter().copied().filter(|shard| self.last_reader(*shard) == previous).collect();
            if moved.is_empty() {
                continue;
            }
            let text = match previous {
                None => format!("{name} started reading {}", list(&moved)),
                Some(previous) if previous == index => format!("{name} resumed reading {}", list(&moved)),
                Some(previous) => {
                    format!("{} moved from {} to {name}", list(&moved), self.consumers[previous].name)
                }
            };
            lines.push(EventLine::new(EventKind::Handoff, text));
        }
        for (other, consumer) in self.consumers.iter_mut().enumerate() {
            if other != index && consumer.state == RunState::Crashed {
                consumer.reading.retain(|shard| !shards.contains(shard));
                consumer.draining.retain(|shard| !shards.contains(shard));
            }
        }
        for shard in shards {
            if let Some(last) = self.last_reader.get_mut(*shard as usize) {
                *last = Some(index);
            }
        }
        lines
    }

    fn last_reader(&self, shard: u32) -> Option<usize> {
        self.last_reader.get(shard as usize).copied().flatten()
    }

    pub(crate) fn cells(&self, now: Instant) -> Vec<Cell> {
        (0..self.shards).map(|shard| self.cell(shard, now)).collect()
    }

    fn cell(&self, shard: u32, now: Instant) -> Cell {
        let mut readers =
            (0..self.consumers.len()).filter(|index| self.consumers[*index].may_read(shard, now));
        let crashed = || {
            let mut all = 0..self.consumers.len();
            all.find(|index| {
                self.consumers[*index].state == RunState::Crashed && self.consumers[*index].owns(shard)
            })
        };
        match (readers.next(), readers.next()) {
            (Some(_), Some(_)) => Cell::Conflict,
            (Some(index), None) if self.consumers[index].state == RunState::Crashed => Cell::Crashed(index),
            (Some(index), None) if self.consumers[index].reading.contains(&shard) => Cell::Reading(index),
            (Some(index), None) => Cell::Draining(index),
            (None, _) => crashed().map_or(Cell::Unowned, Cell::Crashed),
        }
    }

    /// Returns the number of shards per consumer, or `None` if the consumer is not running.
    pub(crate) fn counts(&self) -> Vec<Option<usize>> {
        let count = |consumer: &ConsumerState| {
            (consumer.state == RunState::Running).then_some(consumer.reading.len())
        };
        self.consumers.iter().map(count).collect()
    }
}

fn list(shards: &Shards) -> String {
    let numbers: Vec<String> = shards.iter().map(u32::to_string).collect();
    numbers.join(" ")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    struct Fixture {
        board: Board,
        now: Instant,
    }

    impl Fixture {
        fn new() -> Self {
            let mut board = Board::new(&["a", "b"], 2);
            board.started(0);
            board.started(1);
            Fixture { board, now: Instant::now() }
        }

        fn report(
            &mut self,
            index: usize,
            reading: &[u32],
            draining: &[u32],
            events: &[DemoEvent],
        ) -> Vec<String> {
            let report = Report {
                index,
                generation: 1,
                demo_events: events.to_vec(),
                reading: reading.iter().copied().collect(),
                draining: draining.iter().copied().collect(),
                lease_ends: Some(self.now + Duration::from_secs(6)),
                stopped: false,
            };
            self.board.apply(&report, self.now).into_iter().map(|line| line.text).collect()
        }

        fn start_reading(&mut self, index: usize, shards: &[u32]) -> Vec<String> {
            self.report(index, shards, &[], &[DemoEvent::Started(shards.iter().copied().collect())])
        }

        fn cells(&self) -> Vec<Cell> {
            self.board.cells(self.now)
        }
    }

    #[test]
    fn shows_each_handoff_step() {
        let mut fixture = Fixture::new();
        assert_eq!(fixture.cells(), [Cell::Unowned, Cell::Unowned]);
        assert_eq!(fixture.start_reading(0, &[0, 1]), ["a started reading 0 1"]);
        fixture.report(0, &[0], &[1], &[]);
        assert_eq!(fixture.cells(), [Cell::Reading(0), Cell::Draining(0)]);
        fixture.report(0, &[0], &[], &[]);
        assert_eq!(fixture.cells(), [Cell::Reading(0), Cell::Unowned]);
        assert_eq!(fixture.start_reading(1, &[1]), ["1 moved from a to b"]);
        assert_eq!(fixture.cells(), [Cell::Reading(0), Cell::Reading(1)]);
        assert_eq!(fixture.board.counts(), [Some(1), Some(1)]);
    }

    #[test]
    fn marks_crashed_shards_until_reassigned() {
        let mut fixture = Fixture::new();
        fixture.start_reading(0, &[0, 1]);
        let line = fixture.board.crashed(0, fixture.now).text;
        assert!(line.contains("its lease expires in 6.0s"), "{line}");
        assert_eq!(
            fixture.report(0, &[], &[], &[DemoEvent::Left]),
            [""; 0],
            "reports after a crash are ignored"
        );
        fixture.now += Duration::from_secs(6);
        assert_eq!(fixture.cells(), [Cell::Crashed(0), Cell::Crashed(0)]);
        assert_eq!(fixture.start_reading(1, &[0]), ["0 moved from a to b"]);
        assert_eq!(fixture.cells(), [Cell::Reading(1), Cell::Crashed(0)]);
        assert_eq!(fixture.board.counts(), [None, Some(1)]);
    }

    #[test]
    fn detects_conflict_even_with_crashed_owner() {
        let mut fixture = Fixture::new();
        fixture.start_reading(0, &[0]);
        assert_eq!(fixture.start_reading(1, &[0])[0], "TWO consumers may read 0");
        assert_eq!(fixture.cells()[0], Cell::Conflict);
        let mut fixture = Fixture::new();
        fixture.start_reading(0, &[0]);
        fixture.board.crashed(0, fixture.now);
        assert_eq!(fixture.start_reading(1, &[0])[0], "TWO consumers may read 0");
    }

    #[test]
    fn hung_consumer_loses_shards_at_lease_expiry() {
        let mut fixture = Fixture::new();
        fixture.start_reading(0, &[0]);
        fixture.now += Duration::from_secs(6);
        assert_eq!(fixture.cells()[0], Cell::Unowned);
    }
}
