//! One run of a consumer, as the coordinator knows it.

use std::sync::atomic::{AtomicBool, Ordering};

use rsc_protocol::will::instance_id_of;
use rsc_protocol::{HeartbeatEpoch, HeartbeatRequest, HeartbeatResponse, RevokingReport, Status};
use tokio::sync::watch;

/// The state that a consumer's heartbeats and its will share. It stays the same when the consumer
/// leaves its group and joins again.
pub(crate) struct Incarnation {
    pub(crate) instance_id: String,
    /// Proves that a will is this incarnation's.
    pub(crate) secret: String,
    /// Whether a coordinator holds the will.
    pub(crate) has_will: AtomicBool,
    /// Whether the coordinator may be keeping shards from other members for us.
    may_own_shards: AtomicBool,
    /// Changes with every `OK` that keeps the member in its group.
    confirmations: watch::Sender<()>,
}

impl Incarnation {
    /// Call it on a new thread, because a forked thread would repeat its parent's random numbers.
    pub(crate) fn new() -> Self {
        let secret = uuid::Uuid::new_v4().simple().to_string();
        Incarnation {
            instance_id: instance_id_of(&secret),
            secret,
            has_will: AtomicBool::new(false),
            may_own_shards: AtomicBool::new(false),
            confirmations: watch::Sender::new(()),
        }
    }

    pub(crate) fn confirmations(&self) -> watch::Receiver<()> {
        self.confirmations.subscribe()
    }

    pub(crate) fn may_own_shards(&self) -> bool {
        self.may_own_shards.load(Ordering::Relaxed)
    }

    pub(crate) fn on_request(&self, request: &mut HeartbeatRequest) {
        request.has_will = self.has_will.load(Ordering::Relaxed).then_some(true);
        self.may_own_shards.store(true, Ordering::Relaxed);
    }

    pub(crate) fn on_response(&self, request: &HeartbeatRequest, response: &HeartbeatResponse) {
        if response.status != Status::Ok {
            return;
        }
        if request.member_epoch != HeartbeatEpoch::LEAVE {
            self.confirmations.send_replace(());
        } else if request.owned_shards.is_empty()
            && request.revoking_shards.iter().all(RevokingReport::is_finished)
        {
            self.may_own_shards.store(false, Ordering::Relaxed);
        }
    }
}
