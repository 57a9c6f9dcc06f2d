//! What is printed: tables and lines for people, the API's answers for programs. Names are never printed raw: they
//! come from clients, and a terminal obeys what it is sent.

use std::io::{self, IsTerminal, Write};

use comfy_table::Table;
use rsc_core::ShardSet;

use super::table::{TableBuilder, wrapped};
use crate::cli::admin::api::failure::{CommandError, Exit};
use crate::cli::maintenance::Output;

/// What is shown where something is not known: never 0.
pub(crate) const UNKNOWN: &str = "unknown";
/// What is shown where there is nothing.
pub(crate) const NONE: &str = "-";

/// Standard output.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Screen {
    pub(crate) output: Output,
    pub(crate) has_color: bool,
    /// Of the terminal; `None`: it is none.
    pub(crate) width: Option<u16>,
}

impl Screen {
    pub(crate) fn new(output: Output) -> Self {
        let is_terminal = io::stdout().is_terminal();
        let is_plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        let is_dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
        let has_color = is_terminal && !is_plain && !is_dumb;
        let width = if is_terminal { Table::new().width().filter(|width| *width > 0) } else { None };
        Screen { output, has_color, width }
    }

    pub(crate) fn is_json(&self) -> bool {
        self.output == Output::Json
    }

    /// One line, or several; what is not ours in it is escaped already. Lines that are longer than the terminal end with a word, but for
    /// commands: they are there to be copied, and a line break would end them.
    pub(crate) fn print(&self, text: &str) -> Result<(), CommandError> {
        match self.width {
            Some(width) => Self::write(&wrap_except_commands(text, usize::from(width))),
            None => Self::write(text),
        }
    }

    /// As it is.
    pub(crate) fn write(text: &str) -> Result<(), CommandError> {
        let mut out = io::stdout().lock();
        out.write_all(text.as_bytes()).and_then(|()| out.write_all(b"\n")).and_then(|()| out.flush()).map_err(
            |error| match error.kind() {
                io::ErrorKind::BrokenPipe => CommandError::new(Exit::BrokenPipe, ""),
                _ => CommandError::failed(format!("standard output cannot be written: {error}")),
            },
        )
    }

    /// An answer of the API as it came.
    pub(crate) fn json(&self, document: &str) -> Result<(), CommandError> {
        Self::write(&json_escaped(document.trim_end()))
    }

    pub(crate) fn table(&self, names: &[&str]) -> TableBuilder {
        TableBuilder::new(*self, names)
    }
}

fn wrap_except_commands(text: &str, width: usize) -> String {
    let is_command = |line: &str| line.trim_start().starts_with("rsc ");
    let shown = |line| if is_command(line) { line.to_owned() } else { wrapped(line, width, "  ") };
    text.split('\n').map(shown).collect::<Vec<_>>().join("\n")
}

/// How something is to be read at a glance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tone {
    Plain,
    Good,
    Waiting,
    Bad,
    Dim,
}

/// One field of a table.
#[derive(Clone, Debug)]
pub(crate) struct Field(pub(crate) String, pub(crate) Tone);

/// A field whose text may come from anywhere.
pub(crate) fn field(text: impl AsRef<str>) -> Field {
    Field(escaped(text.as_ref()), Tone::Plain)
}

/// A number or another word of ours.
pub(crate) fn plain(value: impl ToString) -> Field {
    Field(value.to_string(), Tone::Plain)
}

/// `unknown` where it is not known.
pub(crate) fn or_unknown(value: Option<impl ToString>) -> Field {
    value.map_or(Field(UNKNOWN.to_owned(), Tone::Dim), plain)
}

/// `-` where there is none.
pub(crate) fn or_none(value: Option<impl AsRef<str>>) -> Field {
    value.map_or(Field(NONE.to_owned(), Tone::Dim), field)
}

/// The state of something, in its colour.
pub(crate) fn state(text: &str) -> Field {
    let tone = match text {
        "STABLE" | "ACTIVE" | "OWNED" | "yes" | "DONE" => Tone::Good,
        "EMPTY" | "DEPRECATED" | "ROLLED_BACK" | "EXPIRED" | "PLANNED" => Tone::Dim,
        "FENCED" | "no" | "FAILED" | "UNKNOWN" | "UNANSWERED" | "UNOWNED" | "REFUSED" => Tone::Bad,
        _ => Tone::Waiting,
    };
    Field(escaped(text), tone)
}

