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
    assert_eq!(fixture.report(0, &[], &[], &[DemoEvent::Left]), [""; 0], "reports after a crash are ignored");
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
