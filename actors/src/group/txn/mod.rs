//! Group transactions (protocol: "Transactions").
//!
//! A transaction applies a batch of commands, or one deletion, and produces the replies. It makes
//! further attempts after a conflict or a write with an unknown outcome. Start reading at
//! [`locked`], which is the general case.

mod batch;
mod context;
mod delete;
mod fast_path;
mod lock;
mod locked;
mod reply;
mod tombstone;

use rsc_protocol::GroupKey;
use rsc_store::TRACE_TARGET;
use tracing::{Instrument, Span, field};

use self::batch::Batch;
use self::context::Txn;
use super::env::Env;
use super::state::ActorState;
use crate::error::TxnError;
use crate::group::shared::Shared;
use crate::handle::inbox::Work;
use crate::handle::message::{Envelope, Replies, Request};
use crate::handle::registry::GroupHandle;

pub(super) use self::context::{TxnOutcome, TxnReport, TxnStats};

/// Runs one transaction to completion.
pub(super) async fn run(
    shared: &Shared,
    group: &GroupKey,
    handle: &GroupHandle,
    state: &mut ActorState,
    work: Work,
) -> TxnReport {
    let span = txn_span(group, &work);
    let mut txn = Txn::start(Env::new(shared), group, handle.worker, state);
    txn.stats.batch_size = work.spans().count();
    let body = async {
        match work {
            Work::Batch(requests) => run_batch(&mut txn, Batch::new(requests, Some(&handle.inbox))).await,
            Work::Single(request) => run_batch(&mut txn, Batch::new(vec![request], None)).await,
            Work::Delete(request, reply, span) => {
                let (outcome, result) = Box::pin(delete::run(&shared.storage, &mut txn, &request)).await;
                (outcome, vec![(Envelope { request: Request::Delete(request), reply, span }, result)])
            }
        }
    };
    let (outcome, replies) = body.instrument(span.clone()).await;
    span.record("rsc.batch", txn.stats.batch_size).record("rsc.outcome", outcome.label());
    txn.finish(outcome, replies)
}

/// Like [`run`] for a batch, but without a span and in any environment.
pub(super) async fn run_untraced(
    env: Env<'_>,
    group: &GroupKey,
    handle: &GroupHandle,
    state: &mut ActorState,
    requests: Vec<Envelope>,
) -> TxnReport {
    let mut txn = Txn::start(env, group, handle.worker, state);
    let (outcome, replies) = run_batch(&mut txn, Batch::new(requests, Some(&handle.inbox))).await;
    txn.finish(outcome, replies)
}

/// Attempts `batch` until it commits or fails permanently.
async fn run_batch(txn: &mut Txn<'_>, mut batch: Batch<'_>) -> (TxnOutcome, Replies) {
    loop {
        // Boxed so that the actor's future does not carry the size of both paths.
        let result = match Box::pin(fast_path::attempt(txn, &mut batch)).await {
            Some(result) => result,
            None => Box::pin(locked::attempt(txn, &mut batch)).await,
        };
        lock::unlock_if_held(txn).await;
        match result {
            Ok(replies) => return (TxnOutcome::Completed, replies),
            // Find the cause of a panic by elimination: first the long polls, then each request.
            Err(TxnError::EnginePanicked) if !txn.state.long_polls.is_empty() => {
                for envelope in txn.state.long_polls.take_all() {
                    batch.reply_retry(
                        envelope,
                        "internal error; try again",
                        &txn.state.timing(txn.env.settings),
                    );
                }
            }
            Err(TxnError::EnginePanicked) if batch.requests.len() > 1 => {
                return (TxnOutcome::RetryIndividually(batch.requests), batch.early_replies);
            }
            Err(error) => {
                if let Err(error) = txn.prepare_retry(error) {
                    let replies = reply::failure(txn, batch, &error);
                    return (txn.fail(error), replies);
                }
            }
        }
    }
}

/// Creates a span that is a child of the first traced request's span and linked to the others.
///
/// A transaction without such a request has no span.
fn txn_span(group: &GroupKey, work: &Work) -> Span {
    let mut requests = work.spans().filter_map(Span::id);
    let Some(parent) = requests.next() else { return Span::none() };
    let span = tracing::trace_span!(
        target: TRACE_TARGET,
        parent: parent,
        "txn",
        rsc.stream = group.stream_prefix(),
        rsc.group = group.consumer_group(),
        rsc.batch = field::Empty,
        rsc.outcome = field::Empty,
    );
    for request in requests {
        span.follows_from(request);
    }
    span
}
