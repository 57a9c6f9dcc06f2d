//! Queues the client's `tracing` events for Python's `logging`.

use std::cell::RefCell;
use std::fmt;

use pyo3::prelude::*;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::process::{LogEntry, Process};

/// Further events are dropped and counted until Python takes the queue.
const MAX_QUEUED: usize = 10_000;

thread_local! {
    /// Set while [`capture`] runs.
    static CAPTURED: RefCell<Option<Vec<LogEntry>>> = const { RefCell::new(None) };
}

/// Runs `work`, and returns the events of this thread instead of queueing them.
pub(crate) fn capture<T>(work: impl FnOnce() -> T) -> (T, Vec<LogEntry>) {
    CAPTURED.set(Some(Vec::new()));
    let result = work();
    (result, CAPTURED.take().unwrap_or_default())
}

/// Starts queueing events. The extension has its own copy of `tracing`, so no other is affected.
pub(crate) fn install() {
    // A forked child inherits the subscriber.
    let _ = tracing::subscriber::set_global_default(Forwarder);
}

/// Returns the queued events and the number of dropped ones.
#[pyfunction]
pub(crate) fn take_logs() -> (Vec<LogEntry>, u64) {
    let logs = Process::current().map(|process| process.logs.take()).unwrap_or_default();
    (logs.entries, logs.dropped)
}

struct Forwarder;

impl Subscriber for Forwarder {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::DEBUG && metadata.target().starts_with("rsc_")
    }

    fn event(&self, event: &Event<'_>) {
        let Some(process) = Process::current() else { return };
        let mut fields = Fields(Vec::new());
        event.record(&mut fields);
        let mut path = event.metadata().target().split("::");
        let logger = match (path.next(), path.next()) {
            (Some("rsc_redis"), _) => "rsc.redis",
            (Some("rsc_python"), _) | (_, Some("consumer")) => "rsc.consumer",
            (_, Some("producer")) => "rsc.producer",
            _ => "rsc",
        };
        let level = match *event.metadata().level() {
            Level::ERROR => 40,
            Level::WARN => 30,
            Level::INFO => 20,
            _ => 10,
        };
        let entry = (logger, level, fields.0);
        // A thread that is ending has lost its variables, and captures nothing.
        if CAPTURED.try_with(|captured| captured.borrow().is_some()).unwrap_or(false) {
            return CAPTURED.with_borrow_mut(|captured| captured.get_or_insert_default().push(entry));
        }
        process.logs.update(|logs| {
            if logs.entries.len() < MAX_QUEUED {
                logs.entries.push(entry);
            } else {
                logs.dropped += 1;
            }
        });
    }

    // Spans are never enabled.
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

struct Fields(Vec<(&'static str, String)>);

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.push((field.name(), value.to_owned()));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.0.push((field.name(), format!("{value:?}")));
    }
}
