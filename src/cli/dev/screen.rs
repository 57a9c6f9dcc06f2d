//! Demo output: a status row per second and a line per event.
//!
//! With the initial shard count, a row fits in 80 columns.

use std::io::{ErrorKind, IsTerminal, Write};
use std::sync::atomic::Ordering;
use std::time::Instant;

use rsc_process::escape::escaped;

use super::board::{Board, Cell, EventKind, EventLine};
use super::schedule::Member;
use super::traffic::Totals;

const ROWS_PER_HEADER: u32 = 20;
/// After a larger resize, only the console shows all shards.
const MAX_SHARDS_SHOWN: usize = 32;

// ANSI colour codes.
const RED: &str = "31";
const GREEN: &str = "32";
const MAGENTA: &str = "35";
const CYAN: &str = "36";
const DIM: &str = "2";

/// The group as the coordinator last reported it.
#[derive(Clone, Debug)]
pub(super) struct GroupStatus {
    /// A state such as `STABLE`, or why the state is unknown.
    pub(super) state: String,
    pub(super) shard_count: u32,
}

/// Standard output.
pub(super) struct Screen {
    started_at: Instant,
    has_colour: bool,
    rows_since_header: u32,
    shards_in_header: usize,
    is_closed: bool,
}

impl Screen {
    /// Enables colour on a terminal unless `NO_COLOR` is set.
    pub(super) fn new() -> Self {
        let allows_colour = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        Screen {
            started_at: Instant::now(),
            has_colour: allows_colour && std::io::stdout().is_terminal(),
            rows_since_header: ROWS_PER_HEADER,
            shards_in_header: 0,
            is_closed: false,
        }
    }

    /// Returns whether standard output was closed, as in `rsc dev | head`.
    pub(super) fn is_closed(&self) -> bool {
        self.is_closed
    }

    pub(super) fn print(&mut self, text: &str) {
        let mut out = std::io::stdout().lock();
        let written = writeln!(out, "{text}").and_then(|()| out.flush());
        self.is_closed |= written.is_err_and(|error| error.kind() == ErrorKind::BrokenPipe);
    }

    pub(super) fn print_event(&mut self, line: &EventLine) {
        let symbol = match line.kind {
            EventKind::Joined => '+',
            EventKind::Left => '-',
            EventKind::Handoff => '>',
            EventKind::Failure => '!',
        };
        let mut text = format!("{} {symbol} {}", self.time(), escaped(&line.text()));
        if line.kind == EventKind::Failure {
            text = self.paint(RED, &text);
        }
        self.print(&text);
    }

    /// Prints the group's state, each shard's owner, the shards per consumer and the message totals.
    pub(super) fn print_row(&mut self, board: &Board, group: &GroupStatus, totals: &Totals) {
        let mut cells = board.cells(group.shard_count);
        cells.truncate(MAX_SHARDS_SHOWN);
        if self.rows_since_header >= ROWS_PER_HEADER || self.shards_in_header != cells.len() {
            self.print_header(cells.len());
        }
        self.rows_since_header += 1;

        let owners: String = cells.into_iter().map(|cell| format!("  {}", self.cell(cell))).collect();
        let counts = Member::ALL.map(|member| self.shard_count(board, member)).concat();
        let handled = totals.handled.load(Ordering::Relaxed);
        let published = totals.published.load(Ordering::Relaxed);
        let messages = format!("{handled}/{published}");
        self.print(&format!("{} {:<12}{owners} {counts}{messages:>12}", self.time(), group.state));
    }

    fn print_header(&mut self, shards: usize) {
        let indexes: String = (0..shards).map(|shard| format!("{shard:>3}")).collect();
        let header = format!("{:>5} {:<12}{indexes}  shards each   read/sent", "time", "group");
        self.print(&self.paint(DIM, &header));
        self.rows_since_header = 0;
        self.shards_in_header = shards;
    }

    fn cell(&self, cell: Cell) -> String {
        match cell {
            Cell::Reading(member) => self.paint(colour(member), letter(member)),
            Cell::Draining(member) => self.paint(colour(member), &letter(member).to_lowercase()),
            Cell::Crashed => self.paint(RED, "x"),
            Cell::Unowned => self.paint(DIM, "."),
        }
    }

    fn shard_count(&self, board: &Board, member: Member) -> String {
        let count = match board.shards_read_by(member) {
            Some(count) => count.to_string(),
            None => "-".to_owned(),
        };
        self.paint(colour(member), &format!(" {}{count:>2}", letter(member)))
    }

    fn paint(&self, colour: &str, text: &str) -> String {
        if self.has_colour { format!("\u{1b}[{colour}m{text}\u{1b}[0m") } else { text.to_owned() }
    }

    fn time(&self) -> String {
        format!("{:>4}s", self.started_at.elapsed().as_secs())
    }
}

fn letter(member: Member) -> &'static str {
    match member {
        Member::A => "A",
        Member::B => "B",
        Member::C => "C",
    }
}

fn colour(member: Member) -> &'static str {
    match member {
        Member::A => GREEN,
        Member::B => CYAN,
        Member::C => MAGENTA,
    }
}
