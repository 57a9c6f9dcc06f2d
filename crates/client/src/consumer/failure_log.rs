//! Logs the failures of handlers, without letting an outage flood the log.
//!
//! Each kind of [`Event`] has a number of lines per minute. Beyond that, a line is logged only if its
//! error is new. The others are counted, and are available at the debug level.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use parking_lot::Mutex;
use rsc_consumer_core::Entry;
use rsc_protocol::GroupKey;

use super::context::Context;

const WINDOW: Duration = Duration::from_mins(1);
/// The lines per event and window that are logged whatever their error.
const LINES_PER_WINDOW: usize = 20;
/// The further lines per event and window for new errors, for each part of a [`Signature`].
const NEW_ERRORS_PER_WINDOW: usize = 10;
/// The time from the first line that is left out until the count is logged.
const SUMMARY_DELAY: Duration = Duration::from_secs(10);
/// The characters of a key and of an error that a line has.
const MAX_KEY_LENGTH: usize = 256;
const MAX_ERROR_LENGTH: usize = 1_024;

/// The subject of a log line.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Event {
    /// A message has failed for the first time, or with another error than before.
    FirstFailure,
    RepeatedFailure,
    FailedBatch,
    /// A message has been declined for so long that its key counts as harmed.
    LastingDecline,
    DeadLetter,
    UnstoredDeadLetter,
}

const EVENT_COUNT: usize = Event::UnstoredDeadLetter as usize + 1;

/// The message that a line is about. For a batch, it is the first one.
pub(crate) struct Line<'a> {
    pub(crate) shard: &'a str,
    pub(crate) entry: &'a Entry,
    /// Empty for a decline.
    pub(crate) error: &'a str,
    pub(crate) deliveries: Option<u64>,
    pub(crate) retry_in: Option<Duration>,
    pub(crate) batch_size: Option<usize>,
}

impl<'a> Line<'a> {
    pub(crate) fn new(shard: &'a str, entry: &'a Entry, error: &'a str) -> Self {
        Line { shard, entry, error, deliveries: None, retry_in: None, batch_size: None }
    }
}

/// Logs `line` at the level of `event`, or at the debug level if there have been too many like it.
pub(crate) fn log(context: &Context, event: Event, line: &Line<'_>) {
    let key = printable_key(line.entry);
    let error = shorten(line.error, MAX_ERROR_LENGTH);
    let signature = Signature::of(&error, key.as_deref());
    let is_admitted = context.failure_log.limiter.lock().admit(event, signature, context.clock.now());
    let text = match event {
        Event::FirstFailure | Event::RepeatedFailure => "handler failed; message will be retried",
        Event::FailedBatch => "batch not handled; retrying it in halves",
        Event::LastingDecline => "handler keeps declining the message; its key waits",
        Event::DeadLetter => "handler failed; message will be dead-lettered",
        Event::UnstoredDeadLetter => "failed to store dead letter; retrying",
    };
    // `tracing` needs a constant level.
    macro_rules! log_at {
        ($level:ident) => {
            log!(
                $level,
                context.group,
                shard = line.shard,
                key = key.as_deref(),
                id = line.entry.id(),
                messages = line.batch_size,
                deliveries = line.deliveries,
                retry_in_ms = line.retry_in.map(|delay| u64::try_from(delay.as_millis()).unwrap_or(u64::MAX)),
                error = Some(error.as_str()).filter(|error| !error.is_empty()),
                "{text}"
            )
        };
    }
    match event {
        _ if !is_admitted => log_at!(debug),
        Event::RepeatedFailure | Event::FailedBatch | Event::LastingDecline => log_at!(warn),
        Event::FirstFailure | Event::DeadLetter | Event::UnstoredDeadLetter => log_at!(error),
    }
}

/// Returns whether two errors of a message differ in more than numbers and IDs.
pub(crate) fn errors_differ(earlier: &str, later: &str) -> bool {
    let wording = |error| Signature::of(&shorten(error, MAX_ERROR_LENGTH), None).wording;
    earlier != later && wording(earlier) != wording(later)
}

