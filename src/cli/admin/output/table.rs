//! Tables for people. On a terminal they are as wide as it is: texts go on in the next line, at the end of a word; ids, times and
//! numbers stay whole, so that they can be copied; columns that matter less are left out, and named; names that stand beside others are
//! shortened before that happens to what matters; and where that is not enough words are broken. Without a terminal everything is
//! there, one row a line.

use std::collections::BTreeSet;

use comfy_table::{Cell, Color, ContentArrangement, Table, presets};
use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

use super::names::ShortNames;
use super::screen::{Field, NONE, Screen, Tone};
use crate::cli::admin::api::failure::CommandError;

/// Between two columns.
const GAP: usize = 2;
/// Texts are not squeezed into less.
const MIN_TEXT_WIDTH: usize = 12;
/// To what names are shortened, the first at which what matters has room.
const NAME_WIDTHS: [usize; 9] = [usize::MAX, 40, 32, 26, 22, 18, 15, 12, 10];
/// Nothing is squeezed into less.
const MIN_COLUMN_WIDTH: usize = 6;

/// A table that is being filled.
pub(crate) struct TableBuilder {
    screen: Screen,
    headers: Vec<String>,
    wrappable: Vec<(String, usize)>,
    optional: Vec<String>,
    abbreviated: Vec<String>,
    required_if_filled: Vec<String>,
    rows: Vec<Vec<Field>>,
}

impl TableBuilder {
    pub(crate) fn new(screen: Screen, names: &[&str]) -> Self {
        let names = names.iter().map(|&name| name.to_owned()).collect();
        let (texts, optional, abbreviated, needed) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        TableBuilder {
            screen,
            headers: names,
            wrappable: texts,
            optional,
            abbreviated,
            required_if_filled: needed,
            rows: Vec::new(),
        }
    }

    /// Columns that may go on in the next line, each with the width that it should have before there is room for extras.
    pub(crate) fn wrappable(mut self, columns: &[(&str, usize)]) -> Self {
        self.wrappable = columns.iter().map(|&(name, preferred)| (name.to_owned(), preferred)).collect();
        self
    }

    /// Columns that are left out where there is no room, those that matter most first.
    pub(crate) fn optional(mut self, names: &[&str]) -> Self {
        self.optional = names.iter().map(|&name| name.to_owned()).collect();
        self
    }

    /// Extras that are never left out when they say something.
    pub(crate) fn required_if_filled(mut self, names: &[&str]) -> Self {
        self.required_if_filled = names.iter().map(|&name| name.to_owned()).collect();
        self
    }

    /// Columns with names of the same things, which may be shortened: the same way in all of them.
    pub(crate) fn abbreviated(mut self, names: &[&str]) -> Self {
        self.abbreviated = names.iter().map(|&name| name.to_owned()).collect();
        self
    }

