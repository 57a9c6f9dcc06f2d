//! The client for the keys of a group.

use std::sync::Arc;
use std::time::SystemTime;

use pyo3::prelude::*;
use rsc_client::RequestError;
use rsc_client::group::{self, GroupBuilder, KeyState, KeyStatus, SkipOptions};
use tokio::sync::OnceCell;

use crate::batch::Message;
use crate::error::Failure;
use crate::operation::{Operation, Value};
use crate::process::{Local, Process};
use crate::settings::Options;
use crate::validity::Validity;

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct Settings {
    stream: String,
    group: String,
    options: Options,
}

impl Settings {
    fn builder(self) -> GroupBuilder {
        let Options { options, caller } = self.options;
        options.group(caller).stream(self.stream).group(self.group)
    }
}

/// The fields of `KeyStatus` in Python.
#[derive(IntoPyObject)]
struct Status {
    state: &'static str,
    reason: Option<String>,
    behind_since: Option<SystemTime>,
    waiting: Option<u64>,
    is_lower_bound: bool,
    oldest_published_at: Option<SystemTime>,
    attempts: Option<u64>,
    last_error: Option<String>,
    next_attempt_at: Option<SystemTime>,
    is_skipping_backlog: bool,
}

impl From<KeyStatus> for Status {
    fn from(status: KeyStatus) -> Self {
        let state = match status.state {
            KeyState::Failing => "FAILING",
            KeyState::Running => "RUNNING",
            KeyState::Overdue => "OVERDUE",
            KeyState::Delayed => "DELAYED",
            KeyState::Held => "HELD",
            KeyState::Busy => "BUSY",
            KeyState::Behind => "BEHIND",
            KeyState::Ok => "OK",
            KeyState::Unknown => "UNKNOWN",
        };
        Status {
            state,
            reason: status.reason,
            behind_since: status.behind_since,
            waiting: status.waiting,
            is_lower_bound: status.is_lower_bound,
            oldest_published_at: status.oldest_published_at,
            attempts: status.attempts,
            last_error: status.last_error,
            next_attempt_at: status.next_attempt_at,
            is_skipping_backlog: status.is_skipping_backlog,
        }
    }
}

/// A client that the first call builds, because that reads files and no function here may block.
struct LazyGroup {
    builder: GroupBuilder,
    built: OnceCell<group::Group>,
}

#[pyclass(frozen, module = "rsc._native")]
pub(crate) struct Group {
    lazy: Local<Arc<LazyGroup>>,
}

impl Group {
    /// Runs `call` with the client, on the process's runtime.
    fn spawn<T: Value, Call: Future<Output = Result<T, RequestError>> + Send>(
        &self,
        call: impl FnOnce(group::Group) -> Call + Send + 'static,
    ) -> Result<Operation, Failure> {
        let lazy = Arc::clone(self.lazy.get()?);
        Ok(Operation::spawn(self.lazy.process, async move {
            let group = lazy.built.get_or_try_init(|| async { lazy.builder.clone().build() }).await?;
            Ok(call(group.clone()).await?)
        }))
    }
}

#[pymethods]
impl Group {
    #[new]
    fn new(py: Python<'_>, settings: Settings) -> PyResult<Self> {
        let lazy = LazyGroup { builder: settings.builder(), built: OnceCell::new() };
        Ok(Group { lazy: Local::new(Process::get(py)?, Arc::new(lazy)) })
    }

    fn is_inherited(&self) -> bool {
        self.lazy.get().is_err()
    }

    fn check_settings(&self) -> Result<Operation, Failure> {
        self.spawn(|_group| async { Ok(true) })
    }

    fn key_status(&self, key: Vec<u8>) -> Result<Operation, Failure> {
        self.spawn(|group| async move { group.key_status(key).await.map(Status::from) })
    }

    fn retry(&self, key: Vec<u8>) -> Result<Operation, Failure> {
        self.spawn(|group| async move {
            let retried = group.retry(key).await?;
            Ok((retried.count, retried.warnings))
        })
    }

    fn skip(
        &self,
        key: Vec<u8>,
        backlog: bool,
        discard: bool,
        cancel: bool,
        reason: String,
    ) -> Result<Operation, Failure> {
        self.spawn(move |group| async move {
            let skipped = group.skip(key, SkipOptions { backlog, discard, cancel, reason }).await?;
            Ok((skipped.count, skipped.is_lower_bound, skipped.is_finished, skipped.warnings))
        })
    }

    fn dead_letters(&self, key: Vec<u8>, limit: usize) -> Result<Operation, Failure> {
        let process = self.lazy.process;
        self.spawn(move |group| async move {
            let wrap = |message| Message::new(process, message, Arc::new(Validity::new(None)));
            Ok(group.dead_letters(key, limit).await?.into_iter().map(wrap).collect::<Vec<_>>())
        })
    }

    fn redrive(&self, key: Vec<u8>) -> Result<Operation, Failure> {
        self.spawn(|group| async move { group.redrive(key).await })
    }
}