/// Returns the start of the message's key as text. The log's formatter escapes it.
pub(crate) fn printable_key(entry: &Entry) -> Option<String> {
    entry.key().map(key_text)
}

/// Returns the start of a key as text.
pub(crate) fn key_text(key: &[u8]) -> String {
    // One more character than the limit, however they are encoded.
    let start = &key[..key.len().min(4 * (MAX_KEY_LENGTH + 1))];
    shorten(&String::from_utf8_lossy(start), MAX_KEY_LENGTH)
}

fn shorten(text: &str, max_characters: usize) -> String {
    match text.char_indices().nth(max_characters) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

/// The limit on one consumer's lines.
#[derive(Default)]
pub(crate) struct FailureLog {
    limiter: Mutex<Limiter>,
}

impl FailureLog {
    /// Calls [`Self::summarize`] if a line was left out long enough ago.
    pub(crate) fn summarize_if_due(&self, group: &GroupKey, now: Duration) {
        let is_due = self.limiter.lock().summary_at.is_some_and(|due| now >= due);
        if is_due {
            self.summarize(group);
        }
    }

    /// Logs how many lines were left out since the last summary, if any were.
    pub(crate) fn summarize(&self, group: &GroupKey) {
        let Some(left_out) = self.limiter.lock().take_left_out() else { return };
        let count = |event: Event| Some(left_out[event as usize]).filter(|count| *count > 0);
        log!(
            warn,
            group,
            first_failures = count(Event::FirstFailure),
            repeated_failures = count(Event::RepeatedFailure),
            failed_batches = count(Event::FailedBatch),
            declined = count(Event::LastingDecline),
            dead_letters = count(Event::DeadLetter),
            unstored_dead_letters = count(Event::UnstoredDeadLetter),
            hint = "see rsc pending and rsc dlq, or log at the debug level",
            "similar failures were not logged"
        );
    }
}

/// Two hashes that tell a new error from a known one, although errors often quote their message.
///
/// If one of them differs for every message, the other still reveals a new error.
#[derive(Clone, Copy)]
struct Signature {
    /// The text before the first colon, such as `ValueError` or `HTTP 503`.
    class: u64,
    /// The whole text, without the words that have a digit.
    wording: u64,
}

impl Signature {
    fn of(error: &str, key: Option<&str>) -> Self {
        let key_words: Vec<&str> = words(key.unwrap_or_default()).collect();
        let is_outside_key = |word: &&str| !key_words.contains(word);
        let has_no_digit = |word: &&str| !word.bytes().any(|byte| byte.is_ascii_digit());
        let class = error.split_once(':').map_or(error, |(class, _)| class);
        Signature {
            class: hash(words(class).filter(is_outside_key)),
            wording: hash(words(error).filter(has_no_digit).filter(is_outside_key)),
        }
    }
}

/// A hyphen does not end a word, so that a UUID is one.
fn words(text: &str) -> impl Iterator<Item = &str> {
    let is_separator = |character: char| !character.is_alphanumeric() && character != '-';
    text.split(is_separator).filter(|word| !word.is_empty())
}

fn hash<'a>(words: impl Iterator<Item = &'a str>) -> u64 {
    let mut hasher = DefaultHasher::new();
    words.for_each(|word| word.hash(&mut hasher));
    hasher.finish()
}

#[derive(Default)]
struct Limiter {
    window_ends_at: Duration,
    budgets: [Budget; EVENT_COUNT],
    left_out: [u64; EVENT_COUNT],
    summary_at: Option<Duration>,
}

impl Limiter {
    /// Returns whether to log a line. Otherwise it is counted.
    fn admit(&mut self, event: Event, signature: Signature, now: Duration) -> bool {
        if now >= self.window_ends_at {
            self.window_ends_at = now + WINDOW;
            self.budgets = Default::default();
        }
        let is_admitted = self.budgets[event as usize].admit(signature);
        if !is_admitted {
            self.left_out[event as usize] += 1;
            self.summary_at.get_or_insert(now + SUMMARY_DELAY);
        }
        is_admitted
    }

