//! One producer for each stream that the application publishes to, started by its first request.
//!
//! A producer has threads, connections and metrics, and the caller chooses the name. So a producer
//! starts only for a stream that the coordinator knows, and their number is limited.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, join_all};
use parking_lot::Mutex;
use rsc_client::producer::{Producer, ProducerBuilder, ProducerFactory};
use rsc_client::{RequestError, StartError};
use rsc_process::client::start_error;
use rsc_process::client::status::Readiness;
use thiserror::Error;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Beyond this, a new producer replaces the one that has been unused for longest.
const MAX_PRODUCERS: usize = 64;
/// The number of streams that are looked up at the coordinator at the same time.
const MAX_LOOKUPS: usize = 8;
/// How long a request waits for its stream's producer to start.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(10);
const SERVER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

type Start = Shared<BoxFuture<'static, Result<Arc<Producer>, NoProducer>>>;

pub(super) struct Producers {
    factory: ProducerFactory,
    streams: Mutex<HashMap<String, Entry>>,
    lookups: Semaphore,
    fatal_error: watch::Sender<Option<RequestError>>,
}

struct Entry {
    start: Start,
    used_at: Instant,
    /// Runs the start, and then reports a fatal error. It is aborted on drop.
    _task: JoinSet<()>,
}

/// Why a stream has no producer.
#[derive(Clone, Debug, Error)]
pub(super) enum NoProducer {
    #[error(transparent)]
    Lookup(RequestError),
    #[error(transparent)]
    Start(Arc<StartError>),
    #[error("the producer did not start within {} s", START_TIMEOUT.as_secs())]
    TimedOut,
    #[error("requests for {MAX_PRODUCERS} other streams are running; try again")]
    TooMany,
}

impl Producers {
    /// Checks the settings of `builder`, which lacks only the stream.
    pub(super) fn new(builder: ProducerBuilder) -> anyhow::Result<Self> {
        Ok(Producers {
            factory: ProducerFactory::new(builder).map_err(start_error)?,
            streams: Mutex::default(),
            lookups: Semaphore::new(MAX_LOOKUPS),
            fatal_error: watch::Sender::default(),
        })
    }

    /// Returns the producer of `stream`. It is not replaced while the caller holds it.
    pub(super) async fn get(&self, stream: &str) -> Result<Arc<Producer>, NoProducer> {
        let starting = async {
            match self.existing(stream) {
                Some(start) => start.await,
                None => self.look_up_and_start(stream).await?.await,
            }
        };
        timeout(START_TIMEOUT, starting).await.unwrap_or(Err(NoProducer::TimedOut))
    }

    fn existing(&self, stream: &str) -> Option<Start> {
        let mut streams = self.streams.lock();
        let entry = streams.get_mut(stream).filter(|entry| !entry.has_failed())?;
        entry.used_at = Instant::now();
        Some(entry.start.clone())
    }

    async fn look_up_and_start(&self, stream: &str) -> Result<Start, NoProducer> {
        let _permit = self.lookups.acquire().await;
        if let Some(start) = self.existing(stream) {
            return Ok(start);
        }
        if let Err(error) = self.factory.look_up(stream).await {
            if error.is_fatal() {
                self.fatal_error.send_replace(Some(error.clone()));
            }
            return Err(NoProducer::Lookup(error));
        }
        let mut streams = self.streams.lock();
        streams.retain(|_, entry| !entry.has_failed());
        if streams.len() >= MAX_PRODUCERS && !streams.contains_key(stream) {
            let unused = streams.iter().filter(|(_, entry)| entry.is_unused());
            let (oldest, _) = unused.min_by_key(|(_, entry)| entry.used_at).ok_or(NoProducer::TooMany)?;
            let oldest = oldest.clone();
            streams.remove(&oldest);
        }
        Ok(streams.entry(stream.to_owned()).or_insert_with(|| self.start(stream)).start.clone())
    }

    fn start(&self, stream: &str) -> Entry {
        let starting = self.factory.builder(stream).start();
        let start =
            async { starting.await.map(Arc::new).map_err(|error| NoProducer::Start(Arc::new(error))) };
        let start = start.boxed().shared();
        let started = start.clone();
        let fatal_error = self.fatal_error.clone();
        let mut task = JoinSet::new();
        task.spawn(async move {
            // Holding the `Arc` would count as a use.
            let started = started.await.map(|producer| Producer::clone(&producer));
            let error = match started {
                Ok(producer) => producer.fatal_error().await,
                Err(NoProducer::Start(error)) => match &*error {
                    StartError::Rejected(cause) if cause.is_fatal() => cause.clone(),
                    _ => return,
                },
                Err(_) => return,
            };
            fatal_error.send_replace(Some(error));
        });
        Entry { start, used_at: Instant::now(), _task: task }
    }

    /// Keeps `readiness` down until Redis and a coordinator can be used.
    ///
    /// # Errors
    /// Fails if one of them rejects the settings, such as a password.
    pub(super) async fn wait_for_servers(&self, readiness: &Readiness) -> anyhow::Result<()> {
        let mut has_warned = false;
        while let Some(reason) = self.factory.unreachable_reason().await.map_err(start_error)? {
            if !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(reason, "cannot publish yet; retrying");
            }
            readiness.set_check(move || Some(reason.clone()));
            sleep(SERVER_CHECK_INTERVAL).await;
        }
        readiness.set_check(|| None);
        Ok(())
    }

    /// Waits until the coordinator rejects credentials that cannot be renewed, or uses another Redis.
    pub(super) async fn fatal_error(&self) -> RequestError {
        let mut changes = self.fatal_error.subscribe();
        loop {
            if let Some(error) = changes.borrow_and_update().clone() {
                return error;
            }
            let _ = changes.changed().await;
        }
    }

    /// Waits for the outcome of all messages.
    pub(super) async fn close(&self) {
        let streams = std::mem::take(&mut *self.streams.lock());
        join_all(streams.values().filter_map(Entry::producer).map(|producer| producer.close())).await;
    }
}

impl Entry {
    fn producer(&self) -> Option<&Arc<Producer>> {
        self.start.peek()?.as_ref().ok()
    }

    fn has_failed(&self) -> bool {
        self.start.peek().is_some_and(Result::is_err)
    }

    fn is_unused(&self) -> bool {
        self.producer().is_some_and(|producer| Arc::strong_count(producer) == 1)
    }
}
