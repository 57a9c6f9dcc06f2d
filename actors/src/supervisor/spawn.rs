//! Starts and restarts group actors.

use std::sync::Arc;

use rsc_protocol::GroupKey;

use crate::group::actor::GroupActor;
use crate::group::shared::Shared;
use crate::handle::inbox::Inbox;
use crate::handle::message::ActorEnded;
use crate::handle::registry::GroupHandle;
use crate::metrics;

/// Returns the actor of an existing group, starting it if necessary.
pub(crate) fn ensure_actor(shared: &Arc<Shared>, group: &GroupKey) -> GroupHandle {
    shared.registry.get_or_start(group, || {
        let handle = GroupHandle {
            inbox: Arc::new(Inbox::new(shared.storage.settings.inbox_capacity)),
            status: Arc::default(),
            worker: shared.runtime.arbiters.next(),
            generation: 0,
        };
        GroupActor::spawn(Arc::clone(shared), group.clone(), handle.clone());
        handle
    })
}

/// Replaces an actor that ended without closing its inbox, which means that it panicked.
///
/// The new actor inherits the inbox and reloads everything else. `actix::Supervisor` is not used
/// because it restarts the same, possibly inconsistent, actor value.
pub(super) fn restart_if_crashed(shared: &Arc<Shared>, ended: &ActorEnded) {
    let group = &ended.group;
    let Some(mut handle) = shared.registry.get_mut(group) else { return };
    if handle.generation != ended.generation || handle.inbox.is_closed() {
        return;
    }
    handle.generation += 1;
    let mut stats = handle.status.stats();
    stats.restarts += 1;
    stats.in_txn = false;
    drop(stats);
    metrics::restarted();
    tracing::error!(%group, "group actor crashed; restarting");
    GroupActor::spawn(Arc::clone(shared), group.clone(), handle.clone());
}
