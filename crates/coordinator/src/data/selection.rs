//! Matches keys and errors against a selection, and counts errors.

use std::cmp::Reverse;
use std::collections::HashMap;

use rsc_actors::error::Result;
use rsc_protocol::pending::{CUT_MARK, may_be_cut, shorten_error};
use rsc_protocol::selection::{ErrorCount, Selection};

use crate::query::condition;

/// Stands for a number or an ID in the pattern of an error.
const PLACEHOLDER: &str = "<n>";
/// A short number after one of these is a status code. They are compared with a pattern, in lower case.
const STATUS_LABELS: [&str; 7] = ["http", "http/<n>", "http/2", "http error", "status", "code", "errno"];
/// Errors with further patterns are not counted.
const MAX_PATTERNS: usize = 1_000;
const MAX_LISTED_ERRORS: usize = 20;

pub(super) fn validate(selection: &Selection) -> Result<()> {
    selection.conditions().try_for_each(|(name, text)| condition::validate(name, text))
}

pub(super) fn matches_key(selection: &Selection, key: Option<&[u8]>) -> bool {
    selection.key.as_ref().is_none_or(|wanted| key == Some(wanted.as_ref()))
}

pub(super) fn matches_error(selection: &Selection, error: Option<&str>) -> bool {
    let Some(error) = error else { return !selection.has_error() };
    selection.error.as_deref().is_none_or(|part| contains(error, part))
        && selection.exact_error.as_deref().is_none_or(|counted| is_counted_under(error, counted))
}

fn contains(error: &str, part: &str) -> bool {
    // Without this condition, `n` would match the placeholder of every error that has a number.
    error.contains(part) || (part.contains(PLACEHOLDER) && pattern(error).contains(part))
}

/// Returns whether an [`ErrorCount`] with the text `counted` includes `error`.
fn is_counted_under(error: &str, counted: &str) -> bool {
    shorten_error(error) == counted || pattern(error) == counted
}

/// Recognizes the number in `HTTP 503`, `exit code 1` or `503 Service Unavailable`.
///
/// It tells causes apart: one may need a redrive, and another a purge.
fn is_status_code(pattern_before: &str, word: &str, after: &str) -> bool {
    if word.len() > 3 || !word.bytes().all(|byte| byte.is_ascii_digit()) {
        return false;
    }
    let before = pattern_before.to_ascii_lowercase();
    let has_label = STATUS_LABELS.into_iter().any(|label| before.ends_with(label));
    let is_http_status = word.parse::<u16>().is_ok_and(|code| (100..600).contains(&code));
    let has_reason_phrase = matches!(after.as_bytes(), [b' ', b'A'..=b'Z', b'a'..=b'z', ..]);
    has_label || (is_http_status && has_reason_phrase)
}

/// Replaces each word that has a digit, such as `17`, `-1,200.50`, `order_7` or a UUID, unless it is a status
/// code.
pub(crate) fn pattern(error: &str) -> String {
    let is_in_word = |character: char| character.is_ascii_alphanumeric() || "-_.".contains(character);
    let mut pattern = String::new();
    let mut rest = shorten_error(error);
    while let Some(start) = rest.find(is_in_word) {
        let (gap, tail) = rest.split_at(start);
        let (run, tail) = tail.split_at(tail.find(|character| !is_in_word(character)).unwrap_or(tail.len()));
        let word = run.trim_end_matches('.');
        let has_digit = word.contains(|character: char| character.is_ascii_digit());
        if !has_digit || is_status_code(&pattern, word, tail) {
            pattern.extend([gap, run]);
        } else if pattern.ends_with(PLACEHOLDER) && [",", ":", "/", "+"].contains(&gap) {
            // A further part of an amount, a time or a date.
            pattern.push_str(&run[word.len()..]);
        } else {
            pattern.extend([gap, PLACEHOLDER, &run[word.len()..]]);
        }
        rest = tail;
    }
    pattern.push_str(rest);
    // The pattern of a cut error can be short, so its length would not show the cut.
    if may_be_cut(error) && !pattern.ends_with(CUT_MARK) {
        pattern.push_str(CUT_MARK);
    }
    pattern
}

