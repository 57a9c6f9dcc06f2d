//! The supervisor actor.

use std::sync::Arc;

use actix::{Actor, ActorContext, ActorFutureExt, AsyncContext, Context, Handler, WrapFuture};
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::spawn::restart_if_crashed;
use crate::group::shared::Shared;
use crate::handle::message::ActorEnded;

/// Restarts crashed group actors.
pub(crate) struct Supervisor {
    shared: Arc<Shared>,
    _shutdown_guard: TaskTrackerToken,
}

impl Supervisor {
    pub(crate) fn spawn(shared: &Arc<Shared>) {
        let runtime = &shared.runtime;
        let actor = Self { shared: Arc::clone(shared), _shutdown_guard: runtime.shutdown.guard() };
        shared
            .supervisor
            .get_or_init(|| Self::start_in_arbiter(&runtime.arbiters.arbiter(0), |_| actor).recipient());
    }
}

impl Actor for Supervisor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        let shutdown = &self.shared.runtime.shutdown;
        if shutdown.is_terminating() {
            return ctx.stop();
        }
        ctx.spawn(shutdown.terminating().into_actor(self).map(|(), _, ctx| ctx.stop()));
    }
}

impl Handler<ActorEnded> for Supervisor {
    type Result = ();

    fn handle(&mut self, ended: ActorEnded, _: &mut Self::Context) {
        if !self.shared.runtime.shutdown.is_terminating() {
            restart_if_crashed(&self.shared, ended);
        }
    }
}
