//! The supervisor: finds groups in the index, lets go of deleted ones, puts forgotten ones back, and replaces
//! actors that crashed.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Instant;

use actix::{Actor, ActorContext, ActorFutureExt, Addr, AsyncContext, Context, Handler, Message, WrapFuture};
use futures_util::StreamExt;
use rsc_core::{LoadError, is_successor};
use rsc_protocol::GroupKey;
use rsc_store::{ReadResult, StoreError};

use crate::gate::Running;
use crate::index::{IndexEntry, candidates, resolve};
use crate::meter;
use crate::service_watch::version_poll_interval;
use crate::shared::Services;

/// Reads of the store that one pass makes at a time.
const MAX_CONCURRENT_READS: usize = 8;

/// The way to the supervisor, which starts after what it supervises.
#[derive(Default)]
pub(crate) struct SupervisorLink(OnceLock<Addr<Supervisor>>);

impl SupervisorLink {
    fn send<M>(&self, message: M)
    where
        M: Message + Send + 'static,
        M::Result: Send,
        Supervisor: Handler<M>,
    {
        if let Some(supervisor) = self.0.get() {
            supervisor.do_send(message);
        }
    }

    /// Ends the supervisor.
    pub(crate) fn stop(&self) {
        self.send(Stop);
    }
}

/// Tells the supervisor that an actor has ended. One that had not closed its inbox panicked: an actix actor
/// ends silently then, and actix' own `Supervisor` would go on with the same, broken value.
pub(crate) struct EndNotice {
    services: Weak<Services>,
    group: GroupKey,
    generation: u64,
}

impl EndNotice {
    pub(crate) fn new(services: &Arc<Services>, group: GroupKey, generation: u64) -> Self {
        EndNotice { services: Arc::downgrade(services), group, generation }
    }
}

impl Drop for EndNotice {
    fn drop(&mut self) {
        if let Some(services) = self.services.upgrade() {
            let (group, generation) = (self.group.clone(), self.generation);
            services.supervisor.send(ActorEnded { group, generation });
        }
    }
}

#[derive(Message)]
#[rtype(result = "()")]
struct ActorEnded {
    group: GroupKey,
    generation: u64,
}

#[derive(Message)]
#[rtype(result = "()")]
struct Stop;

/// The supervisor actor.
pub(crate) struct Supervisor {
    services: Arc<Services>,
    refreshing: bool,
    _running: Running,
}

impl Supervisor {
    /// Starts the supervisor on an arbiter of the pool.
    pub(crate) fn start_on(services: &Arc<Services>) {
        let running = services.shutdown.count();
        let mine = Arc::clone(services);
        let address = Supervisor::start_in_arbiter(&services.arbiters.arbiter(0), move |_| Supervisor {
            services: mine,
            refreshing: false,
            _running: running,
        });
        // Set once: a coordinator has one supervisor.
        let _already = services.supervisor.0.set(address);
    }

    /// One pass over the index. It runs as a task of its own, so that whatever goes wrong in it is not the
    /// end of the supervisor.
    fn refresh(&mut self, ctx: &mut Context<Self>) {
        if self.refreshing || self.services.shutdown.is_terminating() {
            return;
        }
        self.refreshing = true;
        let pass = actix_rt::spawn(refresh(Arc::clone(&self.services)));
        ctx.spawn(pass.into_actor(self).map(|result, actor, ctx| {
            actor.refreshing = false;
            let succeeded = matches!(result, Ok(Ok(())));
            meter::index_refreshed(succeeded);
            #[cfg(test)]
            actor.services.hooks.after_index_refresh();
            match result {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::warn!(%error, "could not read the index of groups"),
                Err(error) => tracing::error!(%error, "a pass over the index panicked"),
            }
            let interval = actor.services.settings.index_refresh_interval;
            ctx.run_later(interval, Supervisor::refresh);
        }));
    }

    /// One look at the groups that had members when their actors last looked, as a task of its own too.
    fn look(&mut self, ctx: &mut Context<Self>) {
        if self.services.shutdown.is_terminating() {
            return;
        }
        let services = Arc::clone(&self.services);
        let pass = actix_rt::spawn(async move {
            let has_members = |group: &GroupKey| {
                services.registry.get(group).is_some_and(|handle| handle.status.stats().has_members)
            };
            look(&services, services.registry.groups().into_iter().filter(has_members)).await;
        });
        ctx.spawn(pass.into_actor(self).map(|result, actor, ctx| {
            if let Err(error) = result {
                tracing::error!(%error, "a look at the groups panicked");
            }
            ctx.run_later(version_poll_interval(actor.services.lease()), Supervisor::look);
        }));
    }
}

impl Actor for Supervisor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        if self.services.shutdown.is_terminating() {
            return ctx.stop();
        }
        self.refresh(ctx);
        ctx.run_later(version_poll_interval(self.services.lease()), Supervisor::look);
    }
}

impl Handler<ActorEnded> for Supervisor {
    type Result = ();

    fn handle(&mut self, ActorEnded { group, generation }: ActorEnded, _: &mut Self::Context) {
        if !self.services.shutdown.is_terminating() {
            self.services.registry.restart_if_crashed(&self.services, &group, generation);
        }
    }
}

