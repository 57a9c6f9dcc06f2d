//! Gathers the evidence that ends a doubt about a master, or finds the master that has replaced it.

use std::sync::Arc;

use tokio::time::Instant;

use super::ReplicaWatch;
use crate::connection::hello::Listener;
use crate::connection::in_sync::ReplicaSet;
use crate::connection::master_info::MasterInfo;
use crate::connection::reconnect::{Connection, Peer};
use crate::connection::witness::Witness;
use crate::error::CommandError;
use crate::values::text;

/// The state that the polling task keeps from one step of a doubt to the next.
#[derive(Debug, Default)]
pub(crate) enum Inquiry {
    #[default]
    Idle,
    Listening(Box<Listener>),
    /// The server has refused the subscription, so it is not tried again during this doubt.
    Refused,
}

impl ReplicaWatch {
    /// Takes one step of the inquiry about the master at the other end of `connection`.
    ///
    /// While all replicas are in sync, this sends nothing.
    pub(crate) async fn inquire(&self, inquiry: &mut Inquiry, connection: &Connection) {
        let asked_at = Instant::now();
        let (is_in_doubt, needs_witness, needs_rankings) = {
            let in_sync = &self.state.lock().in_sync;
            let needs_rankings = in_sync.replicas().is_some_and(ReplicaSet::depends_on_ranking);
            (in_sync.is_in_doubt(), in_sync.needs_witness(asked_at), needs_rankings)
        };
        if let Witness::Sentinels(sentinels) = &self.witness {
            if needs_rankings {
                // After a failure, the last rankings are the best there are.
                let _ = sentinels.refresh_rankings().await;
            }
            self.state.lock().in_sync.rank(sentinels.rankings());
        }
        if !is_in_doubt {
            *inquiry = Inquiry::Idle;
            return;
        }
        let Some(peer) = connection.peer() else { return };
        if matches!(self.witness, Witness::None) {
            tokio::join!(self.scout(connection), self.listen(inquiry, connection, &peer));
        }
        if needs_witness {
            let testimony = self.witness.testify(&peer.endpoint).await;
            let mut state = self.state.lock();
            // What is true of a new master must not release the replicas of the former one, or the reverse.
            if state.refreshed_generation == Some(peer.generation) && state.better_connection.is_none() {
                state.in_sync.hear(testimony, asked_at);
            }
        }
    }

    /// Opens a fresh connection, which a proxy or a moved name may lead to the right master.
    async fn scout(&self, connection: &Connection) {
        let scout = Arc::new(connection.scout());
        let deadline = Instant::now() + scout.connect_timeout();
        let reply = scout.command(&MasterInfo::command(), deadline).await;
        let Some(info) = reply.ok().and_then(|reply| text(reply).ok()) else { return };
        let Some(info) = MasterInfo::parse(&info) else { return };
        let process = scout.last_process();
        let mut state = self.state.lock();
        if state.in_sync.prefers(&info, &process) {
            tracing::info!(address = %connection.target(), "redis master changed");
            state.better_connection = Some(scout);
        }
    }

    /// Passes on what the sentinels have announced, and subscribes unless that has been done at `peer`.
    async fn listen(&self, inquiry: &mut Inquiry, connection: &Connection, peer: &Peer) {
        let run_id = &peer.process.run_id;
        match inquiry {
            Inquiry::Refused => return,
            Inquiry::Idle => {}
            Inquiry::Listening(listener) => {
                let is_at_peer = listener.is_at(run_id);
                let own_address = listener.server_address.clone().ok().filter(|_| is_at_peer);
                let mut state = self.state.lock();
                if state.refreshed_generation == Some(peer.generation) {
                    state.in_sync.overhear(listener.newest(), own_address);
                }
                if is_at_peer {
                    return;
                }
            }
        }
        match Listener::subscribe(connection).await {
            Ok(listener) => *inquiry = Inquiry::Listening(Box::new(listener)),
            Err(CommandError::Rejected(error)) if error.is_command_unavailable() => {
                let hint = "grant this Redis user &__sentinel__:hello +subscribe +client|info";
                tracing::warn!(%error, hint, "SUBSCRIBE is denied; a failover behind a proxy can lose writes");
                *inquiry = Inquiry::Refused;
            }
            Err(error) => tracing::debug!(?error, "cannot subscribe to the sentinels' channel"),
        }
    }
}