/// Counts errors by their pattern.
#[derive(Default)]
pub(crate) struct ErrorCounts {
    by_pattern: HashMap<String, ErrorCount>,
}

impl ErrorCounts {
    pub(crate) fn add(&mut self, error: Option<&str>) {
        let error = shorten_error(error.unwrap_or_default());
        let pattern = pattern(error);
        if let Some(counted) = self.by_pattern.get_mut(&pattern) {
            counted.count += 1;
            if counted.error != error {
                counted.error = pattern;
            }
        } else if self.by_pattern.len() < MAX_PATTERNS {
            self.by_pattern.insert(pattern, ErrorCount { error: error.to_owned(), count: 1 });
        }
    }

    /// Returns the most frequent errors, in that order.
    pub(crate) fn most_frequent(self) -> Vec<ErrorCount> {
        let mut counts: Vec<ErrorCount> = self.by_pattern.into_values().collect();
        counts.sort_by_cached_key(|counted| (Reverse(counted.count), counted.error.clone()));
        counts.truncate(MAX_LISTED_ERRORS);
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_hides_numbers_and_ids() {
        for (error, expected) in [
            ("invoice C536379: amount -1,200.50.", "invoice <n>: amount <n>."),
            ("no user 'fade-41d4-beef' at 2026-01-02T03:04:05+01:00", "no user '<n>' at <n>"),
            ("GET /orders/17/lines?id=3", "GET /orders/<n>/lines?id=<n>"),
            ("订单123失败...", "订单<n>失败..."),
            ("KeyError: 'amount'", "KeyError: 'amount'"),
        ] {
            assert_eq!(pattern(error), expected);
        }
    }

    #[test]
    fn only_a_placeholder_matches_other_numbers() {
        let matches = |wanted: &str| {
            let selection = Selection { error: Some(wanted.to_owned()), ..Selection::default() };
            matches_error(&selection, Some("order 503"))
        };
        assert!(["503", "order", "order <n>"].into_iter().all(matches));
        assert!(!["order 404", "Order", "n", "<"].into_iter().any(matches));
    }

    #[test]
    fn pattern_of_a_cut_error_says_so() {
        assert_eq!(pattern(&format!("bad token {}", "a1".repeat(300))), "bad token <n>…");
    }

    #[test]
    fn pattern_keeps_status_codes() {
        for (error, expected) in [
            ("HTTP 503: order 404 is locked", "HTTP 503: order <n> is locked"),
            ("HTTP/1.1 401", "HTTP/<n> 401"),
            ("Request failed with status code 429.", "Request failed with status code 429."),
            ("Server error '502 Bad Gateway' for /7", "Server error '502 Bad Gateway' for /<n>"),
            ("KeyError: 404", "KeyError: <n>"),
            ("unknown postal code 10115", "unknown postal code <n>"),
        ] {
            assert_eq!(pattern(error), expected);
        }
    }

    #[test]
    fn exact_error_selects_what_its_row_counts() {
        let long = "x".repeat(600);
        let errors = [
            "timeout",
            "timeout of the bank",
            "HTTP 503",
            "HTTP 401",
            "order 1",
            "order 2",
            "order 3 is gone",
            long.as_str(),
        ];
        let mut counts = ErrorCounts::default();
        for error in errors {
            counts.add(Some(error));
        }
        let rows = counts.most_frequent();
        assert_eq!(rows.len(), 7, "only two errors share a row: {rows:?}");
        for row in rows {
            let selection = Selection { exact_error: Some(row.error.clone()), ..Selection::default() };
            let selected = errors.into_iter().filter(|error| matches_error(&selection, Some(*error)));
            assert_eq!(selected.count() as u64, row.count, "{row:?}");
            assert!(!matches_error(&selection, None));
        }
    }
}