impl Handler<Stop> for Supervisor {
    type Result = ();

    fn handle(&mut self, _: Stop, ctx: &mut Self::Context) {
        ctx.stop();
    }
}

async fn refresh(services: Arc<Services>) -> Result<(), StoreError> {
    let entries = services.store.index().await?;
    let indexed: std::collections::BTreeSet<GroupKey> =
        entries.iter().flat_map(|entry| candidates(entry)).collect();
    let new = entries
        .iter()
        .filter(|entry| !candidates(entry).iter().any(|group| services.registry.contains(group)));
    futures_util::stream::iter(new)
        .for_each_concurrent(MAX_CONCURRENT_READS, |entry| discover(&services, entry))
        .await;
    let forgotten = services.registry.groups().into_iter().filter(|group| !indexed.contains(group));
    futures_util::stream::iter(forgotten)
        .for_each_concurrent(MAX_CONCURRENT_READS, |group| {
            let services = Arc::clone(&services);
            async move { recall(&services, &group).await }
        })
        .await;
    look(&services, services.registry.groups().into_iter().filter(|group| indexed.contains(group))).await;
    Ok(())
}

/// Looks at what others have recorded in these groups since this instance last did.
async fn look(services: &Arc<Services>, groups: impl Iterator<Item = GroupKey>) {
    futures_util::stream::iter(groups)
        .for_each_concurrent(MAX_CONCURRENT_READS, |group| {
            let services = Arc::clone(services);
            async move { look_at(&services, &group).await }
        })
        .await;
}

/// If the instance that serves a group dies and nobody speaks, this one must know what time alone has to do, that a
/// migration is under way, and what Redis had before it lost writes. A structural change wakes the actor; that
/// leases were renewed is only remembered.
async fn look_at(services: &Arc<Services>, group: &GroupKey) {
    let Some(handle) = services.registry.get(group) else { return };
    if handle.status.stats().in_txn {
        return;
    }
    let at = Instant::now();
    let stored = match services.store.read_version(group).await {
        Ok(Some(stored)) => stored,
        // What is missing or cannot be read is found out by who asks.
        Ok(None) => return,
        Err(error) => return tracing::debug!(%group, %error, "could not look whether a group has moved"),
    };
    let mut stats = handle.status.stats();
    let Some(remembered) = stats.last_polled.as_ref().map(|(_, version)| version).or(stats.version.as_ref())
    else {
        // It has never looked itself: there is nothing yet that a change could be told by.
        drop(stats);
        return handle.inbox.request_tick();
    };
    if *remembered == stored {
        return;
    }
    let is_later = is_successor(&stored, remembered);
    let wakes = !is_later || stored.revision != stats.version.as_ref().map_or(0, |version| version.revision);
    if is_later {
        stats.last_polled = Some((at, stored));
    }
    drop(stats);
    if wakes {
        handle.inbox.request_tick();
    }
}

/// An entry of the index without an actor: a group that another instance created, or a phantom.
async fn discover(services: &Arc<Services>, entry: &str) {
    if services.shutdown.is_terminating() {
        return;
    }
    match resolve(services, candidates(entry)).await {
        Ok(IndexEntry::Group { group, .. }) => {
            tracing::info!(%group, "found a group in the index");
            // Loaded once, so that its members expire here too if the instance they talk to has died.
            services.registry.ensure(services, &group).inbox.request_tick();
        }
        Ok(IndexEntry::Deleted { group }) => {
            tracing::info!(%group, "removing a deleted group from the index");
            if let Err(error) = services.store.index_remove(&group).await {
                tracing::warn!(%group, %error, "could not remove it");
            }
        }
        Ok(IndexEntry::Corrupt { .. } | IndexEntry::Missing { .. } | IndexEntry::InvalidKey) => {}
        Err(error) => tracing::warn!(entry, %error, "could not look up an entry of the index"),
    }
}

/// A group with an actor that the index does not name: deleted by another instance, or the index forgot it.
async fn recall(services: &Arc<Services>, group: &GroupKey) {
    let nudge = || {
        if let Some(handle) = services.registry.get(group) {
            handle.inbox.request_tick();
        }
    };
    match services.store.read(group).await {
        Ok(ReadResult::Metadata { fields, .. }) => {
            match rsc_core::load(group, &fields, &services.settings.timing) {
                Ok(_) => match services.store.index_add(group).await {
                    Ok(()) => tracing::info!(%group, "put a group back into the index"),
                    Err(error) => tracing::warn!(%group, %error, "could not put a group back into the index"),
                },
                // Its turn finds out that it is gone.
                Err(LoadError::Collision { .. }) => nudge(),
                Err(_) => {}
            }
        }
        Ok(ReadResult::Missing { tombstone: Some(tombstone), .. }) if tombstone.belongs_to(group) => nudge(),
        // Without a tombstone nobody deleted it: the actor stays and fails closed (protocol 3).
        Ok(ReadResult::Missing { .. } | ReadResult::WrongType { .. }) => {}
        Err(error) => tracing::warn!(%group, %error, "could not look up a group"),
    }
}
