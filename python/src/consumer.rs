//! The consumer, on the client's pull API.

use std::future::ready;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use pyo3::prelude::*;
use rsc_client::StartError;
use rsc_client::consumer::{self, ConsumerBuilder, Receiver, ShardHealth};
use tokio::time::timeout;

use crate::batch::{GroupName, Received, Work};
use crate::callbacks::{Call, Calls};
use crate::error::Failure;
use crate::exit::ExitDelay;
use crate::lifecycle::{Lifecycle, StopSignal};
use crate::operation::Operation;
use crate::process::{Local, Process};
use crate::settings::Options;

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct Settings {
    stream: String,
    group: String,
    options: Options,
    /// The names of the callbacks that are set.
    callbacks: Vec<String>,
}

impl Settings {
    fn builder(self, calls: &Calls) -> Result<ConsumerBuilder, StartError> {
        let Options { options, caller } = self.options;
        let builder = options.consumer(caller)?.stream(self.stream).group(self.group);
        Ok(calls.rebalances(builder, &self.callbacks))
    }
}

#[pyclass(frozen, module = "rsc._native")]
pub(crate) struct Consumer {
    lifecycle: Local<Lifecycle<Receiver>>,
    calls: Local<Calls>,
    name: Arc<GroupName>,
}

/// Keeps a stopped consumer alive until its stuck handlers have returned, or the exit has cancelled them.
async fn stay_until_terminated(consumer: consumer::Consumer, _exit_delay: ExitDelay) {
    let _ = consumer.terminated().await;
}

fn closed() -> Failure {
    Failure::new("ClosedError", "the consumer is stopped")
}

impl Consumer {
    /// Runs `receive` once the consumer has started. It gives `None` if the consumer is stopping.
    fn receive_with<R>(
        &self,
        receive: impl FnOnce(Receiver) -> R + Send + 'static,
    ) -> Result<Operation, Failure>
    where
        R: Future<Output = Option<Vec<Work>>> + Send,
    {
        let mut lifecycle = self.lifecycle.get()?.clone();
        let process = self.lifecycle.process;
        let name = Arc::clone(&self.name);
        Ok(Operation::poll_or_spawn(process, async move {
            let receiver = lifecycle.started().await?.ok_or_else(closed)?;
            let work = receive(receiver.clone()).await;
            if work.is_none() && !lifecycle.is_stopping() {
                receiver.consumer().terminated().await?;
            }
            Ok(Received { process, name, work: work.ok_or_else(closed)? })
        }))
    }
}

#[pymethods]
impl Consumer {
    #[new]
    fn new(py: Python<'_>, settings: Settings) -> PyResult<Self> {
        let process = Process::get(py)?;
        let calls = Calls::new(process);
        let name = Arc::new(GroupName { stream: settings.stream.clone(), group: settings.group.clone() });
        let forwarded = calls.clone();
        // The builder draws the member ID. On this thread, forked siblings would draw the same one.
        let start = move |stop: StopSignal| async move {
            let created = Arc::new(OnceLock::new());
            let own_created = Arc::clone(&created);
            let builder = settings.builder(&forwarded)?.on_created(move |receiver| {
                own_created.get_or_init(|| receiver.clone());
            });
            tokio::select! {
                biased;
                receiver = builder.subscribe() => receiver.map(Some),
                () = stop.wait() => Ok(created.get().cloned()),
            }
        };
        let lifecycle = Lifecycle::spawn(process, start, move |receiver, stop| async move {
            let consumer = receiver.consumer();
            let exit_delay = process.exit.delay();
            tokio::select! {
                () = stop.wait() => {}
                _ = consumer.terminated() => {}
            }
            let report = consumer.stop().await;
            tokio::select! {
                biased;
                result = consumer.terminated() => result?,
                () = ready(()) => drop(tokio::spawn(stay_until_terminated(consumer.clone(), exit_delay))),
            }
            Ok(report)
        });
        Ok(Consumer { lifecycle: Local::new(process, lifecycle), calls: Local::new(process, calls), name })
    }

    fn has_failed(&self) -> Result<bool, Failure> {
        Ok(self.lifecycle.get()?.has_failed())
    }

