//! The state of one group member, shared by its tasks.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};

use super::shared::Shared;
use crate::consumer::lease::MemberLease;
use crate::consumer::shard::session::{Sessions, ShardSession};
use crate::error::RequestError;
use crate::state::Termination;

/// A message to the member's heartbeat loop.
pub(crate) enum Command {
    Leave,
    /// The session has finished, so its shard can be reported as released.
    Drained(Arc<ShardSession>),
}

/// One unit of concurrency. It owns shards and handles one message at a time.
pub(crate) struct Member {
    pub(crate) shared: Arc<Shared>,
    pub(crate) lease: Arc<MemberLease>,
    pub(crate) sessions: Mutex<Sessions>,
    pub(crate) status: Mutex<MemberStatus>,
    pub(super) wake_worker: Arc<Notify>,
    /// Whether the handler is running.
    pub(super) is_busy: AtomicBool,
    pub(super) termination: watch::Sender<Option<Termination>>,
    commands: mpsc::UnboundedSender<Command>,
}

/// Heartbeat status for health reports.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemberStatus {
    /// The send time of the last successful heartbeat.
    pub(crate) last_success_at: Option<Duration>,
    pub(crate) last_error: Option<String>,
    /// The error that terminated the member, if its credentials were rejected.
    pub(crate) fatal_error: Option<RequestError>,
}

impl Member {
    pub(crate) fn new(shared: &Arc<Shared>, id: String) -> (Arc<Self>, mpsc::UnboundedReceiver<Command>) {
        let (commands, receiver) = mpsc::unbounded_channel();
        let member = Member {
            shared: Arc::clone(shared),
            lease: Arc::new(MemberLease::new(id, shared.context.clock)),
            sessions: Mutex::default(),
            status: Mutex::default(),
            wake_worker: Arc::default(),
            is_busy: AtomicBool::new(false),
            termination: watch::Sender::new(None),
            commands,
        };
        (Arc::new(member), receiver)
    }

    pub(crate) fn id(&self) -> &str {
        &self.lease.member_id
    }

    /// Sends a command to the heartbeat loop, if it is still running.
    pub(crate) fn send(&self, command: Command) {
        let _ = self.commands.send(command);
    }

    pub(super) fn session(&self, shard: u32) -> Option<Arc<ShardSession>> {
        self.sessions.lock().get(shard).cloned()
    }

    pub(crate) fn all_sessions(&self) -> Vec<Arc<ShardSession>> {
        self.sessions.lock().all()
    }

    pub(crate) async fn terminated(&self) -> Termination {
        let mut receiver = self.termination.subscribe();
        let termination = receiver.wait_for(Option::is_some).await;
        termination.ok().and_then(|termination| termination.clone()).unwrap_or(Termination::Left)
    }

    pub(crate) fn is_terminated(&self) -> bool {
        self.termination.borrow().is_some()
    }

    /// Stops all work without notifying the coordinator, as if the process had crashed.
    pub(crate) fn abort(&self) {
        self.lease.set_expiry(None);
        self.all_sessions().iter().for_each(|session| session.abandon());
        self.termination.send_modify(|termination| {
            termination.get_or_insert(Termination::Left);
        });
        self.wake_worker.notify_one();
    }
}
