//! The producer.

use std::sync::Arc;

use pyo3::prelude::*;
use pyo3::types::PyTuple;
use rsc_client::consumer::StopReport;
use rsc_client::producer::{self, CallStamp, Message, ProducerBuilder, PublishError, Published};
use tokio::sync::Mutex;

use crate::error::Failure;
use crate::json;
use crate::lifecycle::Lifecycle;
use crate::operation::Operation;
use crate::process::{Local, Process};
use crate::settings::Options;

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct Settings {
    stream: String,
    group: Option<String>,
    options: Options,
}

impl Settings {
    fn builder(self) -> ProducerBuilder {
        let Options { options, caller } = self.options;
        let builder = options.producer(caller).stream(self.stream);
        match self.group {
            Some(group) => builder.group(group),
            None => builder,
        }
    }
}

/// The fields of `ProducerHealth` in Python.
type Health = (Option<String>, bool, Option<u32>, f64, Option<String>, Option<String>, Option<String>);
type Bytes<'py> = Bound<'py, pyo3::types::PyBytes>;

const DATA_FIELD: &str = "data";

/// The messages of one call, all of which are encoded before any is published.
#[pyclass(module = "rsc._native")]
#[derive(Default)]
pub(crate) struct Outgoing {
    messages: Vec<Message>,
    /// Saves an allocation for each message.
    document: Vec<u8>,
}

#[pymethods]
impl Outgoing {
    #[new]
    fn new() -> Self {
        Outgoing::default()
    }

    fn add(&mut self, key: &[u8], fields: Vec<(Bytes<'_>, Bytes<'_>)>) {
        let add_field = |message: Message, (name, value): (Bytes<'_>, Bytes<'_>)| {
            message.field(name.as_bytes(), value.as_bytes())
        };
        self.messages.push(fields.into_iter().fold(Message::new(key), add_field));
    }

    #[pyo3(signature = (pair, /))]
    fn add_plain(&mut self, pair: &Bound<'_, PyAny>) -> bool {
        self.encode_plain(pair).map(|message| self.messages.push(message)).is_some()
    }
}

impl Outgoing {
    fn encode_plain(&mut self, pair: &Bound<'_, PyAny>) -> Option<Message> {
        let pair = pair.cast_exact::<PyTuple>().ok().filter(|pair| pair.len() == 2)?;
        let key = pair.get_item(0).ok()?;
        let key = json::plain_text(&key)?;
        self.document.clear();
        json::write_plain(&pair.get_item(1).ok()?, &mut self.document)?;
        Some(Message::new(key).field(DATA_FIELD, &self.document))
    }
}

#[derive(IntoPyObject)]
enum Outcome {
    Published(u32, String, String, String),
    #[pyo3(transparent)]
    Failed(Failure),
}

impl From<Result<Published, PublishError>> for Outcome {
    fn from(result: Result<Published, PublishError>) -> Self {
        match result {
            Ok(Published { shard, stream_key, id, entry_id }) => {
                Outcome::Published(shard, stream_key, id, entry_id)
            }
            Err(error) => Outcome::Failed(error.into()),
        }
    }
}

async fn publish(
    producer: producer::Producer,
    messages: Vec<Message>,
    stamp: CallStamp,
) -> Result<Vec<Outcome>, Failure> {
    Ok(producer.publish_stamped(messages, stamp).await.into_iter().map(Outcome::from).collect())
}

#[pyclass(frozen, module = "rsc._native")]
pub(crate) struct Producer {
    lifecycle: Local<Lifecycle<producer::Producer>>,
    /// A fair lock, which keeps the order of the calls that wait for the start.
    start_order: Arc<Mutex<()>>,
}

#[pymethods]
impl Producer {
    #[new]
    fn new(py: Python<'_>, settings: Settings) -> PyResult<Self> {
        let process = Process::get(py)?;
        let start = async move { settings.builder().start().await };
        let start = move |_| async move { start.await.map(Some) };
        let lifecycle = Lifecycle::spawn(process, start, |producer, stop| async move {
            stop.wait().await;
            producer.close().await;
            Ok(StopReport::default())
        });
        Ok(Producer { lifecycle: Local::new(process, lifecycle), start_order: Arc::default() })
    }

    fn has_failed(&self) -> Result<bool, Failure> {
        Ok(self.lifecycle.get()?.has_failed())
    }

    fn started(&self) -> Result<Operation, Failure> {
        let mut lifecycle = self.lifecycle.get()?.clone();
        Ok(Operation::spawn(self.lifecycle.process, async move { Ok(lifecycle.started().await?.is_some()) }))
    }

    fn publish(
        &self,
        outgoing: &mut Outgoing,
        traceparent: Option<&str>,
        tracestate: Option<&str>,
    ) -> Result<Operation, Failure> {
        let mut lifecycle = self.lifecycle.get()?.clone();
        let mut messages = std::mem::take(outgoing).messages;
        if let Some(parent) = traceparent {
            let traced = |message: Message| message.trace_context(parent, tracestate.map(str::to_owned));
            messages = messages.into_iter().map(traced).collect();
        }
        let process = self.lifecycle.process;
        let started = lifecycle.client();
        // A key can fail while this call still waits for its turn. Before the start, none has failed.
        let seen = started.as_ref().map(producer::Producer::failure_count).unwrap_or_default();
        let stamp = CallStamp::in_order(seen);
        if let Some(producer) = started
            && self.start_order.try_lock().is_ok()
        {
            return Ok(Operation::without_task(process, publish(producer, messages, stamp)));
        }
        let start_order = Arc::clone(&self.start_order);
        // The first poll takes this call's place in the queue for the lock.
        Ok(Operation::poll_or_spawn(process, async move {
            let turn = start_order.lock().await;
            let producer = lifecycle.started().await?.ok_or(PublishError::Closed)?;
            // The turn ends after the first poll of `publish`, which submits the messages.
            let (outcomes, ()) =
                tokio::join!(biased; publish(producer, messages, stamp), async { drop(turn) });
            outcomes
        }))
    }

    fn health(&self) -> Result<Option<Health>, Failure> {
        let Some(producer) = self.lifecycle.get()?.client() else { return Ok(None) };
        let health = producer.health();
        let refresh_error = health.last_refresh_error.as_ref().map(ToString::to_string);
        let permission_error = health.permission_error.as_ref().map(ToString::to_string);
        let replication_error = health.replication_error.as_ref().map(ToString::to_string);
        let valid_for = health.valid_for.as_secs_f64();
        Ok(Some((
            health.not_ready_reason(),
            health.can_route(),
            health.shard_count,
            valid_for,
            refresh_error,
            permission_error,
            replication_error,
        )))
    }

    fn stop(&self) -> Result<(), Failure> {
        self.lifecycle.get().map(Lifecycle::stop)
    }

    fn stopped(&self) -> Result<Operation, Failure> {
        let mut lifecycle = self.lifecycle.get()?.clone();
        Ok(Operation::spawn(self.lifecycle.process, async move { Ok(lifecycle.stopped().await.is_ok()) }))
    }
}
