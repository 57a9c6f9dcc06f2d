//! The supervisor actor.

use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, ActorContext, ActorFutureExt, AsyncContext, Context, Handler, WrapFuture};
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::discovery;
use super::spawn::restart_if_crashed;
use crate::group::grace::version_poll_interval;
use crate::group::shared::Shared;
use crate::handle::message::ActorEnded;
use crate::metrics;

const TOMBSTONE_CHECK_INTERVAL: Duration = Duration::from_secs(600);

/// Restarts crashed group actors and schedules the periodic [`discovery`](super::discovery) jobs.
///
/// Each job runs in its own task, so a panic in it does not stop the supervisor.
pub(crate) struct Supervisor {
    shared: Arc<Shared>,
    index_refreshes: usize,
    _shutdown_guard: TaskTrackerToken,
}

impl Supervisor {
    pub(crate) fn spawn(shared: &Arc<Shared>) {
        let runtime = &shared.runtime;
        let actor = Self {
            shared: Arc::clone(shared),
            index_refreshes: 0,
            _shutdown_guard: runtime.shutdown.guard(),
        };
        shared
            .supervisor
            .get_or_init(|| Self::start_in_arbiter(&runtime.arbiters.arbiter(0), |_| actor).recipient());
    }

    fn refresh_index(&mut self, ctx: &mut Context<Self>) {
        let job = actix_rt::spawn(discovery::refresh_index(Arc::clone(&self.shared), self.index_refreshes));
        self.index_refreshes = self.index_refreshes.wrapping_add(1);
        ctx.spawn(job.into_actor(self).map(|result, actor, ctx| {
            metrics::index_refreshed(matches!(result, Ok(Ok(()))));
            if let Some(hooks) = &actor.shared.hooks {
                hooks.after_index_refresh();
            }
            match result {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::warn!(%error, "failed to read the group index"),
                Err(error) => tracing::error!(%error, "index refresh panicked"),
            }
            ctx.run_later(actor.shared.storage.settings.index_refresh_interval, Self::refresh_index);
        }));
    }

    fn remove_tombstones(&mut self, ctx: &mut Context<Self>) {
        let shared = Arc::clone(&self.shared);
        let job = async move { shared.storage.store.remove_expired_tombstones().await };
        ctx.spawn(job.into_actor(self).map(|result, _, ctx| {
            if let Err(error) = result {
                tracing::warn!(%error, "failed to remove expired tombstones");
            }
            ctx.run_later(TOMBSTONE_CHECK_INTERVAL, Self::remove_tombstones);
        }));
    }

    fn poll_versions(&mut self, ctx: &mut Context<Self>) {
        let job = actix_rt::spawn(discovery::poll_active_groups(Arc::clone(&self.shared)));
        ctx.spawn(job.into_actor(self).map(|result, actor, ctx| {
            if let Err(error) = result {
                tracing::error!(%error, "version poll panicked");
            }
            ctx.run_later(
                version_poll_interval(actor.shared.storage.settings.shortest_lease()),
                Self::poll_versions,
            );
        }));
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
        ctx.run_later(
            version_poll_interval(self.shared.storage.settings.shortest_lease()),
            Self::poll_versions,
        );
        ctx.run_later(TOMBSTONE_CHECK_INTERVAL, Self::remove_tombstones);
        self.refresh_index(ctx);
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
