//! Routes a request to its group's actor.

use std::sync::Arc;

use rsc_protocol::GroupKey;

use crate::error::{Absence, CoordinatorError, TxnError};
use crate::handle::inbox::{CloseReason, PushError};
use crate::message::{Reply, Request, count_reply};
use crate::query::presence::{Presence, presence};
use crate::services::Services;
use crate::supervisor::spawn::ensure_actor;

/// Limits retries when the actor stops between the lookup and the push.
const MAX_ATTEMPTS: usize = 4;

/// Queues `request` for the group's actor and waits for the reply.
///
/// Starts an actor only if the group exists, so requests for arbitrary names use no memory.
pub(crate) async fn submit(services: &Arc<Services>, group: &GroupKey, mut request: Request) -> Reply {
    let (settings, shutdown) = (&services.settings, &services.runtime.shutdown);
    let reject = |error| count_reply(Err(error));
    let in_doubt = request.in_doubt(group);
    for _ in 0..MAX_ATTEMPTS {
        if shutdown.is_terminating() {
            return reject(CoordinatorError::terminating());
        }
        let handle = match services.registry.get(group) {
            Some(handle) => handle,
            // Boxed to keep this future small in the common case.
            None => match Box::pin(presence(services, group)).await {
                Ok(Presence::Healthy(..) | Presence::Unhealthy(_)) => ensure_actor(services, group),
                Ok(Presence::Absent(reason)) => return reply_absent(services, group, &request, reason),
                Err(error) => return reject(error),
            },
        };
        match handle.inbox.push(request) {
            Ok(reply) => {
                return reply.await.unwrap_or_else(|_actor_crashed| {
                    let error = match shutdown.is_terminating() {
                        true => CoordinatorError::terminating(),
                        false => CoordinatorError::internal(),
                    };
                    Err(error.with_in_doubt(in_doubt))
                });
            }
            Err(PushError::Full) => {
                return reject(CoordinatorError::overloaded(group, settings.mailbox_capacity));
            }
            Err(PushError::Closed(CloseReason::Terminating, _)) => {
                return reject(CoordinatorError::terminating());
            }
            Err(PushError::Closed(CloseReason::GroupAbsent, returned)) => {
                services.registry.remove(group, &handle.inbox);
                request = returned;
            }
        }
    }
    reject(CoordinatorError::busy(group))
}

fn reply_absent(services: &Services, group: &GroupKey, request: &Request, reason: Absence) -> Reply {
    if reason != Absence::Deleted
        && let Some(heartbeat) = request.as_heartbeat()
    {
        services.health.orphaned_leases.track(group, heartbeat, services.settings.lease());
    }
    count_reply(request.error_reply(&TxnError::Absent(reason), group, &services.settings.timing))
}
