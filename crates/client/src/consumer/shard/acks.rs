//! Acknowledges handled messages in batches while the lease is valid.

use std::sync::Arc;
use std::time::Duration;

use ::redis::Cmd;
use rsc_redis::CommandError;

use super::claims::{describe_failure, send};
use super::session::ShardSession;
use crate::consumer::metrics;
use crate::consumer::options::FailureMode;

const MAX_ACK_BATCH: usize = 512;
/// Initial and maximum retry delay.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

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
        let acknowledged = send_with_retry(&session, Kind::Done, &succeeded).await;
        send_with_retry(&session, Kind::Left, &failed).await;
        session.acknowledged(last.filter(|_| acknowledged));
    }
}

#[derive(Clone, Copy)]
enum Kind {
    Done,
    Left,
}

/// Retries until Redis replies or the lease expires, and returns whether the command succeeded.
///
/// Retrying is safe because acknowledgements are idempotent.
async fn send_with_retry(session: &ShardSession, kind: Kind, ids: &[String]) -> bool {
    let mut backoff = BACKOFF.0;
    while !ids.is_empty() {
        let Some(command) = command(session, kind, ids) else { return true };
        if !session.holds_lease() {
            return report_unacknowledged(session, ids, "lease expired");
        }
        let failure = match send(session, &command).await {
            // The process may have paused after the lease check, so a new owner may already have
            // claimed these messages.
            Ok(_) if !session.holds_lease() => {
                return report_unacknowledged(session, ids, "Redis replied after the lease expired");
            }
            Ok(_) => return true,
            Err(failure) => failure,
        };
        if let CommandError::Rejected(server_error) = &failure {
            let unavailable = server_error.is_unknown_command() || server_error.code == "NOPERM";
            match kind {
                // The messages are redelivered even without `XNACK`.
                Kind::Left if unavailable => {
                    tracing::warn!(
                        stream = session.key,
                        error = server_error.message,
                        "XNACK unavailable; failed messages stay pending"
                    );
                    return true;
                }
                Kind::Done if unavailable && session.member.core.fall_back_to_xack(&server_error.message) => {
                    continue;
                }
                _ if server_error.code == "NOGROUP" || server_error.code == "WRONGTYPE" => {
                    let error = &server_error.message;
                    tracing::error!(stream = session.key, error, "acknowledgement rejected");
                    return false;
                }
                _ => {}
            }
        }
        if backoff == BACKOFF.0 {
            let error = describe_failure(session, failure);
            tracing::warn!(stream = session.key, %error, "acknowledgement failed; retrying");
        }
        tokio::select! {
            () = tokio::time::sleep(backoff) => {}
            // If the lease has expired instead, the next iteration reports it.
            () = session.cancelled() => {
                if session.holds_lease() {
                    return report_unacknowledged(session, ids, "drain timed out");
                }
            }
        }
        backoff = (backoff * 2).min(BACKOFF.1);
    }
    true
}

/// Logs and counts messages that were not acknowledged in time. Always returns `false`.
fn report_unacknowledged(session: &ShardSession, ids: &[String], reason: &str) -> bool {
    metrics::acks_refused(&session.member.core.group, ids.len());
    tracing::warn!(
        stream = session.key,
        records = ids.len(),
        "handled messages not acknowledged; they may be redelivered"
    );
    false
}

fn command(session: &ShardSession, kind: Kind, ids: &[String]) -> Option<Cmd> {
    let core = &session.member.core;
    let (name, condition) = match (kind, core.acks_with_xackdel()) {
        (Kind::Left, _) if core.options.failure_mode == FailureMode::LeavePending => return None,
        (Kind::Left, _) => ("XNACK", Some("FAIL")),
        (Kind::Done, true) => ("XACKDEL", Some("ACKED")),
        (Kind::Done, false) => ("XACK", None),
    };
    let mut command = ::redis::cmd(name);
    command.arg(&session.key).arg(core.group.consumer_group());
    if let Some(condition) = condition {
        command.arg(condition).arg("IDS").arg(ids.len());
    }
    for id in ids {
        command.arg(id);
    }
    Some(command)
}
