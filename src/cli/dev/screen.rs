//! Demo output: a status row per second and a line per event, at most 80 columns wide.

use std::io::{ErrorKind, IsTerminal, Write};
use std::time::Instant;

use super::board::{Board, Cell, EventKind, EventLine};

const ROWS_PER_HEADER: u32 = 20;
/// The letter and colour of each consumer.
const LETTERS: [char; 3] = ['A', 'B', 'C'];
const COLOURS: [&str; 3] = ["32", "36", "35"];
const RED: &str = "31";
const DIM: &str = "2";

pub(crate) struct Screen {
    started_at: Instant,
    colour: bool,
    rows: u32,
    closed: bool,
}

impl Screen {
    /// Enables colour on a terminal unless `NO_COLOR` is set.
    pub(crate) fn new() -> Self {
        let wanted = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        let colour = wanted && std::io::stdout().is_terminal();
        Screen { started_at: Instant::now(), colour, rows: 0, closed: false }
    }

    /// Returns whether standard output was closed, as in `rsc dev | head`.
    pub(crate) fn is_closed(&self) -> bool {
        self.closed
    }

    pub(crate) fn print(&mut self, text: &str) {
        let mut out = std::io::stdout().lock();
        let written = writeln!(out, "{text}").and_then(|()| out.flush());
        self.closed |= written.is_err_and(|error| error.kind() == ErrorKind::BrokenPipe);
    }

    pub(crate) fn event(&mut self, line: &EventLine) {
        let text = format!(
            "{} {} {}",
            self.time(),
            line.kind.symbol(),
            rsc_cli::process::escape::escaped(&line.text)
        );
        let text = match line.kind {
            EventKind::Failure => self.paint(RED, &text),
            EventKind::Joined | EventKind::Left | EventKind::Handoff => text,
        };
        self.print(&text);
    }

    /// Prints a status row. `messages` is the number of messages read and sent.
    pub(crate) fn row(&mut self, board: &Board, state: &str, messages: Option<(u64, u64)>) {
        let cells = board.cells(Instant::now());
        if self.rows.is_multiple_of(ROWS_PER_HEADER) {
            let read = if messages.is_some() { "   read/sent" } else { "" };
            let header: String = (0..cells.len()).map(|shard| format!("{shard:>3}")).collect();
            let text = self.paint(DIM, &format!("{:>5} {:<12}{header}  shards each{read}", "time", "group"));
            self.print(&text);
        }
        self.rows += 1;
        let cells: String = cells.into_iter().map(|cell| format!("  {}", self.cell(cell))).collect();
        let counts: String = board
            .counts()
            .into_iter()
            .enumerate()
            .map(|(index, count)| {
                let count = count.map_or_else(|| "-".to_owned(), |count| count.to_string());
                self.paint(COLOURS[index], &format!(" {}{count:>2}", LETTERS[index]))
            })
            .collect();
        let messages =
            messages.map(|(read, sent)| format!("{:>12}", format!("{read}/{sent}"))).unwrap_or_default();
        self.print(&format!("{} {state:<12}{cells} {counts}{messages}", self.time()));
    }

    fn cell(&self, cell: Cell) -> String {
        match cell {
            Cell::Reading(index) => self.paint(COLOURS[index], &LETTERS[index].to_string()),
            Cell::Draining(index) => {
                self.paint(COLOURS[index], &LETTERS[index].to_ascii_lowercase().to_string())
            }
            Cell::Crashed(_) => self.paint(RED, "x"),
            Cell::Unowned => self.paint(DIM, "."),
            Cell::Conflict => self.paint(RED, "#"),
        }
    }

    fn paint(&self, code: &str, text: &str) -> String {
        if self.colour { format!("\u{1b}[{code}m{text}\u{1b}[0m") } else { text.to_owned() }
    }

    fn time(&self) -> String {
        format!("{:>4}s", self.started_at.elapsed().as_secs())
    }
}
