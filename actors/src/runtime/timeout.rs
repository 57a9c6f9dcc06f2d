//! What an operator is told whose request has no certain end: the answer to a write was lost, what could not be undone is
//! completed by itself, or Redis is silent for so long that nobody waits for the end any more.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rsc_core::Command;
use rsc_protocol::{ErrorCode, GroupKey};
use tokio::sync::oneshot;

use crate::error::CoordinatorError;
use crate::handle::inbox::Request;

/// The shortest silence after which an operator is answered, however short the lease is.
const LEAST_PATIENCE: Duration = Duration::from_secs(2);

/// What may have become of a creation, and where to see it.
pub(crate) fn creation(prefix: &str, groups: &[GroupKey]) -> String {
    match groups {
        [group] => format!(
            "group {group} may have been created all the same, or be completed by itself: GET {} shows it",
            path(group)
        ),
        _ => format!(
            "stream {prefix} may have been created all the same, or be completed by itself: GET /coord/v1/monitoring/groups \
             shows which of its groups there are"
        ),
    }
}

/// What may have become of a migration that was asked for, and where to see it.
pub(crate) fn migration(prefix: &str) -> String {
    format!(
        "a migration of stream {prefix} may have been recorded all the same, and goes on by itself then: GET \
         /coord/v1/monitoring/streams/{prefix}/groups/<group>/migrations lists it"
    )
}

/// The same of one that is on record.
pub(crate) fn recorded_migration(id: &str, group: &GroupKey) -> String {
    format!("migration {id} is recorded and goes on by itself: GET {}/migrations/{id} shows it", path(group))
}

/// What may have become of a rollback, and where to see it.
pub(crate) fn rollback(id: &str, group: &GroupKey) -> String {
    format!(
        "the rollback may have been recorded all the same, and goes on by itself then: GET {}/migrations/{id} shows it",
        path(group)
    )
}

/// What may have become of a request to a group's actor, and where to see it; `None` for what asks again by itself.
pub(crate) fn of(request: &Request, group: &GroupKey) -> Option<String> {
    Some(match request {
        Request::Delete(_) => format!(
            "group {group} may have been deleted all the same: GET {} says GROUP_NOT_FOUND then",
            path(group)
        ),
        Request::Command(Command::Evict { member_id }) => format!(
            "member {member_id} may have been evicted all the same: GET /coord/v1/monitoring/streams/{}/groups/{}/members \
             shows it as FENCED then",
            group.stream_prefix(),
            group.consumer_group()
        ),
        Request::Command(Command::Migrate { resharding_id, step }) => format!(
            "step {} of migration {resharding_id} may have been recorded all the same: GET {}/migrations/{resharding_id} \
             shows it",
            step.name(),
            path(group)
        ),
        Request::Command(Command::Provisioned) => {
            creation(group.stream_prefix(), std::slice::from_ref(group))
        }
        Request::Command(_) => return None,
    })
}

fn path(group: &GroupKey) -> String {
    format!("/coord/v1/streams/{}/groups/{}", group.stream_prefix(), group.consumer_group())
}

/// When a piece of work last got on, so that who waits for it can tell long work from a silent Redis.
#[derive(Clone, Debug)]
pub(crate) struct Progress(Arc<Mutex<Instant>>);

tokio::task_local! {
    static PROGRESS: Progress;
}

impl Progress {
    pub(crate) fn new() -> Self {
        Progress(Arc::new(Mutex::new(Instant::now())))
    }

    /// Runs `work`, of which [`got_on`] tells.
    pub(crate) async fn of<T>(&self, work: impl Future<Output = T>) -> T {
        PROGRESS.scope(self.clone(), work).await
    }

    fn last(&self) -> Instant {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Notes that the work that this is a part of has got on; nothing where nobody waits for it.
pub(crate) fn report_progress() {
    let note = |progress: &Progress| {
        *progress.0.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    };
    let _nobody_waits = PROGRESS.try_with(note);
}

/// Waits for what an operator asked for, but no longer than a third of a lease (issue: a hung Redis) since it last got on:
/// `late` is the answer then, and the work goes on to its end.
pub(crate) async fn patiently<T>(
    lease: Duration,
    progress: &Progress,
    answer: impl Future<Output = T>,
    late: impl FnOnce() -> T,
) -> T {
    // The rest is for the way of the answer.
    let patience = lease.mul_f64(0.25).max(LEAST_PATIENCE);
    tokio::pin!(answer);
    loop {
        let left = patience.saturating_sub(progress.last().elapsed());
        if left.is_zero() {
            return late();
        }
        if let Ok(answer) = tokio::time::timeout(left, &mut answer).await {
            return answer;
        }
    }
}

/// As [`patiently`], for work that answers through a channel; `doubt` says what may have become of it.
pub(crate) async fn answered<T>(
    lease: Duration,
    progress: &Progress,
    answer: oneshot::Receiver<Result<T, CoordinatorError>>,
    in_doubt: Option<&str>,
) -> Result<T, CoordinatorError> {
    // Nobody answers only if the work panicked.
    let answer =
        async { answer.await.unwrap_or_else(|_| Err(CoordinatorError::internal().in_doubt(in_doubt))) };
    patiently(lease, progress, answer, || Err(silent().in_doubt(in_doubt))).await
}

/// Redis has not got the work on for as long as an operator waits.
pub(crate) fn silent() -> CoordinatorError {
    CoordinatorError::new(ErrorCode::RedisUnavailable, "redis did not answer in time: try again")
}
