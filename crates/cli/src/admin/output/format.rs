//! Wraps and formats values for display.

use rsc_protocol::ShardSet;
use rsc_protocol::resize::{MigrationResponse, MigrationState};
use serde_json::Value;
use unicode_width::UnicodeWidthStr;

pub(crate) use rsc_process::escape::escaped;

/// Placeholder for an unknown value, which must never be shown as 0.
pub(crate) const UNKNOWN: &str = "unknown";

/// Placeholder for an absent value.
pub(crate) const NONE: &str = "-";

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
pub(crate) struct Field {
    pub(crate) text: String,
    pub(crate) tone: Tone,
}

/// Creates a field from untrusted text.
pub(crate) fn field(text: impl AsRef<str>) -> Field {
    Field { text: escaped(text.as_ref()), tone: Tone::Plain }
}

/// Creates a field from a trusted value, without escaping.
pub(crate) fn plain(value: impl ToString) -> Field {
    Field { text: value.to_string(), tone: Tone::Plain }
}

pub(crate) fn unknown() -> Field {
    Field { text: UNKNOWN.to_owned(), tone: Tone::Dim }
}

pub(crate) fn or_unknown(value: Option<impl ToString>) -> Field {
    value.map_or_else(unknown, plain)
}

pub(crate) fn or_none(value: Option<impl AsRef<str>>) -> Field {
    value.map_or(Field { text: NONE.to_owned(), tone: Tone::Dim }, field)
}

/// Creates a coloured field from trusted text.
pub(crate) fn toned(text: impl Into<String>, tone: Tone) -> Field {
    Field { text: text.into(), tone }
}

/// Quotes a key or a payload, so that different bytes never look alike. Binary data gets `\xNN` escapes.
pub(crate) fn quoted(bytes: &[u8]) -> String {
    let Ok(text) = str::from_utf8(bytes) else { return format!("\"{}\"", bytes.escape_ascii()) };
    let is_special =
        |character: char| matches!(character, '"' | '\\') || (character.is_whitespace() && character != ' ');
    let mut inner = String::with_capacity(text.len());
    let mut copied_until = 0;
    for (position, special) in text.match_indices(is_special) {
        inner.push_str(&text[copied_until..position]);
        inner.extend(special.escape_default());
        copied_until = position + special.len();
    }
    inner.push_str(&text[copied_until..]);
    format!("\"{}\"", escaped(&inner))
}

/// Returns the name of an enum variant as it appears in JSON.
pub(crate) fn wire_name(value: impl serde::Serialize) -> String {
    match serde_json::to_value(value) {
        Ok(Value::String(name)) => name,
        _ => UNKNOWN.to_owned(),
    }
}

/// Returns the state of a migration for display.
pub(crate) fn migration_state(migration: &MigrationResponse) -> &'static str {
    if migration.replaced_by.is_some() { "REPLACED" } else { state_name(migration.state) }
}

/// Returns the displayed name of a state. The wire name `DEPRECATED` refers to the old shard count.
pub(crate) fn state_name(state: MigrationState) -> &'static str {
    if state == MigrationState::Deprecated { "COMPLETED" } else { state.as_str() }
}

/// Formats shards as `0-3,7`, or as `-` if there are none.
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

/// Splits `text` at possible line breaks: after spaces and commas.
fn pieces(text: &str) -> impl Iterator<Item = &str> {
    text.split_inclusive([' ', ','])
}

/// Wraps `text` at word boundaries, prefixing continuation lines with `indent`.
pub(crate) fn wrapped(text: &str, width: usize, indent: &str) -> String {
    let mut lines = String::with_capacity(text.len());
    let mut used = 0;
    let mut has_word = false;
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

/// Returns the prefix for a count that may be a lower bound.
pub(crate) fn at_least(is_lower_bound: bool) -> &'static str {
    if is_lower_bound { "at least " } else { "" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_shard_ranges() {
        assert_eq!(ranges(&ShardSet::from([0, 1, 2, 7, 9, 10])), "0-2,7,9-10");
        assert_eq!(ranges(&ShardSet::new()), "-");
        assert_eq!(ranges(&ShardSet::from([u32::MAX])), u32::MAX.to_string());
    }

    #[test]
    fn quoting_keeps_every_byte_apart() {
        assert_eq!(quoted(b"a  b\t\x08\\t\""), r#""a  b\t\u{8}\\t\"""#);
        assert_eq!(quoted("a\u{a0}b".as_bytes()), r#""a\u{a0}b""#);
        assert_eq!([quoted(b"\xff"), quoted(br"\xff")], [r#""\xff""#, r#""\\xff""#]);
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
        assert_eq!(or_unknown(None::<u64>).text, "unknown");
        assert_eq!(or_unknown(Some(0)).text, "0");
    }

    #[test]
    fn wraps_at_word_boundaries() {
        let id = "reshard-78c49f3e-eee5-4b42-853a-c9b7e19cbccf";
        for (text, width, lines) in [
            ("m1 to take it over", 10, "m1 to take\nit over"),
            ("m1 to take it over", 18, "m1 to take it over"),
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
}
