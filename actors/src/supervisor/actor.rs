//! The supervisor actor.

use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, ActorContext, ActorFutureExt, AsyncContext, Context, Handler, WrapFuture};
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::discovery;
use super::spawn::restart_if_crashed;
use crate::group::grace::version_poll_interval;
use crate::message::ActorEnded;
use crate::metrics;
use crate::services::Services;

const TOMBSTONE_CHECK_INTERVAL: Duration = Duration::from_secs(600);

/// Restarts crashed group actors and schedules the periodic [`discovery`](super::discovery) jobs.
///
/// Each job runs in its own task, so a panic in it does not stop the supervisor.
pub(crate) struct Supervisor {
    services: Arc<Services>,
    _shutdown_guard: TaskTrackerToken,
}

impl Supervisor {
    pub(crate) fn spawn(services: &Arc<Services>) {
        let runtime = &services.runtime;
        let actor = Self { services: Arc::clone(services), _shutdown_guard: runtime.shutdown.guard() };
        services
            .supervisor
            .get_or_init(|| Self::start_in_arbiter(&runtime.arbiters.arbiter(0), |_| actor).recipient());
    }

    fn refresh_index(&mut self, ctx: &mut Context<Self>) {
        let job = actix_rt::spawn(discovery::refresh_index(Arc::clone(&self.services)));
        ctx.spawn(job.into_actor(self).map(|result, actor, ctx| {
            metrics::index_refreshed(matches!(result, Ok(Ok(()))));
            #[cfg(test)]
            actor.services.hooks.after_index_refresh();
            match result {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::warn!(%error, "failed to read the group index"),
                Err(error) => tracing::error!(%error, "index refresh panicked"),
            }
            ctx.run_later(actor.services.settings.index_refresh_interval, Self::refresh_index);
        }));
    }

    fn remove_tombstones(&mut self, ctx: &mut Context<Self>) {
        let services = Arc::clone(&self.services);
        let job = async move { services.store.remove_expired_tombstones().await };
        ctx.spawn(job.into_actor(self).map(|result, _, ctx| {
            if let Err(error) = result {
                tracing::warn!(%error, "failed to remove expired tombstones");
            }
            ctx.run_later(TOMBSTONE_CHECK_INTERVAL, Self::remove_tombstones);
        }));
    }

    fn poll_versions(&mut self, ctx: &mut Context<Self>) {
        let job = actix_rt::spawn(discovery::poll_active_groups(Arc::clone(&self.services)));
        ctx.spawn(job.into_actor(self).map(|result, actor, ctx| {
            if let Err(error) = result {
                tracing::error!(%error, "version poll panicked");
            }
            ctx.run_later(
                version_poll_interval(actor.services.settings.shortest_lease()),
                Self::poll_versions,
            );
        }));
    }
}

impl Actor for Supervisor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        let shutdown = &self.services.runtime.shutdown;
        if shutdown.is_terminating() {
            return ctx.stop();
        }
        ctx.spawn(shutdown.terminating().into_actor(self).map(|(), _, ctx| ctx.stop()));
        ctx.run_later(version_poll_interval(self.services.settings.shortest_lease()), Self::poll_versions);
        ctx.run_later(TOMBSTONE_CHECK_INTERVAL, Self::remove_tombstones);
        self.refresh_index(ctx);
    }
}

impl Handler<ActorEnded> for Supervisor {
    type Result = ();

    fn handle(&mut self, ended: ActorEnded, _: &mut Self::Context) {
        if !self.services.runtime.shutdown.is_terminating() {
            restart_if_crashed(&self.services, ended);
        }
    }
}