/// Text that a terminal shows and does not obey: control characters, and what turns the direction of text or is
/// not seen, are written as `\u{1b}`.
pub(crate) fn escaped(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() || is_invisible(character) {
            shown.extend(character.escape_default());
        } else {
            shown.push(character);
        }
    }
    shown
}

/// The same document with such characters as JSON writes them; they occur within strings alone.
fn json_escaped(document: &str) -> String {
    let mut shown = String::with_capacity(document.len());
    for character in document.chars() {
        let is_layout = matches!(character, '\n' | '\t' | '\r');
        if !is_layout && (character.is_control() || is_invisible(character)) {
            let mut units = [0; 2];
            for unit in character.encode_utf16(&mut units) {
                shown.push_str(&format!("\\u{unit:04x}"));
            }
        } else {
            shown.push(character);
        }
    }
    shown
}

fn is_invisible(character: char) -> bool {
    matches!(character,
        '\u{ad}' | '\u{61c}' | '\u{180e}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}'
        | '\u{2060}'..='\u{2069}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}' | '\u{e0000}'..='\u{e007f}')
}

/// `0-3,7`; `-` for none.
pub(crate) fn ranges(shards: &ShardSet) -> String {
    if shards.is_empty() { NONE.to_owned() } else { shards.to_string() }
}

/// Milliseconds as people say them: `800ms`, `12.3s`, `4m 5s`, `2h 3m`.
pub(crate) fn duration(millis: i64) -> String {
    match millis {
        i64::MIN..1_000 => format!("{millis}ms"),
        1_000..60_000 => format!("{}.{}s", millis / 1_000, millis % 1_000 / 100),
        60_000..3_600_000 => format!("{}m {}s", millis / 60_000, millis % 60_000 / 1_000),
        3_600_000..172_800_000 => format!("{}h {}m", millis / 3_600_000, millis % 3_600_000 / 60_000),
        _ => format!("{} days", millis / 86_400_000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_terminal_is_told_nothing_by_names() {
        assert_eq!(escaped("m\u{1b}[31m\n\u{9b}2J\u{202e}x주문"), "m\\u{1b}[31m\\n\\u{9b}2J\\u{202e}x주문");
        assert_eq!(json_escaped("{\"a\": \"\u{9b}\u{202e}é\"}\n"), "{\"a\": \"\\u009b\\u202eé\"}\n");
        let same = |text: &str| {
            let shown: serde_json::Value = serde_json::from_str(&json_escaped(text)).unwrap();
            assert_eq!(shown, serde_json::from_str::<serde_json::Value>(text).unwrap());
        };
        same("[\"\u{7f}\u{e0041}\u{200b}\"]");
    }

    #[test]
    fn a_command_is_never_broken() {
        let command = "  rsc evict orders billing application-server-7f9c6d5b8-xk2lq --reason TEXT";
        let shown = wrap_except_commands(&format!("who is late can be put out:\n{command}"), 20);
        assert_eq!(shown, format!("who is late can be\n  put out:\n{command}"));
    }

    #[test]
    fn shards_are_ranges() {
        assert_eq!(ranges(&ShardSet::from([0, 1, 2, 7, 9, 10])), "0-2,7,9-10");
        assert_eq!(ranges(&ShardSet::new()), "-");
        assert_eq!(ranges(&ShardSet::from([u32::MAX])), u32::MAX.to_string());
    }

    #[test]
    fn spans_are_read_at_a_glance() {
        for (millis, text) in
            [(0, "0ms"), (999, "999ms"), (12_345, "12.3s"), (245_000, "4m 5s"), (7_380_000, "2h 3m")]
        {
            assert_eq!(duration(millis), text);
        }
    }

    #[test]
    fn what_is_not_known_is_not_zero() {
        assert_eq!(or_unknown(None::<u64>).0, "unknown");
        assert_eq!(or_unknown(Some(0)).0, "0");
    }
}
