//! Tables that fit the terminal.
//!
//! To save space, a table wraps text columns, omits optional columns, abbreviates names and, as a
//! last resort, splits words. Ids, times and numbers stay intact if possible so that they can be
//! copied. Piped output has all columns and one line per row.

use std::collections::BTreeSet;

use comfy_table::{Cell, Color, ContentArrangement, Table, presets};
use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

use super::format::{Field, NONE, Tone, pieces, wrapped};
use super::names::ShortNames;
use super::screen::Screen;
use crate::admin::error::CommandResult;

/// Spaces between columns.
const GAP: usize = 2;
const MIN_TEXT_WIDTH: usize = 12;
/// Name widths to try, in order, until the required columns fit.
const NAME_WIDTHS: [usize; 9] = [usize::MAX, 40, 32, 26, 22, 18, 15, 12, 10];
const MIN_COLUMN_WIDTH: usize = 6;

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
    pub(crate) fn new(screen: &Screen, headers: &[&str]) -> Self {
        TableBuilder {
            screen: *screen,
            headers: headers.iter().map(|&name| name.to_owned()).collect(),
            wrappable: Vec::new(),
            optional: Vec::new(),
            abbreviated: Vec::new(),
            required_if_filled: Vec::new(),
            rows: Vec::new(),
        }
    }

    /// Sets the columns that may wrap, with the width each gets before optional columns are added.
    pub(crate) fn wrappable(mut self, columns: &[(&str, usize)]) -> Self {
        self.wrappable = columns.iter().map(|&(name, preferred)| (name.to_owned(), preferred)).collect();
        self
    }

    /// Sets the columns that may be omitted, most important first.
    pub(crate) fn optional(mut self, names: &[&str]) -> Self {
        self.optional = names.iter().map(|&name| name.to_owned()).collect();
        self
    }

    /// Sets the optional columns that may be omitted only if they are blank.
    pub(crate) fn required_if_filled(mut self, names: &[&str]) -> Self {
        self.required_if_filled = names.iter().map(|&name| name.to_owned()).collect();
        self
    }

    /// Sets the columns whose names may be abbreviated. A name is abbreviated alike in all of them.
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

    pub(crate) fn print(mut self) -> CommandResult {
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
        // Bypass wrapping, which would count colour codes as text.
        let lines: Vec<String> = table.trim_fmt().lines().map(unpadded).collect();
        Screen::write(&lines.join("\n"))?;
        if short.are_numbered {
            short.iter().try_for_each(|(name, short)| self.screen.print(&format!("{short}: {name}")))?;
        }
        let is_omitted = |at: &usize| {
            widths[*at].is_none() && self.rows.iter().any(|row| row.get(*at).is_some_and(|it| it.0 != NONE))
        };
        let omitted = (0..self.headers.len()).filter(is_omitted).map(|at| self.headers[at].as_str());
        let omitted: Vec<&str> = omitted.chain((!short.is_empty()).then_some("full names")).collect();
        match omitted.as_slice() {
            [] => Ok(()),
            omitted => self.screen.print(&format!("(too narrow for {})", omitted.join(", "))),
        }
    }

    /// Abbreviates names just enough for the required columns to fit.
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
        // Blank columns have the lowest priority.
        let is_blank = texts().all(|text| text == NONE);
        let rank =
            rank.filter(|_| is_blank || !self.required_if_filled.contains(name)).map(|rank| (is_blank, rank));
        let Some((_, preferred)) = self.wrappable.iter().find(|(text, _)| text == name) else {
            return Column { full, preferred: full, min: full, rank };
        };
        // Long words in the last column are split instead of widening it.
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

/// Width requirements of a column.
#[derive(Clone, Copy)]
struct Column {
    /// Width without wrapping.
    full: usize,
    /// Width to reserve before adding optional columns.
    preferred: usize,
    min: usize,
    /// `(is_blank, priority)` of an optional column; lower ranks are added first.
    rank: Option<(bool, usize)>,
}

fn min_table_width(columns: &[Column]) -> usize {
    let shown = columns.iter().filter(|column| column.rank.is_none());
    shown.map(|column| column.min + GAP).sum::<usize>().saturating_sub(GAP)
}

/// Assigns column widths, with `None` for omitted columns.
///
/// If the required columns do not fit, the widest ones are narrowed.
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
    // Share the remaining width, smallest demand first.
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

/// Trims trailing spaces, including those inside colour codes, which could make the line wrap.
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

/// Like [`wrapped`], but also splits words that exceed `width`.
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
    fn splits_overlong_words() {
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
    fn trims_padding_inside_colour_codes() {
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
    fn omits_optional_columns_and_shares_remaining_width() {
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
            // 10, 24, 24 and two gaps are 62; an optional column needs another gap.
            (71, [Some(10), None, Some(29), None, Some(28)]),
            (72, [Some(10), Some(8), Some(24), None, Some(24)]),
            (94, [Some(10), None, Some(24), Some(30), Some(24)]),
            (300, [Some(10), Some(8), Some(100), Some(30), Some(30)]),
        ] {
            assert_eq!(arrange(&columns, available), widths, "{available}");
        }
    }
}
