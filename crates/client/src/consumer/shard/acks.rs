//! Acknowledges handled messages in batches while the lease is valid.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ::redis::Cmd;
use rsc_redis::CommandError;

use super::claims::{describe_failure, send};
use super::session::{Disposition, ShardSession};
use crate::consumer::context::Context;
use crate::consumer::metrics;
use crate::consumer::options::{AckMode, FailureMode};

const MAX_ACK_BATCH: usize = 512;
const INITIAL_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// Acknowledges messages until the session finishes.
pub(crate) async fn run(session: Arc<ShardSession>) {
    loop {
        let notified = session.wake_acks.notified();
        let (succeeded, failed) = session.take_handled(MAX_ACK_BATCH);
        if succeeded.is_empty() && failed.is_empty() {
            tokio::select! {
                () = notified => continue,
                () = session.finished() => return,
            }
        }
        let last = succeeded.last().cloned();
        let acknowledged = send_with_retry(&session, Disposition::Ack, &succeeded).await;
        send_with_retry(&session, Disposition::Retry, &failed).await;
        session.acknowledged(last.filter(|_| acknowledged));
    }
}

/// Retries until Redis replies or the lease expires, and returns whether the command succeeded.
///
/// Retrying is safe because acknowledgements are idempotent.
async fn send_with_retry(session: &ShardSession, disposition: Disposition, ids: &[String]) -> bool {
    let mut backoff = INITIAL_BACKOFF;
    while !ids.is_empty() {
        let Some(command) = command(session, disposition, ids) else { return true };
        if !session.lease.is_valid() {
            return report_unacknowledged(session, ids, "lease expired");
        }
        let failure = match send(session, &command).await {
            // The process may have paused after the lease check, so a new owner may already have
            // claimed these messages.
            Ok(_) if !session.lease.is_valid() => {
                return report_unacknowledged(session, ids, "Redis replied after the lease expired");
            }
            Ok(_) => return true,
            Err(failure) => failure,
        };
        if let CommandError::Rejected(server_error) = &failure {
            let unavailable = server_error.is_command_unavailable();
            match disposition {
                // The messages are redelivered even without `XNACK`.
                Disposition::Retry if unavailable => {
                    tracing::warn!(
                        stream = session.key(),
                        error = server_error.message,
                        "XNACK unavailable; failed messages stay pending"
                    );
                    return true;
                }
                Disposition::Ack
                    if unavailable && fall_back_to_xack(&session.context, &server_error.message) =>
                {
                    continue;
                }
                _ if server_error.code == "NOGROUP" || server_error.code == "WRONGTYPE" => {
                    let error = &server_error.message;
                    tracing::error!(stream = session.key(), error, "acknowledgement rejected");
                    return false;
                }
                _ => {}
            }
        }
        if backoff == INITIAL_BACKOFF {
            let error = describe_failure(session, failure);
            tracing::warn!(stream = session.key(), %error, "acknowledgement failed; retrying");
        }
        tokio::select! {
            () = tokio::time::sleep(backoff) => {}
            // If the lease has expired instead, the next iteration reports it.
            () = session.lease.cancelled() => {
                if session.lease.is_valid() {
                    return report_unacknowledged(session, ids, "drain timed out");
                }
            }
        }
        backoff = (backoff * 2).min(MAX_BACKOFF);
    }
    true
}

/// Logs and counts messages that were not acknowledged in time. Always returns `false`.
fn report_unacknowledged(session: &ShardSession, ids: &[String], reason: &str) -> bool {
    metrics::unacknowledged(&session.context.group, ids.len());
    tracing::warn!(
        stream = session.key(),
        messages = ids.len(),
        reason,
        "handled messages not acknowledged; they may be redelivered"
    );
    false
}

fn command(session: &ShardSession, disposition: Disposition, ids: &[String]) -> Option<Cmd> {
    let context = &session.context;
    let (name, condition) = match (disposition, context.use_xackdel.load(Ordering::Relaxed)) {
        (Disposition::Retry, _) if context.options.failure_mode == FailureMode::LeavePending => return None,
        (Disposition::Retry, _) => ("XNACK", Some("FAIL")),
        (Disposition::Ack, true) => ("XACKDEL", Some("ACKED")),
        (Disposition::Ack, false) => ("XACK", None),
    };
    let mut command = ::redis::cmd(name);
    command.arg(session.key()).arg(context.group.consumer_group());
    if let Some(condition) = condition {
        command.arg(condition).arg("IDS").arg(ids.len());
    }
    for id in ids {
        command.arg(id);
    }
    Some(command)
}

/// Switches from `XACKDEL` to `XACK` if the ack mode allows it, and returns whether it switched.
fn fall_back_to_xack(context: &Context, error: &str) -> bool {
    let switched =
        context.options.ack_mode == AckMode::Auto && context.use_xackdel.swap(false, Ordering::Relaxed);
    if switched {
        tracing::warn!(error, "XACKDEL unavailable; using XACK, which keeps messages in the stream");
    }
    switched
}
