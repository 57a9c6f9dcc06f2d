//! Rebalance callbacks and the dead-letter hook, as requests that Python takes and answers.

use std::sync::Arc;

use parking_lot::Mutex;
use pyo3::prelude::*;
use rsc_client::consumer::{self, BoxError, ConsumerBuilder, Shard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};

use crate::batch::Message;
use crate::error::Failure;
use crate::process::{Local, Process};

/// The index, stream key, fencing token and member ID.
type ShardFields = (u32, String, Option<u64>, String);

#[pyclass(frozen, module = "rsc._native")]
pub(crate) struct Call {
    /// The name of the consumer's argument, such as `on_assigned`.
    #[pyo3(get)]
    name: &'static str,
    argument: Local<Argument>,
    reply: Local<Mutex<Option<Reply>>>,
}

#[derive(Clone, IntoPyObject)]
enum Argument {
    #[pyo3(transparent)]
    Shard(ShardFields),
    #[pyo3(transparent)]
    Message(Message),
}

struct Reply {
    /// Takes the callback's error, if any.
    sender: oneshot::Sender<Option<String>>,
    /// Held until Python has finished, even if the client has stopped waiting.
    _permit: Option<OwnedSemaphorePermit>,
}

#[pymethods]
impl Call {
    fn argument(&self) -> Result<Argument, Failure> {
        self.argument.get().cloned()
    }

    fn is_cancelled(&self) -> Result<bool, Failure> {
        Ok(self.reply.get()?.lock().as_ref().is_none_or(|reply| reply.sender.is_closed()))
    }

    fn finish(&self, error: Option<String>) -> Result<(), Failure> {
        if let Some(reply) = self.reply.get()?.lock().take() {
            let _ = reply.sender.send(error);
        }
        Ok(())
    }
}

/// The calls that Python has not taken yet.
#[derive(Clone)]
pub(crate) struct Calls {
    process: &'static Process,
    queue: watch::Sender<Vec<Call>>,
}

impl Calls {
    pub(crate) fn new(process: &'static Process) -> Self {
        Calls { process, queue: watch::Sender::default() }
    }

    /// Waits until there is a call to take.
    pub(crate) async fn available(&self) {
        let _ = self.queue.subscribe().wait_for(|calls| !calls.is_empty()).await;
    }

    pub(crate) fn take(&self) -> Vec<Call> {
        self.queue.send_replace(Vec::new())
    }

    /// Forwards the rebalance callbacks that are listed in `names`.
    pub(crate) fn rebalances(&self, mut builder: ConsumerBuilder, names: &[String]) -> ConsumerBuilder {
        let forward = |name| {
            let calls = self.clone();
            move |shard: Shard| {
                let calls = calls.clone();
                let token = shard.fencing_token().map(|token| token.0);
                let fields =
                    (shard.index(), shard.stream_key().to_owned(), token, shard.member_id().to_owned());
                // Python logs the error.
                async move { drop(calls.call(name, Argument::Shard(fields), None).await) }
            }
        };
        for name in names {
            builder = match name.as_str() {
                "on_assigned" => builder.on_assigned(forward("on_assigned")),
                "on_revoked" => builder.on_revoked(forward("on_revoked")),
                "on_lost" => builder.on_lost(forward("on_lost")),
                _ => builder,
            };
        }
        builder
    }

    /// Forwards dead letters, at most `concurrency` at a time.
    pub(crate) fn dead_letters(
        &self,
        builder: ConsumerBuilder,
        max: u64,
        concurrency: u32,
    ) -> ConsumerBuilder {
        let calls = self.clone();
        let permits = Arc::new(Semaphore::new(concurrency as usize));
        builder.dead_letters(max, move |message: consumer::Message| {
            let calls = calls.clone();
            let permits = Arc::clone(&permits);
            async move {
                let permit = permits.acquire_owned().await.ok();
                let message = Message::new(calls.process, message, Arc::default());
                calls.call("on_dead_letter", Argument::Message(message), permit).await
            }
        })
    }

    async fn call(
        &self,
        name: &'static str,
        argument: Argument,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<(), BoxError> {
        let (sender, receiver) = oneshot::channel();
        let reply = Local::new(self.process, Mutex::new(Some(Reply { sender, _permit: permit })));
        let argument = Local::new(self.process, argument);
        self.queue.send_modify(|calls| calls.push(Call { name, argument, reply }));
        match receiver.await {
            Ok(None) => Ok(()),
            Ok(Some(error)) => Err(error.into()),
            Err(_) => Err("the callback did not finish".into()),
        }
    }
}
