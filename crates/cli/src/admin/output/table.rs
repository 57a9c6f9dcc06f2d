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
    max_line_width: Option<usize>,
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
            max_line_width: None,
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

    /// Cuts text instead of wrapping it. No column is wider than `max_width`, even in piped output.
    pub(crate) fn single_line(mut self, max_width: usize) -> Self {
        self.max_line_width = Some(max_width);
        self
    }

    pub(crate) fn row(&mut self, fields: impl IntoIterator<Item = Field>) {
        self.rows.push(fields.into_iter().collect());
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Prints the table, followed by a note on anything that had to be left out.
    pub(crate) fn print(mut self) -> CommandResult {
        let Some(available) = self.screen.width.map(usize::from) else {
            let widths: Vec<_> = self.columns().iter().map(|column| Some(column.full)).collect();
            return Screen::write(&self.render(&widths));
        };
        let short_names = self.shorten(available);
        let widths = arrange(&self.columns(), available);
        // Bypass wrapping, which would count colour codes as text.
        Screen::write(&self.render(&widths))?;
        if short_names.are_numbered {
            for (name, abbreviation) in short_names.iter() {
                self.screen.print(&format!("{abbreviation}: {name}"))?;
            }
        }
        let mut omitted = self.omitted_headers(&widths);
        if !short_names.is_empty() {
            omitted.push("full names");
        }
        if omitted.is_empty() {
            return Ok(());
        }
        self.screen.print(&format!("(too narrow for {})", omitted.join(", ")))
    }

    /// Lays out the table. `widths` has an entry per column, which is `None` to omit it.
    fn render(&self, widths: &[Option<usize>]) -> String {
        let mut table = Table::new();
        table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
        table.force_no_tty();
        if self.screen.has_color {
            table.enforce_styling();
        }
        let headers: Vec<Field> =
            self.headers.iter().map(|name| Field { text: name.clone(), tone: Tone::Dim }).collect();
        table.set_header(self.cells(&headers, widths));
        for row in &self.rows {
            table.add_row(self.cells(row, widths));
        }
        for column in table.column_iter_mut() {
            column.set_padding((0, u16::try_from(GAP).unwrap_or(0)));
        }
        let lines: Vec<String> = table.trim_fmt().lines().map(unpadded).collect();
        lines.join("\n")
    }

    /// Converts the fields of the columns that are shown.
    fn cells(&self, row: &[Field], widths: &[Option<usize>]) -> Vec<Cell> {
        let mut cells = Vec::new();
        for (field, width) in row.iter().zip(widths) {
            if let Some(width) = width {
                let text = match self.max_line_width {
                    Some(max_width) => cut(&field.text, max_width.min(*width)),
                    None => hard_wrapped(&field.text, *width),
                };
                cells.push(self.colored(Cell::new(text), field.tone));
            }
        }
        cells
    }

    /// Returns the headers of the columns that are omitted although they have content.
    fn omitted_headers(&self, widths: &[Option<usize>]) -> Vec<&str> {
        (0..self.headers.len())
            .filter(|&index| widths[index].is_none() && !self.is_blank(index))
            .map(|index| self.headers[index].as_str())
            .collect()
    }

    /// Abbreviates names just enough for the required columns to fit.
    fn shorten(&mut self, available: usize) -> ShortNames {
        let name_columns = (0..self.headers.len()).filter(|&index| self.has_names(index));
        let names: BTreeSet<String> =
            name_columns.flat_map(|index| self.texts(index)).map(str::to_owned).collect();
        let names: BTreeSet<&str> = names.iter().map(String::as_str).collect();
        let full_rows = self.rows.clone();
        let mut short_names = ShortNames::default();
        for width in NAME_WIDTHS {
            short_names = ShortNames::new(&names, width);
            if !short_names.is_empty() {
                self.rows = full_rows.iter().map(|row| self.abbreviate(row, &short_names)).collect();
            }
            if min_table_width(&self.columns()) <= available {
                break;
            }
        }
        short_names
    }

    /// Abbreviates the names in a row, including those that its text columns mention.
    fn abbreviate(&self, row: &[Field], short_names: &ShortNames) -> Vec<Field> {
        let mut row = row.to_vec();
        for (index, field) in row.iter_mut().enumerate() {
            if self.has_names(index) || self.preferred_width(index).is_some() {
                field.text = short_names.apply(&field.text);
            }
        }
        row
    }

    fn columns(&self) -> Vec<Column> {
        (0..self.headers.len()).map(|index| self.measure(index)).collect()
    }

    fn measure(&self, index: usize) -> Column {
        let header_width = self.headers[index].width();
        let full = self.texts(index).map(UnicodeWidthStr::width).fold(header_width, usize::max);
        let rank = self.rank(index);
        let Some(preferred) = self.preferred_width(index) else {
            return Column { full, preferred: full, min: full, rank };
        };
        // Long words in the last column are split instead of widening it.
        let is_last = index + 1 == self.headers.len();
        let word_widths = self.texts(index).flat_map(pieces).map(|piece| piece.trim_end().width());
        let longest_word = if is_last { 0 } else { word_widths.max().unwrap_or(0) };
        let min = longest_word.max(header_width).max(MIN_TEXT_WIDTH).min(full);
        Column { full, preferred: preferred.clamp(min, full), min, rank }
    }

    /// Returns the rank of an optional column, or `None` if the column is required.
    fn rank(&self, index: usize) -> Option<Rank> {
        let header = &self.headers[index];
        let position = self.optional.iter().position(|optional| optional == header)?;
        let is_blank = self.is_blank(index);
        if !is_blank && self.required_if_filled.contains(header) {
            return None;
        }
        Some(Rank { is_blank, position })
    }

    /// Returns the preferred width of a text column, or `None` if the column must not wrap.
    fn preferred_width(&self, index: usize) -> Option<usize> {
        self.wrappable.iter().find(|(header, _)| *header == self.headers[index]).map(|(_, width)| *width)
    }

    fn texts(&self, index: usize) -> impl Iterator<Item = &str> {
        self.rows.iter().filter_map(move |row| row.get(index)).map(|field| field.text.as_str())
    }

    fn is_blank(&self, index: usize) -> bool {
        self.texts(index).all(|text| text == NONE)
    }

    fn has_names(&self, index: usize) -> bool {
        self.abbreviated.contains(&self.headers[index])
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

/// Cuts `text` to `width` columns, the last of which is then an ellipsis.
fn cut(text: &str, width: usize) -> String {
    if text.width() <= width {
        return text.to_owned();
    }
    let mut used = 1;
    let fits = |character: &char| {
        used += character.width().unwrap_or(0);
        used <= width
    };
    text.chars().take_while(fits).chain(['…']).collect()
}

/// Width requirements of a column.
#[derive(Clone, Copy)]
struct Column {
    /// Width without wrapping.
    full: usize,
    /// Width to reserve before adding optional columns.
    preferred: usize,
    min: usize,
    /// The rank of an optional column, or `None` for a required one.
    rank: Option<Rank>,
}

/// The order in which optional columns are added: blank ones last, and otherwise as they are listed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_blank: bool,
    position: usize,
}

/// Returns the width that the required columns need.
fn min_table_width(columns: &[Column]) -> usize {
    let shown = columns.iter().filter(|column| column.rank.is_none());
    shown.map(|column| column.min + GAP).sum::<usize>().saturating_sub(GAP)
}

/// Assigns column widths, with `None` for omitted columns.
///
/// If the required columns do not fit, the widest ones are narrowed.
fn arrange(columns: &[Column], available: usize) -> Vec<Option<usize>> {
    let mut columns = columns.to_vec();
    narrow_required_columns(&mut columns, available);
    let shown = select_columns(&columns, available);
    share_width(&columns, shown, available)
}

/// Narrows the widest required column until all of them fit, or none can be narrowed further.
fn narrow_required_columns(columns: &mut [Column], available: usize) {
    while min_table_width(columns) > available {
        let widest =
            columns.iter_mut().filter(|column| column.rank.is_none()).max_by_key(|column| column.min);
        let Some(widest) = widest.filter(|column| column.min > MIN_COLUMN_WIDTH) else { break };
        widest.min -= 1;
        widest.preferred = widest.min;
        widest.full = widest.min;
    }
}

/// Returns the indexes of the required columns, and of the optional ones that fit next to them.
fn select_columns(columns: &[Column], available: usize) -> Vec<usize> {
    let (mut shown, mut optional): (Vec<usize>, Vec<usize>) =
        (0..columns.len()).partition(|&index| columns[index].rank.is_none());
    optional.sort_by_key(|&index| columns[index].rank);
    let reserved: usize = shown.iter().map(|&index| columns[index].preferred + GAP).sum();
    // The last column needs no gap.
    let mut spare = (available + GAP).saturating_sub(reserved);
    for index in optional {
        let needed = columns[index].preferred + GAP;
        if needed <= spare {
            spare -= needed;
            shown.push(index);
        }
    }
    shown
}

/// Gives each shown column its minimum width, and an equal share of the rest if it can use it.
fn share_width(columns: &[Column], mut shown: Vec<usize>, available: usize) -> Vec<Option<usize>> {
    let reserved: usize = shown.iter().map(|&index| columns[index].min + GAP).sum();
    let mut spare = (available + GAP).saturating_sub(reserved);
    let wanted = |index: usize| columns[index].full - columns[index].min;
    // The smallest demand goes first, so that the others can share what it does not need.
    shown.sort_by_key(|&index| wanted(index));
    let mut widths = vec![None; columns.len()];
    for (served, &index) in shown.iter().enumerate() {
        let extra = wanted(index).min(spare / (shown.len() - served));
        spare -= extra;
        widths[index] = Some(columns[index].min + extra);
    }
    widths
}

/// Trims trailing spaces, including those inside colour codes, which could make the line wrap.
fn unpadded(line: &str) -> String {
    let mut text = line.trim_end();
    let mut colors = String::new();
    while let Some(at) = text.rfind('\u{1b}') {
        let is_color = |code: &str| code.chars().all(|character| matches!(character, '0'..='9' | '[' | ';'));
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
        let mut part = String::new();
        let mut used = 0;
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
        let extra =
            |width, position| Column { rank: Some(Rank { is_blank: false, position }), ..solid(width) };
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
