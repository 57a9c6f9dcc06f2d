//! The task for one shard session: `on_assigned`, read, drain, then `on_revoked` or `on_lost`.

use std::future::pending;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::FusedFuture;
use tokio::time::{sleep, timeout};

use super::callbacks::{Interrupted, RebalanceEvent, run_isolated};
use super::member::{Command, Member};
use crate::consumer::lease::Phase;
use crate::consumer::shard::handoff::Handoff;
use crate::consumer::shard::reader::{End, Outcome, Reader};
use crate::consumer::shard::session::ShardSession;
use crate::consumer::shard::{acks, claims, reports};

/// How long `on_assigned` may keep running after its member has terminated.
const CALLBACK_GRACE: Duration = Duration::from_secs(2);
/// How long `on_lost` waits for a cancelled handler to yield. It may be blocking its thread.
const HANDLER_GRACE: Duration = Duration::from_millis(100);
/// How long a shutdown waits for a cancelled handler to end. After that, the handler is *stuck*.
const CANCELLATION_GRACE: Duration = Duration::from_secs(2);
const HANDLER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs `session` once the member's `previous` session for the same shard has finished.
pub(super) async fn run(
    member: Arc<Member>,
    session: Arc<ShardSession>,
    previous: Option<Arc<ShardSession>>,
) {
    if let Some(previous) = previous {
        previous.finished().await;
        handlers_finished(&previous).await;
    }
    let acks = member.context.background.spawn(acks::run(Arc::clone(&session)));
    if AssertUnwindSafe(consume(&member, &session)).catch_unwind().await.is_err() {
        // If the member kept sending heartbeats, it would own a shard that it never reads.
        log!(error, member.context.group, shard = session.key(), "shard task panicked; aborting member");
        member.abort();
        session.abandon();
    }
    session.finish();
    let _ = acks.await;
    if session.lease.phase() == Phase::Lost {
        // Keeping the session registered prevents a rejoin while its handlers are running.
        handlers_finished(&session).await;
        member.remove_session(&session);
    } else {
        member.send(Command::Drained(session));
    }
}

async fn consume(member: &Arc<Member>, session: &Arc<ShardSession>) {
    // A shard that is lost before `on_assigned` gets no callbacks at all.
    if session.lease.phase() == Phase::Lost {
        return;
    }
    log!(debug, member.context.group, member = member.id(), shard = session.key(), "shard assigned");
    let grace_expired = async {
        session.lease.lost().await;
        member.terminated().await;
        sleep(CALLBACK_GRACE).await;
    };
    invoke(member, session, RebalanceEvent::Assigned, grace_expired).await;

    let reading = async {
        tokio::select! {
            end = Reader::new(session, &member.arrivals).run() => end,
            never = claims::remove_idle_consumers(session) => match never {},
            never = reports::run(session) => match never {},
        }
    };
    let mut reading = pin!(reading.fuse());
    let end = tokio::select! {
        end = &mut reading => end,
        () = handler_is_stuck(member, session) => End::Finished(Outcome::Abandoned),
    };
    let outcome = match &end {
        End::Finished(outcome) => *outcome,
        End::Retained(_) => Outcome::Drained,
    };
    member.record_outcome(session.lease.index, outcome);
    if let End::Retained(handoff) = end {
        spawn_handoff(member, session, handoff);
    }
    match outcome {
        Outcome::Drained => {
            log!(debug, member.context.group, member = member.id(), shard = session.key(), "shard drained");
            invoke(member, session, RebalanceEvent::Revoked, pending()).await;
        }
        Outcome::Abandoned => {
            log!(
                warn,
                member.context.group,
                member = member.id(),
                shard = session.key(),
                "shard lost; stopped reading"
            );
            let _ = timeout(HANDLER_GRACE, handlers_finished(session)).await;
            invoke(member, session, RebalanceEvent::Lost, pending()).await;
        }
    }
    if !reading.is_terminated()
        && let End::Retained(handoff) = member.wait_for_stuck_handler(reading).await
    {
        spawn_handoff(member, session, handoff);
    }
}

/// Waits until the consumer is stopping, and a handler has ignored its cancellation.
async fn handler_is_stuck(member: &Member, session: &ShardSession) {
    loop {
        session.lease.drain_timed_out().await;
        sleep(CANCELLATION_GRACE).await;
        if member.is_stopping() && session.lease.has_drain_timed_out() && session.progress().running > 0 {
            return;
        }
    }
}

/// Looks after retained handlers in a task of its own, which delays neither the release nor the next session.
fn spawn_handoff(member: &Arc<Member>, session: &Arc<ShardSession>, handoff: Handoff) {
    let running = member.track_handoff();
    let background = member.context.background.clone();
    let member = Arc::clone(member);
    let session = Arc::clone(session);
    background.spawn(async move {
        let mut retaining = pin!(handoff.run().fuse());
        let is_complete = tokio::select! {
            is_complete = &mut retaining => is_complete,
            () = handler_is_stuck(&member, &session) => false,
        };
        if !is_complete {
            member.record_outcome(session.lease.index, Outcome::Abandoned);
        }
        if !retaining.is_terminated() {
            member.wait_for_stuck_handler(retaining).await;
        }
        drop(running);
    });
}

/// Runs a callback on the application's runtime until it returns or `cancel` resolves.
async fn invoke(
    member: &Member,
    session: &ShardSession,
    event: RebalanceEvent,
    cancel: impl Future<Output = ()>,
) {
    let Some(callback) = (member.listener)(event, &session.lease) else { return };
    session.in_callback.store(true, Ordering::Relaxed);
    let mut task = member.context.application.spawn(run_isolated(callback));
    tokio::select! {
        result = &mut task => if let Ok(Err(Interrupted::Panicked(panic))) = result {
            log!(error, member.context.group, shard = session.key(), ?event, panic, "callback panicked");
        },
        () = cancel => {
            task.abort();
            log!(error, member.context.group, shard = session.key(), ?event, "callback timed out and was cancelled");
        }
    }
    session.in_callback.store(false, Ordering::Relaxed);
}

async fn handlers_finished(session: &ShardSession) {
    while session.has_unretained_handler() {
        sleep(HANDLER_POLL_INTERVAL).await;
    }
}
