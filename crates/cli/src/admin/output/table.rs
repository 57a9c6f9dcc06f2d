//! Tables for terminals and pipes.
//!
//! Every value is printed in full. On a terminal, only text and shard ranges wrap, and no word that
//! could be an ID is split, so that IDs and keys can be copied. If that is not enough, each row is
//! printed as a list of labelled values. Piped output has one line per row.

use comfy_table::{Cell, Color, ColumnConstraint, ContentArrangement, Table, Width, presets};
use unicode_width::UnicodeWidthStr;

use super::format::{Field, Tone, toned, wrapped};
use super::screen::Screen;
use crate::admin::error::CommandResult;

/// Spaces between columns.
const GAP: u16 = 2;
/// Text is hard to read in a narrower column.
const MIN_TEXT_WIDTH: usize = 16;
/// A longer word in a text column, such as a URL, may be split. A migration ID takes 44 columns.
const MAX_ID_WIDTH: usize = 48;
/// Starts all but the first line of a row that is printed as a list.
const INDENT: &str = "  ";

pub(crate) struct TableBuilder {
    screen: Screen,
    columns: Vec<Column>,
    rows: Vec<Vec<Field>>,
}

struct Column {
    header: String,
    /// The character at which values may wrap, or `None` if they must stay on one line.
    delimiter: Option<char>,
}

impl TableBuilder {
    pub(crate) fn new(screen: &Screen, headers: &[&str]) -> Self {
        let columns = headers.iter().map(|&header| Column { header: header.to_owned(), delimiter: None });
        TableBuilder { screen: *screen, columns: columns.collect(), rows: Vec::new() }
    }

    /// Sets the text columns, which may wrap between words.
    pub(crate) fn wrappable(self, headers: &[&str]) -> Self {
        self.wrap_at(' ', headers)
    }

    /// Sets the columns of shard ranges, which may wrap at commas.
    pub(crate) fn shard_ranges(self, headers: &[&str]) -> Self {
        self.wrap_at(',', headers)
    }

    fn wrap_at(mut self, delimiter: char, headers: &[&str]) -> Self {
        for column in &mut self.columns {
            if headers.contains(&column.header.as_str()) {
                column.delimiter = Some(delimiter);
            }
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
        // With one or two columns, a list would save too little width to be worth its labels.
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
            if let Some(delimiter) = self.columns[index].delimiter {
                column.set_delimiter(delimiter);
            }
        }
        table
    }

    /// Returns the width below which a column would split a value or, if it is wrappable, an ID.
    fn min_width(&self, index: usize) -> usize {
        let column = &self.columns[index];
        let values = self.rows.iter().filter_map(|row| row.get(index)).map(|field| field.text.as_str());
        let texts = values.chain([column.header.as_str()]);
        let full_width = texts.clone().map(UnicodeWidthStr::width).max().unwrap_or(0);
        let Some(delimiter) = column.delimiter else { return full_width };
        let word_widths = texts.flat_map(|text| text.split(delimiter)).map(UnicodeWidthStr::width);
        let longest_word = word_widths.filter(|width| *width <= MAX_ID_WIDTH).max();
        longest_word.unwrap_or(0).max(MIN_TEXT_WIDTH).min(full_width)
    }

    /// Formats a row as `HEADER: value` items, with as many on each line as fit into `width`.
    fn list(&self, row: &[Field], width: usize) -> String {
        let gap = " ".repeat(GAP.into());
        let mut list = String::new();
        let mut line_width = 0;
        for (column, field) in self.columns.iter().zip(row) {
            let item = format!("{}: {}", column.header, field.text);
            let placed = if list.is_empty() {
                item
            } else if line_width + gap.len() + item.width() <= width {
                format!("{gap}{item}")
            } else if column.delimiter.is_some() {
                format!("\n{}", wrapped(&format!("{INDENT}{item}"), width, &INDENT.repeat(2)))
            } else {
                format!("\n{INDENT}{item}")
            };
            line_width = match placed.rsplit_once('\n') {
                Some((_, last_line)) => last_line.width(),
                None => line_width + placed.width(),
            };
            // Colour codes take no space on the screen, so they are added after measuring.
            let tone = if self.screen.has_color { field.tone } else { Tone::Plain };
            list.push_str(&with_colored_value(placed, tone));
        }
        list
    }
}

/// Colours the value of a `HEADER: value` item, with the ANSI colours that [`cell`] selects.
fn with_colored_value(item: String, tone: Tone) -> String {
    let color: u8 = match tone {
        Tone::Plain => return item,
        Tone::Good => 10,
        Tone::Waiting => 11,
        Tone::Bad => 9,
        Tone::Dim => 8,
    };
    let Some((header, value)) = item.split_once(':') else { return item };
    format!("{header}:\x1b[38;5;{color}m{value}\x1b[39m")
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
    use rsc_process::args::Output;

    const ID: &str = "1767225600000-0";
    const KEY: &str = "Ada King Lovelace";
    const ERROR: &str = "the payment service at payments.example.com is down";

    fn render(width: Option<u16>) -> String {
        render_error(ERROR, width)
    }

    fn render_error(error: &str, width: Option<u16>) -> String {
        let screen = Screen { output: Output::Text, has_color: false, width };
        let mut table = TableBuilder::new(&screen, &["ID", "KEY", "ERROR"]).wrappable(&["ERROR"]);
        table.row([ID, KEY, error].map(plain));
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
    fn splits_a_word_only_if_it_is_too_long_for_an_id() {
        let shown = render_error(&"x".repeat(200), Some(60));
        assert!(shown.starts_with("ID  "), "{shown}");
        assert!(shown.lines().all(|line| line.width() <= 60), "{shown}");
        assert_eq!(shown.matches('x').count(), 200);

        let migration_id = "reshard-78c49f3e-eee5-4b42-853a-c9b7e19cbccf";
        assert!(render_error(migration_id, Some(60)).contains(migration_id));
    }

    #[test]
    fn wraps_shard_ranges_at_commas() {
        let shards: Vec<String> = (100..140).step_by(2).map(|shard| shard.to_string()).collect();
        let screen = Screen { output: Output::Text, has_color: false, width: Some(60) };
        let mut table = TableBuilder::new(&screen, &["ID", "KEY", "SHARDS"]).shard_ranges(&["SHARDS"]);
        table.row([plain(ID), plain(KEY), plain(shards.join(","))]);
        let shown = table.render();
        assert!(shown.starts_with("ID  "), "{shown}");
        assert!(shown.lines().all(|line| line.width() <= 60), "{shown}");
        assert!(shards.iter().all(|shard| shown.contains(shard.as_str())), "{shown}");
    }

    #[test]
    fn list_has_colors_that_take_no_width() {
        let render_list = |has_color| {
            let screen = Screen { output: Output::Text, has_color, width: Some(24) };
            let mut table = TableBuilder::new(&screen, &["STATE", "EPOCH", "ID"]);
            table.row([toned("FENCED", Tone::Bad), plain(7), plain(ID)]);
            table.render()
        };
        assert_eq!(render_list(false), format!("STATE: FENCED  EPOCH: 7\n  ID: {ID}"));
        assert_eq!(render_list(true), format!("STATE:\x1b[38;5;9m FENCED\x1b[39m  EPOCH: 7\n  ID: {ID}"));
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
