//! Tables for terminals and pipes.
//!
//! Every value is printed in full. On a terminal, only text columns wrap, and only between words, so
//! that IDs and keys can be copied. If that is not enough, each row is printed as a list of labelled
//! values. Piped output has one line per row.

use comfy_table::{Cell, Color, ColumnConstraint, ContentArrangement, Table, Width, presets};
use unicode_width::UnicodeWidthStr;

use super::format::{Field, Tone, toned, wrapped};
use super::screen::Screen;
use crate::admin::error::CommandResult;

/// Spaces between columns.
const GAP: u16 = 2;
/// Text is hard to read in a narrower column.
const MIN_TEXT_WIDTH: usize = 16;
/// Starts all but the first line of a row that is printed as a list.
const INDENT: &str = "  ";

pub(crate) struct TableBuilder {
    screen: Screen,
    columns: Vec<Column>,
    rows: Vec<Vec<Field>>,
}

struct Column {
    header: String,
    is_wrappable: bool,
}

impl TableBuilder {
    pub(crate) fn new(screen: &Screen, headers: &[&str]) -> Self {
        let columns = headers.iter().map(|&header| Column { header: header.to_owned(), is_wrappable: false });
        TableBuilder { screen: *screen, columns: columns.collect(), rows: Vec::new() }
    }

    /// Sets the text columns, which may wrap between words.
    pub(crate) fn wrappable(mut self, headers: &[&str]) -> Self {
        for column in &mut self.columns {
            column.is_wrappable = headers.contains(&column.header.as_str());
        }
        self
    }

    pub(crate) fn row(&mut self, fields: impl IntoIterator<Item = Field>) {
        self.rows.push(fields.into_iter().collect());
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(crate) fn print(self) -> CommandResult {
        // `Screen::print` would wrap the lines again, and count colour codes as text.
        Screen::write(&self.render())
    }

    fn render(&self) -> String {
        let mut table = self.to_table();
        let Some(width) = self.screen.width else { return table.trim_fmt() };
        let mut needed = 0;
        for (index, column) in table.column_iter_mut().enumerate() {
            let min_width = self.min_width(index) + usize::from(column.padding_width());
            needed += min_width;
            let min_width = Width::Fixed(u16::try_from(min_width).unwrap_or(u16::MAX));
            column.set_constraint(ColumnConstraint::LowerBoundary(min_width));
        }
        // A list is no narrower than two columns.
        if needed > usize::from(width) && self.columns.len() > 2 {
            let lists: Vec<String> = self.rows.iter().map(|row| self.list(row, width.into())).collect();
            return lists.join("\n");
        }
        table.set_content_arrangement(ContentArrangement::Dynamic).set_width(width).trim_fmt()
    }

    /// Returns the table without any wrapping.
    fn to_table(&self) -> Table {
        let mut table = Table::new();
        table.load_style(presets::NOTHING).force_no_tty();
        if self.screen.has_color {
            table.enforce_styling().style_text_only();
        }
        table.set_header(self.columns.iter().map(|column| cell(&toned(&column.header, Tone::Dim))));
        for row in &self.rows {
            table.add_row(row.iter().map(cell));
        }
        for (index, column) in table.column_iter_mut().enumerate() {
            let is_last = index + 1 == self.columns.len();
            column.set_padding((0, if is_last { 0 } else { GAP }));
        }
        table
    }

    /// Returns the width below which a column would split a value or, if it is wrappable, a word.
    fn min_width(&self, index: usize) -> usize {
        let column = &self.columns[index];
        let values = self.rows.iter().filter_map(|row| row.get(index)).map(|field| field.text.as_str());
        let texts = values.chain([column.header.as_str()]);
        let full_width = texts.clone().map(UnicodeWidthStr::width).max().unwrap_or(0);
        if !column.is_wrappable {
            return full_width;
        }
        let longest_word = texts.flat_map(|text| text.split(' ')).map(UnicodeWidthStr::width).max();
        longest_word.unwrap_or(0).max(MIN_TEXT_WIDTH).min(full_width)
    }

    /// Formats a row as `HEADER: value` items, with as many on each line as fit into `width`.
    fn list(&self, row: &[Field], width: usize) -> String {
        let gap = " ".repeat(GAP.into());
        let mut lines: Vec<String> = Vec::new();
        for (column, field) in self.columns.iter().zip(row) {
            let item = format!("{}: {}", column.header, field.text);
            match lines.last_mut() {
                None => lines.push(item),
                Some(line) if line.width() + gap.len() + item.width() <= width => {
                    line.push_str(&gap);
                    line.push_str(&item);
                }
                Some(_) if column.is_wrappable => {
                    let text = wrapped(&format!("{INDENT}{item}"), width, &INDENT.repeat(2));
                    lines.extend(text.lines().map(str::to_owned));
                }
                Some(_) => lines.push(format!("{INDENT}{item}")),
            }
        }
        lines.join("\n")
    }
}

/// Converts a field. The table ignores the colour unless its styling is enforced.
fn cell(field: &Field) -> Cell {
    let cell = Cell::new(&field.text);
    match field.tone {
        Tone::Plain => cell,
        Tone::Good => cell.fg(Color::Green),
        Tone::Waiting => cell.fg(Color::Yellow),
        Tone::Bad => cell.fg(Color::Red),
        Tone::Dim => cell.fg(Color::DarkGrey),
    }
}

#[cfg(test)]
mod tests {
    use super::super::format::plain;
    use super::*;
    use crate::args::Output;

    const ID: &str = "1767225600000-0";
    const KEY: &str = "Ada King Lovelace";
    const ERROR: &str = "the payment service at payments.example.com is down";

    fn render(width: Option<u16>) -> String {
        let screen = Screen { output: Output::Text, has_color: false, width };
        let mut table = TableBuilder::new(&screen, &["ID", "KEY", "ERROR"]).wrappable(&["ERROR"]);
        table.row([ID, KEY, ERROR].map(plain));
        table.render()
    }

    #[test]
    fn piped_output_has_one_line_per_row() {
        assert_eq!(render(None), format!("ID               KEY                ERROR\n{ID}  {KEY}  {ERROR}"));
    }

    #[test]
    fn fits_the_terminal_without_splitting_ids_keys_or_words() {
        for width in 24..100 {
            let shown = render(Some(width));
            assert!(shown.lines().all(|line| line.width() <= usize::from(width)), "{width}:\n{shown}");
            for part in ERROR.split(' ').chain([ID, KEY]) {
                assert!(shown.contains(part), "{part} in {width}:\n{shown}");
            }
        }
    }

    #[test]
    fn lists_rows_only_if_wrapping_is_not_enough() {
        assert!(render(Some(56)).starts_with("ID               KEY                ERROR\n"));
        assert_eq!(
            render(Some(55)),
            "ID: 1767225600000-0  KEY: Ada King Lovelace\n  \
             ERROR: the payment service at payments.example.com is\n    down"
        );
    }
}
