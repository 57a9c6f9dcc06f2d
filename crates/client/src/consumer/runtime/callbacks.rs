//! Telling the application, on its own runtime.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use futures_util::FutureExt;
use tokio::sync::Notify;

use crate::consumer::options::Shard;
use crate::consumer::shard::session::ShardSession;

tokio::task_local! {
    /// Set while a callback or a handler runs: who waits there for the consumer's end must not be waited for.
    static DETACH: Arc<Notify>;
}

/// What a callback is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RebalanceEvent {
    Assigned,
    Revoked,
    Lost,
}

/// Calls back and waits for the callback's end, or until `given_up` ends.
pub(crate) async fn invoke(
    session: &Arc<ShardSession>,
    event: RebalanceEvent,
    cancelled: impl Future<Output = ()>,
) {
    let core = &session.member.core;
    let callback = match event {
        RebalanceEvent::Assigned => &core.callbacks.assigned,
        RebalanceEvent::Revoked => &core.callbacks.revoked,
        RebalanceEvent::Lost => &core.callbacks.lost,
    };
    let Some(callback) = callback else { return };
    let shard = Shard {
        index: session.index(),
        stream_key: session.key.clone(),
        fencing_token: session.fencing_token(),
        member_id: session.member.id.clone(),
        consumer: core.consumer(),
    };
    let callback = Arc::clone(callback);
    let calling = async move { callback(shard).await };
    let _telling = session.enter_callback(event);
    let mut ended = core.application.spawn(async move {
        match run_detachable(AssertUnwind::new(calling)).await {
            Completion::Finished(Ok(())) | Completion::Detached => true,
            Completion::Finished(Err(_)) => false,
        }
    });
    tokio::select! {
        // An application whose runtime has ended hears nothing any more.
        ended = &mut ended => if !ended.unwrap_or(true) {
            tracing::error!(stream = session.key, ?event, "a callback panicked");
        },
        () = cancelled => {
            // It is dropped at its next `.await`, as a handler is.
            ended.abort();
            tracing::error!(stream = session.key, ?event, "a callback has not ended and is given up");
        }
    }
}

/// How something of the application's ended.
pub(crate) enum Completion<T> {
    /// With this.
    Finished(T),
    /// It waits for the consumer's end, and goes on by itself.
    Detached,
}

/// Runs something of the application's; leaves it to itself as soon as it waits for the consumer's end.
pub(crate) async fn run_detachable<T, F>(future: F) -> Completion<T>
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let detached = Arc::new(Notify::new());
    let mut future: Pin<Box<dyn Future<Output = T> + Send>> =
        Box::pin(DETACH.scope(Arc::clone(&detached), future));
    tokio::select! {
        ended = &mut future => Completion::Finished(ended),
        () = detached.notified() => {
            tokio::spawn(future);
            Completion::Detached
        }
    }
}

/// Whoever calls this inside of a callback or a handler is not waited for any more.
pub(crate) fn detach() {
    let _ = DETACH.try_with(|detached| detached.notify_one());
}

/// A future that turns a panic into an error.
pub(crate) struct AssertUnwind;

impl AssertUnwind {
    #[expect(clippy::new_ret_no_self, reason = "only a name for the future")]
    pub(crate) fn new<F: Future + Send>(
        future: F,
    ) -> impl Future<Output = Result<F::Output, Box<dyn std::any::Any + Send>>> + Send {
        std::panic::AssertUnwindSafe(future).catch_unwind()
    }
}
