//! The flags that select messages by key and by error, and how the result is described.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use rsc_protocol::monitoring::FieldText;
use rsc_protocol::pending::{CUT_MARK, may_be_cut};
use rsc_protocol::selection::{ErrorCount, Selection};
use serde_json::{Value, json};

use crate::admin::output::format::{NONE, quoted};

/// Conditions that a message must all meet.
#[derive(Args, Clone, Debug)]
#[group(id = "selection", multiple = true)]
pub(super) struct SelectionArguments {
    /// Select by this key; requires the MESSAGES role
    #[arg(long, value_name = "KEY", value_parser = parse_key)]
    key: Option<FieldText>,
    /// Like --key, for a key that is not UTF-8
    #[arg(long, value_name = "BASE64", conflicts_with = "key", value_parser = parse_base64_key)]
    key_base64: Option<FieldText>,
    /// Select errors that contain this text, in which `<n>` is any number or ID; requires the MESSAGES role
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true, value_parser = NonEmptyStringValueParser::new())]
    error: Option<String>,
    /// Select what one line of the counts by error has counted, by its whole text; requires the MESSAGES role
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true, value_parser = NonEmptyStringValueParser::new())]
    exact_error: Option<String>,
}

impl SelectionArguments {
    pub(super) fn selection(&self) -> Selection {
        let key = self.key.clone().or_else(|| self.key_base64.clone());
        Selection { key, error: self.error.clone(), exact_error: self.exact_error.clone() }
    }

    /// Adds the conditions to the body of a request.
    pub(super) fn add_to(&self, mut body: Value) -> Value {
        let Selection { key, error, exact_error } = self.selection();
        body["key"] = json!(key);
        body["error"] = json!(error);
        // Version 0.11 rejects this field even if it is null.
        if let Some(exact_error) = exact_error {
            body["exactError"] = exact_error.into();
        }
        body
    }
}

/// Parses the value of `--key`. An empty one is probably an unset shell variable.
pub(super) fn parse_key(text: &str) -> Result<FieldText, &'static str> {
    if text.is_empty() { Err("the key must not be empty") } else { Ok(FieldText(text.into())) }
}

/// Parses the value of `--key-base64`.
pub(super) fn parse_base64_key(text: &str) -> Result<FieldText, &'static str> {
    let FieldText(encoded) = parse_key(text)?;
    STANDARD.decode(encoded).map(FieldText).map_err(|_| "expected standard base64 with padding")
}

/// Returns a key as text. It is [quoted] unless it is one word that cannot be taken for another key.
pub(super) fn key_text(key: &FieldText) -> String {
    let is_special = |character: char| character.is_whitespace() || "\"\\,".contains(character);
    match str::from_utf8(key.as_ref()) {
        Ok(text) if !text.is_empty() && text != NONE && !text.contains(is_special) => text.to_owned(),
        _ => quoted(key.as_ref()),
    }
}

/// Where to find the rest of a dead letter's error.
pub(super) const REST_IN_DEAD_LETTER: &str = "rsc dlq list --details prints more";
/// Where to find the rest of a blocked message's error.
pub(super) const REST_IN_LOG: &str = "the consumer's log has more";

/// Returns a listed error. If it may be the start of a longer one, it says so, and where the `rest` is.
pub(super) fn error_text(error: &str, rest: &str) -> String {
    if !may_be_cut(error) {
        return error.to_owned();
    }
    format!("{}{CUT_MARK} (cut; {rest})", error.strip_suffix(CUT_MARK).unwrap_or(error))
}

const NO_ERROR: &str = "(no error)";

/// Returns the count and the text of each error, and then a row for the rest of `total`.
///
/// `rest` is that of [`error_text`].
pub(super) fn error_rows(errors: &[ErrorCount], total: u64, rest: &str) -> Vec<(u64, String)> {
    let mut rows = Vec::new();
    for ErrorCount { error, count } in errors {
        rows.push((*count, if error.is_empty() { NO_ERROR.to_owned() } else { error_text(error, rest) }));
    }
    let others = total.saturating_sub(errors.iter().map(|counted| counted.count).sum());
    if others > 0 && !errors.is_empty() {
        rows.push((others, "(other errors)".to_owned()));
    }
    rows
}

/// Like [`error_rows`], as lines of a plan.
pub(super) fn error_lines(errors: &[ErrorCount], total: u64, rest: &str) -> impl Iterator<Item = String> {
    error_rows(errors, total, rest).into_iter().map(|(count, error)| match error.as_str() {
        NO_ERROR => format!("- {count} without an error so far"),
        _ => format!("- {count} with error: {error}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cut_error_says_where_the_rest_is() {
        assert_eq!(error_text("timeout", REST_IN_LOG), "timeout");
        assert_eq!(error_text("time…", REST_IN_LOG), "time… (cut; the consumer's log has more)");
        assert!(error_text(&"x".repeat(512), REST_IN_LOG).ends_with("x… (cut; the consumer's log has more)"));
    }
}