    pub(crate) fn row(&mut self, fields: impl IntoIterator<Item = Field>) {
        self.rows.push(fields.into_iter().collect());
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(crate) fn print(mut self) -> Result<(), CommandError> {
        let mut short = ShortNames::default();
        let widths = match self.screen.width.map(usize::from) {
            None => self.columns().iter().map(|column| Some(column.full)).collect(),
            Some(available) => {
                short = self.shorten(available);
                arrange(&self.columns(), available)
            }
        };
        let mut table = Table::new();
        table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
        table.force_no_tty();
        if self.screen.has_color {
            table.enforce_styling();
        }
        let shown = |at: usize, text: &str, tone| {
            let width = widths.get(at).copied().flatten()?;
            Some(self.colored(Cell::new(hard_wrapped(text, width)), tone))
        };
        table.set_header(self.headers.iter().enumerate().filter_map(|(at, name)| shown(at, name, Tone::Dim)));
        for row in &self.rows {
            let cells = row.iter().enumerate();
            table.add_row(cells.filter_map(|(at, Field(text, tone))| shown(at, text, *tone)));
        }
        for column in table.column_iter_mut() {
            column.set_padding((0, u16::try_from(GAP).unwrap_or(0)));
        }
        // Not by `say`, which would count the colours.
        let lines: Vec<String> = table.trim_fmt().lines().map(unpadded).collect();
        Screen::write(&lines.join("\n"))?;
        if short.are_numbered {
            short.iter().try_for_each(|(name, short)| self.screen.print(&format!("{short}: {name}")))?;
        }
        let is_omitted = |at: &usize| {
            widths[*at].is_none() && self.rows.iter().any(|row| row.get(*at).is_some_and(|it| it.0 != NONE))
        };
        let omitted = (0..self.headers.len()).filter(is_omitted).map(|at| self.headers[at].as_str());
        let omitted: Vec<&str> = omitted.chain((!short.is_empty()).then_some("whole names")).collect();
        match omitted.as_slice() {
            [] => Ok(()),
            omitted => self.screen.print(&format!("(too narrow for {})", omitted.join(", "))),
        }
    }

    /// Shortens names as far as it takes for what matters to have room.
    fn shorten(&mut self, available: usize) -> ShortNames {
        let with_names: Vec<usize> = (0..self.headers.len()).filter(|at| self.has_names(*at)).collect();
        let fields = with_names.iter().flat_map(|at| self.rows.iter().filter_map(|row| row.get(*at)));
        let names: BTreeSet<String> = fields.map(|field| field.0.clone()).collect();
        let names: BTreeSet<&str> = names.iter().map(String::as_str).collect();
        let rows = self.rows.clone();
        let mut short = ShortNames::default();
        for width in NAME_WIDTHS {
            short = ShortNames::new(&names, width);
            if !short.is_empty() {
                let is_text = |at: usize| self.wrappable.iter().any(|(text, _)| *text == self.headers[at]);
                let shortened = |(at, Field(text, tone)): (usize, &Field)| {
                    let has_names = with_names.contains(&at) || is_text(at);
                    Field(if has_names { short.apply(text) } else { text.clone() }, *tone)
                };
                self.rows = rows.iter().map(|row| row.iter().enumerate().map(shortened).collect()).collect();
            }
            if min_table_width(&self.columns()) <= available {
                break;
            }
        }
        short
    }

    fn columns(&self) -> Vec<Column> {
        (0..self.headers.len()).map(|at| self.measure(at)).collect()
    }

    fn measure(&self, at: usize) -> Column {
        let name = &self.headers[at];
        let texts = || self.rows.iter().filter_map(|row| row.get(at)).map(|field| field.0.as_str());
        let full = texts().chain([name.as_str()]).map(UnicodeWidthStr::width).max().unwrap_or(0);
        let rank = self.optional.iter().position(|extra| extra == name);
        // What says nothing comes last.
        let is_blank = texts().all(|text| text == NONE);
        let rank =
            rank.filter(|_| is_blank || !self.required_if_filled.contains(name)).map(|rank| (is_blank, rank));
        let Some((_, preferred)) = self.wrappable.iter().find(|(text, _)| text == name) else {
            return Column { full, preferred: full, min: full, rank };
        };
        // In the last column a long word does not ask for room: it is broken.
        let is_last = at + 1 == self.headers.len();
        let words = texts().flat_map(pieces).map(|piece| piece.trim_end().width());
        let word = if is_last { 0 } else { words.max().unwrap_or(0) };
        let min = word.max(name.width()).max(MIN_TEXT_WIDTH).min(full);
        Column { full, preferred: full.min(*preferred).max(min), min, rank }
    }

    fn has_names(&self, at: usize) -> bool {
        self.abbreviated.contains(&self.headers[at])
    }

    fn colored(&self, cell: Cell, tone: Tone) -> Cell {
        let color = match tone {
            _ if !self.screen.has_color => return cell,
            Tone::Plain => return cell,
            Tone::Good => Color::Green,
            Tone::Waiting => Color::Yellow,
            Tone::Bad => Color::Red,
            Tone::Dim => Color::DarkGrey,
        };
        cell.fg(color)
    }
}

/// What a column needs.
#[derive(Clone, Copy)]
struct Column {
    /// With every row on one line.
    full: usize,
    /// Before there is room for extras.
    preferred: usize,
    /// In any case.
    min: usize,
    /// Its place among the extras.
    rank: Option<(bool, usize)>,
}

/// How wide a table is at least.
fn min_table_width(columns: &[Column]) -> usize {
    let shown = columns.iter().filter(|column| column.rank.is_none());
    shown.map(|column| column.min + GAP).sum::<usize>().saturating_sub(GAP)
}

/// The width of each column; `None`: there is no room for it. What is no extra is always there: where it has no room whole the widest
/// column is squeezed.
fn arrange(columns: &[Column], available: usize) -> Vec<Option<usize>> {
    let mut columns = columns.to_vec();
    while min_table_width(&columns) > available {
        let widest =
            columns.iter_mut().filter(|column| column.rank.is_none()).max_by_key(|column| column.min);
        let Some(widest) = widest.filter(|column| column.min > MIN_COLUMN_WIDTH) else { break };
        widest.min -= 1;
        (widest.full, widest.preferred) = (widest.min, widest.min);
    }
    let is_optional = |at: &usize| columns[*at].rank.is_some();
    let mut shown: Vec<usize> = (0..columns.len()).filter(|at| !is_optional(at)).collect();
    let mut optional: Vec<usize> = (0..columns.len()).filter(is_optional).collect();
    optional.sort_by_key(|&at| columns[at].rank);
    let mut left =
        (available + GAP).saturating_sub(shown.iter().map(|&at| columns[at].preferred + GAP).sum());
    for at in optional {
        let needed = columns[at].preferred + GAP;
        if needed <= left {
            left -= needed;
            shown.push(at);
        }
    }
    // The rest goes to those that would like more; who wants little is served first.
    let mut widths = vec![None; columns.len()];
    let mut left = (available + GAP).saturating_sub(shown.iter().map(|&at| columns[at].min + GAP).sum());
    let extra_width = |at: usize| columns[at].full - columns[at].min;
    shown.sort_by_key(|&at| extra_width(at));
    for (served, &at) in shown.iter().enumerate() {
        let more = extra_width(at).min(left / (shown.len() - served));
        left -= more;
        widths[at] = Some(columns[at].min + more);
    }
    widths
}

/// A line without the spaces at its end, also where they are coloured: they would go on in the next line of a terminal.
fn unpadded(line: &str) -> String {
    let (mut text, mut colors) = (line.trim_end(), String::new());
    while let Some(at) = text.rfind('\u{1b}') {
        let is_color = |code: &str| code.chars().all(|it| it.is_ascii_digit() || ['[', ';'].contains(&it));
        if !text[at + 1..].strip_suffix('m').is_some_and(is_color) {
            break;
        }
        colors.insert_str(0, &text[at..]);
        text = text[..at].trim_end();
    }
    format!("{text}{colors}")
}

/// Where a line may end: behind a space, and within lists of shards.
fn pieces(text: &str) -> impl Iterator<Item = &str> {
    text.split_inclusive([' ', ','])
}

/// The text in lines that are not wider than that, except where a word is; all but the first begin with `indent`.
pub(crate) fn wrapped(text: &str, width: usize, indent: &str) -> String {
    let mut lines = String::with_capacity(text.len());
    let (mut used, mut has_word) = (0, false);
    for piece in pieces(text) {
        if has_word && used + piece.trim_end().width() > width {
            lines.truncate(lines.trim_end_matches(' ').len());
            lines.push('\n');
            lines.push_str(indent);
            used = indent.width();
        }
        has_word = has_word || !piece.trim_end().is_empty();
        lines.push_str(piece);
        used += piece.width();
    }
    lines
}

/// The same, and words that are wider go on in the next line, too.
fn hard_wrapped(text: &str, width: usize) -> String {
    let mut lines = Vec::new();
    for line in wrapped(text, width, "").split('\n') {
        let (mut part, mut used) = (String::new(), 0);
        for character in line.chars() {
            let wide = character.width().unwrap_or(0);
            if used + wide > width && !part.is_empty() {
                lines.push(std::mem::take(&mut part));
                used = 0;
            }
            part.push(character);
            used += wide;
        }
        lines.push(part);
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_end_where_words_do() {
        let id = "reshard-78c49f3e-eee5-4b42-853a-c9b7e19cbccf";
        for (text, width, lines) in [
            ("m1 to give it back", 10, "m1 to give\nit back"),
            ("m1 to give it back", 18, "m1 to give it back"),
            ("0-2,7,9,11", 6, "0-2,7,\n9,11"),
            ("", 3, ""),
            ("  longer than that", 4, "  longer\nthan\nthat"),
            ("주문 처리 중", 9, "주문 처리\n중"),
        ] {
            assert_eq!(wrapped(text, width, ""), lines);
        }
        let shown = format!("migration\n  {id}:\n  over");
        assert_eq!(wrapped(&format!("migration {id}: over"), 20, "  "), shown);
    }

    #[test]
    fn a_word_that_has_no_line_for_itself_is_broken() {
        for (text, width, lines) in [
            ("settlement-worker to go", 10, "settlement\n-worker\nto go"),
            ("m1", 6, "m1"),
            ("", 6, ""),
            ("주문처리", 5, "주문\n처리"),
        ] {
            assert_eq!(hard_wrapped(text, width), lines);
        }
    }

    #[test]
    fn a_line_ends_with_its_last_word() {
        for (line, shown) in [
            ("a  b  ", "a  b"),
            ("a  \u{1b}[38;5;8mNAME    \u{1b}[39m  ", "a  \u{1b}[38;5;8mNAME\u{1b}[39m"),
            ("\u{1b}[32mam\u{1b}[39m", "\u{1b}[32mam\u{1b}[39m"),
            ("", ""),
        ] {
            assert_eq!(unpadded(line), shown);
        }
    }

    #[test]
    fn what_matters_less_makes_room_and_texts_share_what_is_left() {
        let solid = |width| Column { full: width, preferred: width, min: width, rank: None };
        let text = |full| Column { full, preferred: 24, min: 12, rank: None };
        let extra = |width, rank| Column { rank: Some((false, rank)), ..solid(width) };
        let columns = [solid(10), extra(8, 1), text(100), extra(30, 0), text(30)];
        for (available, widths) in [
            // 10, 12, 12 and two gaps are 38.
            (38, [Some(10), None, Some(12), None, Some(12)]),
            (37, [Some(10), None, Some(12), None, Some(11)]),
            (26, [Some(8), None, Some(7), None, Some(7)]),
            (5, [Some(6), None, Some(6), None, Some(6)]),
            (50, [Some(10), None, Some(18), None, Some(18)]),
            // 10, 24, 24 and two gaps are 62; an extra needs a gap of its own.
            (71, [Some(10), None, Some(29), None, Some(28)]),
            (72, [Some(10), Some(8), Some(24), None, Some(24)]),
            (94, [Some(10), None, Some(24), Some(30), Some(24)]),
            (300, [Some(10), Some(8), Some(100), Some(30), Some(30)]),
        ] {
            assert_eq!(arrange(&columns, available), widths, "{available}");
        }
    }
}