    fn take_left_out(&mut self) -> Option<[u64; EVENT_COUNT]> {
        self.summary_at.take()?;
        Some(std::mem::take(&mut self.left_out))
    }
}

/// The lines of one event in the current window.
#[derive(Default)]
struct Budget {
    lines: usize,
    classes: Logged,
    wordings: Logged,
}

impl Budget {
    fn admit(&mut self, Signature { class, wording }: Signature) -> bool {
        let is_admitted = self.lines < LINES_PER_WINDOW
            || self.wordings.admit_new(wording)
            || self.classes.admit_new(class);
        if is_admitted {
            self.lines += 1;
            self.classes.hashes.insert(class);
            self.wordings.hashes.insert(wording);
        }
        is_admitted
    }
}

/// One part of the signatures that have been logged.
#[derive(Default)]
struct Logged {
    hashes: HashSet<u64>,
    /// The lines that were logged only because this part was new.
    extra_lines: usize,
}

impl Logged {
    fn admit_new(&mut self, hash: u64) -> bool {
        let is_admitted = self.extra_lines < NEW_ERRORS_PER_WINDOW && !self.hashes.contains(&hash);
        self.extra_lines += usize::from(is_admitted);
        is_admitted
    }
}

#[cfg(test)]
mod tests {
    use rsc_protocol::envelope;

    use super::*;

    /// Returns a different word without digits for each number.
    fn name(number: usize) -> String {
        number.to_string().bytes().map(|digit| char::from(digit - b'0' + b'k')).collect()
    }

    #[test]
    fn outage_is_counted_and_does_not_hide_a_new_error() {
        type ErrorOf = fn(usize) -> String;
        let outages: [(ErrorOf, usize, &str); 4] = [
            (|_| "HTTP 503".to_owned(), 20, "HTTP 500"),
            (|number| format!("Error: GET /{}/{number} failed", name(number)), 20, "Error: division by zero"),
            (|number| format!("order {number} failed: timeout"), 30, "order 7 failed: no such product"),
            (|number| format!("OSError: cannot reach x{}", name(number)), 30, "KeyError: 'amount'"),
        ];
        for (error_of, lines, new_error) in outages {
            let mut limiter = Limiter::default();
            let mut admit = |event, error: &str, key: &str, now| {
                limiter.admit(event, Signature::of(error, Some(key)), now)
            };
            let start = Duration::ZERO;
            let logged = (0..5_000)
                .filter(|number| admit(Event::FirstFailure, &error_of(*number), &name(*number), start))
                .count();
            assert_eq!(logged, lines, "{new_error}");
            assert!(admit(Event::FirstFailure, new_error, "key", start), "{new_error}");
            assert!(admit(Event::DeadLetter, &error_of(0), &name(0), start));
            assert!(admit(Event::FirstFailure, &error_of(0), &name(0), WINDOW));
            assert_eq!(limiter.take_left_out(), Some([5_000 - lines as u64, 0, 0, 0, 0, 0]));
            assert_eq!(limiter.take_left_out(), None);
        }
    }

    #[test]
    fn key_is_shortened_text() {
        let printable = |key: &[u8]| {
            let fields = vec![(envelope::KEY.as_bytes().to_vec(), key.to_vec())];
            printable_key(&Entry::new("1-1".parse().unwrap(), &fields)).unwrap()
        };
        assert_eq!(printable(b"a\xff"), "a\u{fffd}");
        let longest = "\u{1f600}".repeat(MAX_KEY_LENGTH);
        assert_eq!(printable(longest.as_bytes()), longest);
        assert_eq!(printable(longest.repeat(100).as_bytes()), format!("{longest}..."));
    }
}
