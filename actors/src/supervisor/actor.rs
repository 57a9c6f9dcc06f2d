//! The supervisor actor.

use std::sync::Arc;

use actix::dev::channel::AddressReceiver;
use actix::{Actor, ActorContext, ActorFutureExt, AsyncContext, Context, Handler, WrapFuture};
use tokio::sync::oneshot;

use super::discovery::{IndexRefresh, VersionPoll};
use super::spawn::restart_if_crashed;
use super::tombstones::TombstoneRemoval;
use crate::group::shared::Shared;
use crate::handle::message::ActorEnded;
use crate::metrics;
use crate::runtime::{Job, Jobs, job};

/// Discovers groups, restarts crashed group actors and manages terminating mode.
///
/// No handler waits. Whatever takes time is a spawned future, so a slow Redis delays no message.
pub(super) struct Supervisor {
    shared: Arc<Shared>,
    jobs: Jobs,
}

/// Puts the instance into terminating mode (protocol: "Shutdown").
#[derive(actix::Message)]
#[rtype(result = "()")]
pub(super) struct Terminate {
    /// Answered when the group actors and the admin operations have ended.
    ///
    /// This is not an actix response, because actix skips a message whose sender has stopped waiting.
    pub(super) ended: oneshot::Sender<()>,
}

impl Supervisor {
    /// Starts the supervisor on the first arbiter. `mailbox` belongs to [`Shared::supervisor`].
    pub(super) fn spawn(shared: Arc<Shared>, jobs: Jobs, mailbox: AddressReceiver<Self>) {
        let arbiter = shared.runtime.arbiters.arbiter(0);
        arbiter.spawn_fn(move || drop(Context::with_receiver(mailbox).run(Supervisor { shared, jobs })));
    }

    /// Repeats `job` until the shutdown starts. A pass that outlasts the supervisor is cancelled.
    fn start_job(&self, job: impl Job, ctx: &mut Context<Self>) {
        let passes = job::repeat(job, self.shared.runtime.shutdown.terminating());
        ctx.spawn(passes.into_actor(self));
    }
}

impl Actor for Supervisor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        if self.jobs == Jobs::Periodic {
            self.start_job(IndexRefresh::new(Arc::clone(&self.shared)), ctx);
            self.start_job(VersionPoll { shared: Arc::clone(&self.shared) }, ctx);
            self.start_job(TombstoneRemoval { store: Arc::clone(&self.shared.storage.store) }, ctx);
        }
    }
}

impl Handler<ActorEnded> for Supervisor {
    type Result = ();

    fn handle(&mut self, ended: ActorEnded, _: &mut Self::Context) {
        // Also in terminating mode, because only an actor rejects the requests in its inbox.
        restart_if_crashed(&self.shared, &ended);
    }
}

impl Handler<Terminate> for Supervisor {
    type Result = ();

    fn handle(&mut self, Terminate { ended }: Terminate, ctx: &mut Self::Context) {
        let Shared { runtime, registry, .. } = &*self.shared;
        if runtime.shutdown.start() {
            metrics::terminating();
            tracing::info!("terminating; waiting for running transactions");
            // Wake the actors so that they notice the shutdown.
            for group in registry.groups() {
                registry.request_tick(&group);
            }
        }
        ctx.spawn(runtime.shutdown.finished().into_actor(self).map(|(), _, ctx| {
            // The sender may have stopped waiting.
            let _ = ended.send(());
            ctx.stop();
        }));
    }
}
