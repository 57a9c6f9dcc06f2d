//! A request's way to the group's actor and back.

use std::sync::Arc;

use rsc_protocol::GroupKey;
use tokio::sync::oneshot;

use crate::error::{CoordinatorError, TxnError};
use crate::group::txn::DELETED;
use crate::handle::inbox::{CloseReason, PushError, Reply, Request};
use crate::metrics;
use crate::query::group;
use crate::query::group::Presence;
use crate::runtime::timeout;
use crate::services::Services;

/// How often a request looks for an actor again when the one it found has just ended.
const LOOKS: usize = 4;

/// Hands a request to the group's actor and waits for the answer. An actor is only started for a group that exists:
/// what nobody created leaves nothing behind.
pub(crate) async fn submit(services: &Arc<Services>, group: &GroupKey, request: Request) -> Reply {
    let (reply, answer) = oneshot::channel();
    let (mut request, mut reply) = (request, reply);
    let in_doubt = timeout::of(&request, group);
    for _ in 0..LOOKS {
        if services.shutdown.is_terminating() {
            return refused(CoordinatorError::terminating());
        }
        let handle = match services.registry.get(group) {
            Some(handle) => handle,
            None => match Box::pin(group::presence(services, group)).await {
                Ok(Presence::Healthy(..) | Presence::Unhealthy(_)) => {
                    services.registry.ensure(services, group)
                }
                Ok(Presence::Absent(reason)) => {
                    if reason != DELETED {
                        services.orphaned_leases.track(group, &request, services.lease());
                    }
                    return no_group(services, group, &request, reason);
                }
                Err(error) => return refused(error),
            },
        };
        match handle.inbox.push(request, reply) {
            Ok(()) => {
                // Nobody answers only if the actor crashed in the middle of the turn.
                let crashed = || match services.shutdown.is_terminating() {
                    true => CoordinatorError::terminating(),
                    false => CoordinatorError::internal(),
                };
                return answer.await.unwrap_or_else(|_| Err(crashed().in_doubt(in_doubt.as_deref())));
            }
            Err(PushError::Full) => {
                return refused(CoordinatorError::overloaded(group, services.settings.mailbox_capacity));
            }
            Err(PushError::Closed(CloseReason::Terminating, ..)) => {
                return refused(CoordinatorError::terminating());
            }
            Err(PushError::Closed(CloseReason::GroupAbsent, request_back, reply_back)) => {
                services.registry.remove(group, &handle.inbox);
                (request, reply) = (request_back, reply_back);
            }
        }
    }
    refused(CoordinatorError::busy(group))
}

fn refused(error: CoordinatorError) -> Reply {
    let reply = Err(error);
    metrics::replied(&reply);
    reply
}

fn no_group(services: &Services, group: &GroupKey, request: &Request, reason: &'static str) -> Reply {
    let reply = TxnError::NoGroup(reason).answer(request, group, &services.settings.timing);
    metrics::replied(&reply);
    reply
}
