//! Acknowledging what was handled: everything that has come together at once, and nothing after the lease.

use std::sync::Arc;
use std::time::Duration;

use ::redis::Cmd;
use rsc_redis::CommandError;

use super::claims::{describe_failure, send};
use super::options::{AckMode, FailureMode};
use super::run::ShardSession;
use super::signals;
use crate::redis::is_unknown_command;

/// Records in one command.
const MAX_ACK_BATCH: usize = 512;
/// Between two tries, at first and at most.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// Acknowledges until the run has ended.
pub(super) async fn run(session: Arc<ShardSession>) {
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

/// Sends until it is answered, or the lease is over: acknowledging twice does no harm.
async fn send_with_retry(session: &ShardSession, kind: Kind, ids: &[String]) -> bool {
    let mut backoff = BACKOFF.0;
    while !ids.is_empty() {
        let Some(command) = command(session, kind, ids) else { return true };
        if !session.holds_lease() {
            return report_unacknowledged(session, ids, "the lease is over");
        }
        let failure = match send(session, &command).await {
            // Somebody else may have had them by the time it arrived: this process can have stood still on the way.
            Ok(_) if !session.holds_lease() => {
                return report_unacknowledged(
                    session,
                    ids,
                    "not for certain in time, the lease was over when Redis answered",
                );
            }
            Ok(_) => return true,
            Err(failure) => failure,
        };
        if let CommandError::Rejected(server_error) = &failure {
            let unavailable = is_unknown_command(server_error) || server_error.code == "NOPERM";
            match kind {
                // It comes again without it, too.
                Kind::Left if unavailable => {
                    tracing::warn!(
                        stream = session.key,
                        error = server_error.message,
                        "failed records stay pending"
                    );
                    return true;
                }
                Kind::Done if unavailable && session.member.core.fall_back_to_xack(&server_error.message) => {
                    continue;
                }
                _ if server_error.code == "NOGROUP" || server_error.code == "WRONGTYPE" => {
                    let error = &server_error.message;
                    tracing::error!(stream = session.key, error, "records cannot be acknowledged any more");
                    return false;
                }
                _ => {}
            }
        }
        if backoff == BACKOFF.0 {
            let error = describe_failure(session, failure);
            tracing::warn!(stream = session.key, %error, "records are not acknowledged yet; it is tried again");
        }
        tokio::select! {
            () = tokio::time::sleep(backoff) => {}
            // Lost: the next round says so. Or the drain has taken too long: what is not acknowledged comes again elsewhere.
            () = session.cancelled() => {
                if session.holds_lease() {
                    return report_unacknowledged(session, ids, "the drain has taken too long");
                }
            }
        }
        backoff = (backoff * 2).min(BACKOFF.1);
    }
    true
}

/// Tells that records are not acknowledged.
fn report_unacknowledged(session: &ShardSession, ids: &[String], reason: &str) -> bool {
    signals::acks_refused(&session.member.core.group, ids.len());
    tracing::warn!(
        stream = session.key,
        records = ids.len(),
        "handled records are not acknowledged: {reason}; whoever has the shard now handles them again"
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

/// Whether this mode needs a command that not every server has.
pub(super) fn needs(ack_mode: AckMode, failure_mode: FailureMode) -> (bool, bool) {
    (ack_mode == AckMode::XackDel, failure_mode == FailureMode::Xnack)
}
