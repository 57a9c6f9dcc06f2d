//! Rebalance callbacks, as requests that Python takes and answers.

use parking_lot::Mutex;
use pyo3::prelude::*;
use rsc_client::consumer::{ConsumerBuilder, Shard};
use tokio::sync::{oneshot, watch};

use crate::error::Failure;
use crate::process::{Local, Process};

/// The index, stream key, fencing token and member ID.
type ShardFields = (u32, String, Option<u64>, String);

#[pyclass(frozen, module = "rsc._native")]
pub(crate) struct Call {
    /// The name of the consumer's argument, such as `on_assigned`.
    #[pyo3(get)]
    name: &'static str,
    #[pyo3(get)]
    shard: ShardFields,
    reply: Local<Mutex<Option<oneshot::Sender<()>>>>,
}

#[pymethods]
impl Call {
    fn is_cancelled(&self) -> Result<bool, Failure> {
        Ok(self.reply.get()?.lock().as_ref().is_none_or(oneshot::Sender::is_closed))
    }

    fn finish(&self) -> Result<(), Failure> {
        if let Some(reply) = self.reply.get()?.lock().take() {
            let _ = reply.send(());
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
                async move { calls.call(name, fields).await }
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

    /// Waits until Python has run the callback, or has ended. Python logs its error.
    async fn call(&self, name: &'static str, shard: ShardFields) {
        let (sender, receiver) = oneshot::channel();
        let reply = Local::new(self.process, Mutex::new(Some(sender)));
        self.queue.send_modify(|calls| calls.push(Call { name, shard, reply }));
        tokio::select! {
            _ = receiver => {}
            () = self.process.exit.delay().python_ended() => {}
        }
    }
}