    fn started(&self) -> Result<Operation, Failure> {
        let mut lifecycle = self.lifecycle.get()?.clone();
        let started = async move { Ok(lifecycle.started().await?.is_some()) };
        Ok(Operation::poll_or_spawn(self.lifecycle.process, started))
    }

    /// Gives no batches after `seconds`. Python's own timers stop in a test that freezes time.
    fn receive(&self, max: usize, in_order: bool, seconds: f64) -> Result<Operation, Failure> {
        let limit = Duration::try_from_secs_f64(seconds.max(0.0)).unwrap_or(Duration::MAX);
        self.receive_with(move |receiver| async move {
            let receiving = async {
                if in_order { receiver.receive_in_order(max).await } else { receiver.receive(max).await }
            };
            let Ok(deliveries) = timeout(limit, receiving).await else { return Some(Vec::new()) };
            Some(deliveries?.into_iter().map(Work::Pulled).collect())
        })
    }

    fn receive_for_handler(&self, max: usize, concurrency: u32, per_key: bool) -> Result<Operation, Failure> {
        self.receive_with(move |receiver| async move {
            let call = receiver.receive_call(max, concurrency, per_key).await?;
            Some(vec![Work::Handler(call)])
        })
    }

    fn replaced_calls_exceed(&self, count: u64) -> Result<Operation, Failure> {
        let mut lifecycle = self.lifecycle.get()?.clone();
        Ok(Operation::spawn(self.lifecycle.process, async move {
            let Ok(Some(receiver)) = lifecycle.started().await else { return Ok(false) };
            tokio::select! {
                biased;
                _ = lifecycle.stopped() => Ok(false),
                () = receiver.replaced_calls_exceed(count) => Ok(true),
            }
        }))
    }

    fn calls_available(&self) -> Result<Operation, Failure> {
        let mut lifecycle = self.lifecycle.get()?.clone();
        let calls = self.calls.get()?.clone();
        Ok(Operation::spawn(self.lifecycle.process, async move {
            tokio::select! {
                biased;
                () = calls.available() => Ok(true),
                _ = lifecycle.stopped() => Ok(false),
            }
        }))
    }

    fn take_calls(&self) -> Result<Vec<Call>, Failure> {
        Ok(self.calls.get()?.take())
    }

    fn member_id(&self) -> Result<Option<String>, Failure> {
        Ok(self.lifecycle.get()?.client().map(|receiver| receiver.consumer().member_id().to_owned()))
    }

    fn owned_shards(&self) -> Result<Vec<u32>, Failure> {
        let receiver = self.lifecycle.get()?.client();
        Ok(receiver.map(|receiver| receiver.consumer().owned_shards()).unwrap_or_default())
    }

    fn health(&self) -> Result<Operation, Failure> {
        let receiver = self.lifecycle.get()?.client();
        let fields_of = |shard: ShardHealth| {
            let ShardHealth { stream_key, lag, in_flight, is_stalled, parked, is_at_parked_limit, .. } =
                shard;
            (stream_key, lag, in_flight, is_stalled, parked, is_at_parked_limit)
        };
        Ok(Operation::spawn(self.lifecycle.process, async move {
            let Some(receiver) = receiver else { return Ok(None) };
            let health = receiver.consumer().health().await;
            let is_ok = health.is_ok();
            let description = health.to_string();
            let not_ready_reason = health.member.not_ready_reason();
            let lease_remaining = health.member.lease_remaining.as_secs_f64();
            let shards: Vec<_> = health.shards.into_iter().map(fields_of).collect();
            Ok(Some((not_ready_reason, is_ok, description, lease_remaining, shards)))
        }))
    }

    fn stop(&self) -> Result<(), Failure> {
        let lifecycle = self.lifecycle.get()?;
        lifecycle.stop();
        // Do not hand out another message before the lifecycle's task has run.
        if let Some(receiver) = lifecycle.client() {
            receiver.consumer().begin_stop();
        }
        Ok(())
    }

    fn stopped(&self) -> Result<Operation, Failure> {
        let mut lifecycle = self.lifecycle.get()?.clone();
        Ok(Operation::spawn(self.lifecycle.process, async move {
            let report = lifecycle.stopped().await?;
            Ok((report.drained, report.abandoned, report.unfinished, report.unconfirmed))
        }))
    }
}
