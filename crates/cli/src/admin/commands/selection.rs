//! The flags that select messages by key and by error, and how the result is described.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use rsc_protocol::monitoring::FieldText;
use rsc_protocol::selection::{ErrorCount, Selection};

/// Conditions that a message must all meet.
#[derive(Args, Clone, Debug)]
#[group(id = "selection", multiple = true)]
pub(super) struct SelectionArguments {
    /// Select by this key; requires the MESSAGES role
    #[arg(long, value_name = "KEY", value_parser = NonEmptyStringValueParser::new())]
    key: Option<String>,
    /// Select errors that contain this text, or that are counted under it; requires the MESSAGES role
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true, value_parser = NonEmptyStringValueParser::new())]
    error: Option<String>,
}

impl SelectionArguments {
    pub(super) fn selection(&self) -> Selection {
        Selection { key: self.key.clone(), error: self.error.clone() }
    }
}

/// Returns a key as text, with escape sequences if it is not UTF-8.
pub(super) fn key_text(FieldText(bytes): &FieldText) -> String {
    match str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_) => bytes.escape_ascii().to_string(),
    }
}

/// Returns the count and the text of each error, and then a row for the rest of `total`.
pub(super) fn error_rows(errors: &[ErrorCount], total: u64) -> Vec<(u64, &str)> {
    let mut rows = Vec::new();
    for ErrorCount { error, count } in errors {
        rows.push((*count, if error.is_empty() { "(no error)" } else { error.as_str() }));
    }
    let others = total.saturating_sub(errors.iter().map(|counted| counted.count).sum());
    if others > 0 && !errors.is_empty() {
        rows.push((others, "(other errors)"));
    }
    rows
}

/// Like [`error_rows`], as lines of a plan.
pub(super) fn error_lines(errors: &[ErrorCount], total: u64) -> impl Iterator<Item = String> {
    error_rows(errors, total).into_iter().map(|(count, error)| format!("- {count} with error: {error}"))
}
