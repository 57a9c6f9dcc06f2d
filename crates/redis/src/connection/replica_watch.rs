//! Keeps the [in-sync replicas](super::in_sync) of a master behind sentinels current.
//!
//! Only the sender of [rounds](super::replication) calls this, on the rounds' connection. Replies
//! thus apply in order, and a late one from a former master cannot replace the new master's set.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::in_sync::{InSyncReplicas, MasterInfo};
use super::reconnect::{Connection, MasterResolver, Reply};
use crate::values::text;

/// Applies the master's replies to the set of its in-sync replicas.
#[derive(Debug)]
pub(super) struct ReplicaWatch {
    sentinels: Arc<dyn MasterResolver>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    replicas: InSyncReplicas,
    is_started: bool,
    /// The [generation](Connection::generation) of the connection at the latest refresh.
    refreshed_generation: u64,
    /// Limits the warning to one.
    is_info_denied: bool,
}

impl ReplicaWatch {
    pub(super) fn new(sentinels: Arc<dyn MasterResolver>) -> Self {
        ReplicaWatch { sentinels, state: Mutex::default() }
    }

    pub(super) fn is_started(&self) -> bool {
        self.state.lock().is_started
    }

    /// Asks the sentinels for the replicas, because a failover may already have taken one from the master.
    pub(super) async fn start(&self) {
        let initial_count = self.sentinels.running_replicas().await.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot list the replicas; a failover that is running can lose writes");
            0
        });
        let mut state = self.state.lock();
        state.replicas = InSyncReplicas::new(initial_count);
        state.is_started = true;
    }

    /// Returns whether `connection` has been reopened since the latest refresh, possibly to a new master.
    pub(super) fn is_outdated(&self, connection: &Connection) -> bool {
        self.state.lock().refreshed_generation != connection.generation()
    }

    /// Asks the master for its replicas. A failure changes nothing.
    pub(super) async fn refresh(&self, connection: &Arc<Connection>) {
        let sent_at = Instant::now();
        let deadline = sent_at + connection.connect_timeout();
        if let Ok(mut replies) = connection.pipeline(&[MasterInfo::command()], deadline).await
            && let Some(reply) = replies.pop()
        {
            self.observe(reply, sent_at);
            self.state.lock().refreshed_generation = connection.generation();
        }
    }

    /// Applies the reply to a [`MasterInfo::command`] that was sent at `sent_at`.
    pub(super) fn observe(&self, reply: Reply, sent_at: Instant) {
        let mut state = self.state.lock();
        match reply {
            Ok(value) => {
                state.is_info_denied = false;
                if let Some(info) = text(value).ok().as_deref().and_then(MasterInfo::parse) {
                    state.replicas.observe(&info, sent_at, Instant::now());
                }
            }
            Err(error) if error.is_command_unavailable() && !state.is_info_denied => {
                tracing::warn!(%error, "INFO is denied; a planned failover can lose confirmed writes");
                state.is_info_denied = true;
                state.replicas = InSyncReplicas::default();
            }
            Err(_) => {}
        }
    }

    /// Returns the number of replicas that must have confirmed the writes before the latest reply.
    pub(super) fn required(&self) -> u32 {
        u32::try_from(self.state.lock().replicas.required()).unwrap_or(u32::MAX)
    }
}
