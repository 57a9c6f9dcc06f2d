//! The state of the tables and the shards, and the guarantees that it must keep.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use rsc_protocol::backoff::Jitter;
use rsc_protocol::outbox::{MarkerUpdate, Marks};
use tokio::time::Instant;

pub(super) const SHARDS: u32 = 3;
const KEYS: u8 = 6;
pub(super) const WINDOW: Duration = Duration::from_secs(10);

pub(super) type Shared = Rc<RefCell<World>>;

/// A rule of the SQL or of the script that the model breaks on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mutant {
    ScriptIgnoresMark,
    ScriptIgnoresNumber,
    ReadIgnoresFence,
    RecordIgnoresFence,
    RestoreIgnoresMarker,
    RenewalDoesNothing,
}

impl Mutant {
    pub(super) const ALL: [Mutant; 6] = [
        Mutant::ScriptIgnoresMark,
        Mutant::ScriptIgnoresNumber,
        Mutant::ReadIgnoresFence,
        Mutant::RecordIgnoresFence,
        Mutant::RestoreIgnoresMarker,
        Mutant::RenewalDoesNothing,
    ];
}

/// An event. Rows sort as the outbox's index does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Row {
    pub(super) key: u8,
    pub(super) id: i64,
}

impl Row {
    pub(super) fn shard(self) -> u32 {
        u32::from(self.key) % SHARDS
    }
}

#[derive(Default)]
pub(super) struct LeaseRow {
    pub(super) owner: u64,
    pub(super) expires_at: Option<Instant>,
    pub(super) number: u64,
    pub(super) marks: Marks,
}

/// One run of the publish script.
struct Write {
    at: Instant,
    number: u64,
    rows: Vec<Row>,
}

#[derive(Clone, Copy, Default)]
pub(super) enum ShardState {
    #[default]
    Up,
    DownUntil(Instant),
    /// Redis has lost the shard, and an operator creates it again at this time.
    MissingUntil(Instant),
}

#[derive(Default)]
pub(super) struct Shard {
    pub(super) state: ShardState,
    writes: Vec<Write>,
    /// The rows that were older than the window when Redis lost the whole shard.
    handled: Vec<Row>,
}

impl Shard {
    pub(super) fn marker(&self) -> u64 {
        self.writes.last().map_or(0, |write| write.number)
    }

    pub(super) fn is_down(&self) -> bool {
        matches!(self.state, ShardState::DownUntil(time) if Instant::now() < time)
    }

    pub(super) fn is_missing(&self) -> bool {
        matches!(self.state, ShardState::MissingUntil(time) if Instant::now() < time)
    }

    fn has(&self, row: Row) -> bool {
        self.writes.iter().rev().any(|write| write.rows.contains(&row)) || self.handled.contains(&row)
    }
}

pub(super) struct World {
    pub(super) random: Jitter,
    mutant: Option<Mutant>,
    started: Instant,
    pub(super) has_faults: bool,
    /// In some runs, every publish takes longer than the lease.
    pub(super) has_slow_replicas: bool,
    /// Every event, in the order of the commits.
    committed: Vec<Row>,
    pub(super) outbox: BTreeSet<Row>,
    /// The time of each sent row, by its mark.
    pub(super) sent: BTreeMap<(u64, Row), SystemTime>,
    pub(super) lease: LeaseRow,
    pub(super) shards: Vec<Shard>,
    /// The number of statements that have changed a table.
    pub(super) writes: u64,
    pub(super) restored: u64,
    pub(super) violation: Option<String>,
}

impl World {
    pub(super) fn new(seed: u64, mutant: Option<Mutant>) -> Self {
        World {
            random: Jitter::new(&seed.to_string()),
            mutant,
            started: Instant::now(),
            has_faults: true,
            has_slow_replicas: seed % 10 == 9,
            committed: Vec::new(),
            outbox: BTreeSet::new(),
            sent: BTreeMap::new(),
            lease: LeaseRow::default(),
            shards: (0..SHARDS).map(|_| Shard::default()).collect(),
            writes: 0,
            restored: 0,
            violation: None,
        }
    }

    pub(super) fn has(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    pub(super) fn below(&mut self, limit: u64) -> u64 {
        self.random.next_u64() % limit
    }

    /// Returns the database's time.
    pub(super) fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + WINDOW + self.started.elapsed()
    }

    pub(super) fn insert_events(&mut self) {
        let count = if self.has_slow_replicas { self.below(8) / 7 } else { self.below(3) };
        for _ in 0..count {
            let row = Row { key: self.below(KEYS.into()) as u8, id: self.committed.len() as i64 };
            self.committed.push(row);
            self.outbox.insert(row);
        }
    }

    /// Runs the publish script. Fails with the marker if that refuses the batch.
    pub(super) fn append(&mut self, shard: u32, update: MarkerUpdate, rows: &[Row]) -> Result<(), u64> {
        let marker = self.shards[shard as usize].marker();
        if marker < update.mark && !self.has(Mutant::ScriptIgnoresMark)
            || marker >= update.number && !self.has(Mutant::ScriptIgnoresNumber)
        {
            return Err(marker);
        }
        let shard = &mut self.shards[shard as usize];
        shard.writes.push(Write { at: Instant::now(), number: update.number, rows: rows.to_vec() });
        for row in rows {
            let previous = self.committed[..row.id as usize].iter().rfind(|earlier| earlier.key == row.key);
            if let Some(previous) = previous.filter(|previous| !shard.has(**previous)) {
                self.violation.get_or_insert(format!("{row:?} has overtaken {previous:?}"));
            }
        }
        Ok(())
    }

    /// Moves a sent row back. An operator may have removed the entry of a write that Redis still has.
    pub(super) fn restore(&mut self, mark: u64, row: Row) {
        if self.shards[row.shard() as usize].writes.iter().any(|write| write.number == mark) {
            self.violation.get_or_insert(format!("{row:?} is sent again, although it was not lost"));
        }
        self.sent.remove(&(mark, row));
        self.outbox.insert(row);
        self.restored += 1;
    }

    /// Takes the shard back by `duration`.
    pub(super) fn roll_back(&mut self, shard: usize, duration: Duration) {
        self.shards[shard].writes.retain(|write| write.at.elapsed() > duration);
    }

    /// Loses the whole shard and its marker for `duration`.
    pub(super) fn lose_shard(&mut self, shard: usize, duration: Duration) {
        self.roll_back(shard, WINDOW);
        let shard = &mut self.shards[shard];
        shard.handled.extend(shard.writes.drain(..).flat_map(|write| write.rows));
        shard.state = ShardState::MissingUntil(Instant::now() + duration);
    }

    pub(super) fn heal(&mut self) {
        self.has_faults = false;
        self.shards.iter_mut().for_each(|shard| shard.state = ShardState::Up);
    }

    /// Describes what the relays have yet to do, if anything.
    pub(super) fn unfinished_work(&self) -> Option<String> {
        if !self.outbox.is_empty() || !self.sent.is_empty() {
            return Some(format!("{} rows wait, and {} are not pruned", self.outbox.len(), self.sent.len()));
        }
        let lost = self.committed.iter().find(|row| !self.shards[row.shard() as usize].has(**row))?;
        Some(format!("{lost:?} is lost"))
    }
}
