//! Writes text and JSON to standard output.

use std::io::{self, IsTerminal, Write};

use comfy_table::Table;
use rsc_core::ShardSet;

use super::table::{TableBuilder, wrapped};
use crate::cli::admin::error::{CommandError, Exit};
use crate::cli::maintenance::Output;

/// Placeholder for an unknown value, which must never be shown as 0.
pub(crate) const UNKNOWN: &str = "unknown";
/// Placeholder for an absent value.
pub(crate) const NONE: &str = "-";

/// Standard output.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Screen {
    pub(crate) output: Output,
    pub(crate) has_color: bool,
    /// Terminal width in columns, or `None` if the output is not a terminal.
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

    /// Prints `text`, wrapped to the terminal. The caller must escape untrusted content.
    pub(crate) fn print(&self, text: &str) -> Result<(), CommandError> {
        match self.width {
            Some(width) => Self::write(&wrap_except_commands(text, usize::from(width))),
            None => Self::write(text),
        }
    }

    /// Prints `text` without wrapping.
    pub(crate) fn write(text: &str) -> Result<(), CommandError> {
        let mut out = io::stdout().lock();
        out.write_all(text.as_bytes()).and_then(|()| out.write_all(b"\n")).and_then(|()| out.flush()).map_err(
            |error| match error.kind() {
                io::ErrorKind::BrokenPipe => CommandError::new(Exit::BrokenPipe, ""),
                _ => CommandError::failed(format!("failed to write to standard output: {error}")),
            },
        )
    }

    /// Prints a JSON document without reformatting it.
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

/// Selects a field's colour.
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

/// Creates a field from untrusted text.
pub(crate) fn field(text: impl AsRef<str>) -> Field {
    Field(escaped(text.as_ref()), Tone::Plain)
}

/// Creates a field from a trusted value, without escaping.
pub(crate) fn plain(value: impl ToString) -> Field {
    Field(value.to_string(), Tone::Plain)
}

pub(crate) fn or_unknown(value: Option<impl ToString>) -> Field {
    value.map_or(Field(UNKNOWN.to_owned(), Tone::Dim), plain)
}

pub(crate) fn or_none(value: Option<impl AsRef<str>>) -> Field {
    value.map_or(Field(NONE.to_owned(), Tone::Dim), field)
}

/// Creates a field for a state name, coloured by severity.
pub(crate) fn state(text: &str) -> Field {
    let tone = match text {
        "STABLE" | "ACTIVE" | "OWNED" | "yes" | "DONE" => Tone::Good,
        "EMPTY" | "DEPRECATED" | "ROLLED_BACK" | "EXPIRED" | "PLANNED" => Tone::Dim,
        "FENCED" | "no" | "FAILED" | "UNKNOWN" | "UNANSWERED" | "UNOWNED" | "REFUSED" => Tone::Bad,
        _ => Tone::Waiting,
    };
    Field(escaped(text), tone)
}

/// Escapes control, bidirectional and invisible characters as `\u{1b}`.
///
/// Names come from clients and could otherwise inject terminal escape sequences.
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

/// Like [`escaped`], but uses JSON escapes. In valid JSON these characters occur only in strings.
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

/// Formats milliseconds as `800ms`, `12.3s`, `4m 5s` or `2h 3m`.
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
    fn escapes_control_and_invisible_characters() {
        assert_eq!(escaped("m\u{1b}[31m\n\u{9b}2J\u{202e}x주문"), "m\\u{1b}[31m\\n\\u{9b}2J\\u{202e}x주문");
        assert_eq!(json_escaped("{\"a\": \"\u{9b}\u{202e}é\"}\n"), "{\"a\": \"\\u009b\\u202eé\"}\n");
        let same = |text: &str| {
            let shown: serde_json::Value = serde_json::from_str(&json_escaped(text)).unwrap();
            assert_eq!(shown, serde_json::from_str::<serde_json::Value>(text).unwrap());
        };
        same("[\"\u{7f}\u{e0041}\u{200b}\"]");
    }

    #[test]
    fn does_not_wrap_commands() {
        let command = "  rsc evict orders billing application-server-7f9c6d5b8-xk2lq --reason TEXT";
        let shown = wrap_except_commands(&format!("to evict the stalled member:\n{command}"), 20);
        assert_eq!(shown, format!("to evict the stalled\n  member:\n{command}"));
    }

    #[test]
    fn formats_shard_ranges() {
        assert_eq!(ranges(&ShardSet::from([0, 1, 2, 7, 9, 10])), "0-2,7,9-10");
        assert_eq!(ranges(&ShardSet::new()), "-");
        assert_eq!(ranges(&ShardSet::from([u32::MAX])), u32::MAX.to_string());
    }

    #[test]
    fn formats_durations() {
        for (millis, text) in
            [(0, "0ms"), (999, "999ms"), (12_345, "12.3s"), (245_000, "4m 5s"), (7_380_000, "2h 3m")]
        {
            assert_eq!(duration(millis), text);
        }
    }

    #[test]
    fn distinguishes_unknown_from_zero() {
        assert_eq!(or_unknown(None::<u64>).0, "unknown");
        assert_eq!(or_unknown(Some(0)).0, "0");
    }
}
