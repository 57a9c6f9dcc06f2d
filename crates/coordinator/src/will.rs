//! Commits the end of a member's process (protocol: "Last will").

use std::time::Duration;

use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::{Actors, HeldWill, Request};
use rsc_core::Command;
use rsc_protocol::backoff::Backoff;
use rsc_protocol::will::WillRequest;
use rsc_protocol::{ErrorCode, GroupKey};
use tokio::time::{Instant, sleep};

use crate::Coordinator;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// An incarnation's will. Dropping it cancels it.
pub struct Will {
    actors: Actors,
    held: HeldWill,
    member_id: String,
    instance_id: String,
}

impl Coordinator {
    /// Accepts a will without calling Redis. One of an unknown member or incarnation has no effect.
    ///
    /// # Errors
    /// `FORBIDDEN` if the secret is not the incarnation's, or `COORDINATOR_TERMINATING`.
    pub fn accept_will(&self, group: GroupKey, member_id: String, request: WillRequest) -> Result<Will> {
        if !request.is_authentic() {
            let message = "the will's secret does not belong to its instanceId";
            return Err(CoordinatorError::new(ErrorCode::Forbidden, message));
        }
        if self.is_terminating() {
            return Err(CoordinatorError::terminating());
        }
        let held = self.actors.hold_will(group);
        Ok(Will { actors: self.actors.clone(), held, member_id, instance_id: request.instance_id })
    }
}

impl Will {
    /// Frees the incarnation's shards. The caller must know that its process has ended.
    ///
    /// Retries for one lease, after which the member expires anyway.
    pub async fn execute(self) {
        let Will { actors, held, member_id, instance_id } = self;
        let group = held.group();
        let command = Command::ProcessEnded { member_id: member_id.clone(), instance_id };
        let deadline = Instant::now() + actors.catalog().storage.settings.lease();
        let mut backoff = RETRY_BACKOFF;
        while let Err(error) = actors.submit(group, Request::Command(command.clone())).await {
            if error.code == ErrorCode::GroupNotFound {
                return;
            }
            if error.code == ErrorCode::CoordinatorTerminating || Instant::now() >= deadline {
                tracing::warn!(%group, member_id, %error, "failed to execute a will; the lease applies");
                return;
            }
            sleep(backoff.next_delay()).await;
        }
    }
}
