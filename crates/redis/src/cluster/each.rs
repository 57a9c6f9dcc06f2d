//! Commands about one key that each stand for themselves.

use std::sync::Arc;

use ::redis::{Cmd, Value};

use super::{Cluster, MAX_REDIRECTIONS, is_redirection, key_slot};
use crate::link::{CommandError, Deadlines, ServerError};
use crate::servers::{ConnectionRole, pad_replies};

impl Cluster {
    /// As [`Servers::each`](crate::Servers::each).
    pub(crate) async fn send_independent(
        self: &Arc<Self>,
        role: ConnectionRole,
        key: &str,
        commands: &[Cmd],
        deadlines: Deadlines<'_>,
    ) -> Vec<Result<Value, CommandError>> {
        let slot = key_slot(key);
        let mut outcomes = Vec::with_capacity(commands.len());
        let (mut to, mut asking) = match self.owner(slot, deadlines.deadline()).await {
            Ok(owner) => (owner, false),
            Err(failure) => return vec![Err(failure); commands.len()],
        };
        let mut redirections = 0;
        loop {
            // What is settled is a beginning of the list.
            let remaining = &commands[outcomes.len()..];
            let reply = self.send(&to, asking, role, key, remaining, deadlines).await;
            redirections += 1;
            let unsettled = match reply {
                Ok(replies) => {
                    let settled = replies
                        .iter()
                        .rposition(|reply| !reply.as_ref().is_err_and(is_not_served))
                        .map_or(0, |last| last + 1);
                    let mut results = pad_replies(replies, remaining.len());
                    let left = results.split_off(settled.min(results.len()));
                    outcomes.extend(results);
                    left
                }
                Err(failure) => vec![Err(failure); remaining.len()],
            };
            let action = match unsettled.first() {
                None => return outcomes,
                Some(Err(failure)) if redirections <= MAX_REDIRECTIONS => {
                    self.classify(slot, &to, &Err(failure.clone()))
                }
                Some(_) => super::RetryAction::Done,
            };
            match self.prepare_retry(action, slot, &to, deadlines.deadline()).await {
                Ok(Some(retry)) => {
                    (to, asking) = (retry.to, retry.asking);
                    if retry.waited {
                        redirections = 0;
                    }
                }
                // An error says that it was not sent again: what the first try was answered says no less.
                Ok(None) | Err(_) => {
                    outcomes.extend(unsettled);
                    return outcomes;
                }
            }
        }
    }
}

/// Whether the node did nothing because it is not the one, or not yet.
fn is_not_served(server_error: &ServerError) -> bool {
    is_redirection(server_error) || server_error.code == "LOADING"
}
