//! Acknowledges handled messages in batches while the lease is valid.
//!
//! Messages are acknowledged in the order they finished. After a crash, the pending messages of a
//! key are therefore its newest ones, and replaying them cannot reorder the key.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ::redis::Cmd;
use rsc_protocol::backoff::Backoff;
use rsc_protocol::monitoring::EntryId;
use tokio::time::{sleep, timeout};

use super::claims::{self, describe_failure, is_shard_missing};
use super::fence::{self, Fenced};
use super::session::ShardSession;
use crate::consumer::context::Context;
use crate::consumer::options::FailureMode;
use crate::consumer::schedule::Disposition;

const MAX_ACK_BATCH: usize = 512;
/// How long an acknowledgement may wait for others to join it.
const LINGER: Duration = Duration::from_millis(1);
const INITIAL_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// Acknowledges messages until the session finishes.
pub(crate) async fn run(session: Arc<ShardSession>) {
    tokio::select! {
        () = acknowledge(&session) => {}
        () = session.finished() => {}
    }
    let left = session.messages.inspect(|shard| shard.unacknowledged(usize::MAX));
    let reason = if session.lease.is_valid() { "drain timed out" } else { "lease expired" };
    report_unacknowledged(&session, ids_with(&left, Disposition::Ack).len(), reason);
}

async fn acknowledge(session: &ShardSession) {
    loop {
        if session.messages.inspect(|shard| shard.unacknowledged(1)).is_empty() {
            session.messages.signals.acks.notified().await;
            continue;
        }
        let due = async {
            while !session.messages.inspect(|shard| shard.is_ack_due()) {
                session.messages.signals.acks.notified().await;
            }
        };
        let _ = timeout(LINGER, due).await;
        let owner_id = session.owner().id;
        let batch = session.messages.inspect(|shard| shard.unacknowledged(MAX_ACK_BATCH));
        let succeeded = ids_with(&batch, Disposition::Ack);
        let failed = ids_with(&batch, Disposition::LeavePending);
        session.activity.lock().acknowledging_since = Some(session.context.clock.now());
        let is_acknowledged = send_with_retry(session, owner_id, Disposition::Ack, &succeeded).await;
        if session.context.options.failure_mode == FailureMode::Xnack {
            send_with_retry(session, owner_id, Disposition::LeavePending, &failed).await;
        }
        session.activity.lock().acknowledging_since = None;
        let last = succeeded.into_iter().max().filter(|_| is_acknowledged);
        session.acknowledged(owner_id, batch.len(), last);
    }
}

fn ids_with(batch: &[(EntryId, Disposition)], wanted: Disposition) -> Vec<EntryId> {
    batch.iter().filter(|(_, disposition)| *disposition == wanted).map(|(id, _)| *id).collect()
}

/// Retries until Redis gives a final reply, and returns whether the command succeeded.
///
/// Retrying is safe because acknowledgements are idempotent.
async fn send_with_retry(
    session: &ShardSession,
    owner_id: u64,
    disposition: Disposition,
    ids: &[EntryId],
) -> bool {
    let context = &session.context;
    let shard = session.key();
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    while !ids.is_empty() {
        let command = command(context, shard, disposition, ids);
        let failure = match fence::send_counted(session, owner_id, &command).await {
            Ok(Fenced::Obsolete) => return false,
            // The process may have paused after the lease check, so a new owner may already have
            // claimed these messages.
            Ok(Fenced::Executed) if !session.lease.is_valid() => {
                report_unacknowledged(session, ids.len(), "Redis replied after the lease expired");
                return false;
            }
            Ok(Fenced::Executed) => return true,
            Err(failure) => failure,
        };
        if is_shard_missing(&failure) {
            let error = failure.into_error();
            log!(error, session.context.group, shard, %error, "acknowledgement rejected");
            return false;
        }
        context.redis_activity.record_failure();
        if backoff.retries() == 0 && session.lease.is_valid() {
            let error = describe_failure(session, failure);
            log!(warn, session.context.group, shard, %error, "acknowledgement failed; retrying");
        }
        sleep(backoff.next_delay()).await;
    }
    true
}

/// Logs and counts handled messages that were not acknowledged in time.
pub(crate) fn report_unacknowledged(session: &ShardSession, messages: usize, reason: &str) {
    if messages > 0 {
        session.context.metrics.unacknowledged(messages);
        let shard = session.key();
        log!(
            warn,
            session.context.group,
            shard,
            messages,
            reason,
            "handled messages not acknowledged; they may be redelivered"
        );
    }
}

/// Builds the command that applies `disposition` to messages of the shard `key`.
pub(crate) fn command(context: &Context, key: &str, disposition: Disposition, ids: &[EntryId]) -> Cmd {
    let (name, condition) = match disposition {
        Disposition::Ack if context.use_xackdel.load(Ordering::Relaxed) => ("XACKDEL", Some("ACKED")),
        Disposition::Ack => ("XACK", None),
        Disposition::LeavePending | Disposition::Retry(_) => ("XNACK", Some("FAIL")),
    };
    let mut command = claims::command(name, context, key);
    if let Some(condition) = condition {
        command.arg(condition).arg("IDS").arg(ids.len());
    }
    command.arg(ids);
    command
}
