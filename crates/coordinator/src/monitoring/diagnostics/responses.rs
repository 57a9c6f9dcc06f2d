//! Adds the list of problems to the responses that summarize groups.

use futures_util::{StreamExt, stream};
use rsc_protocol::GroupKey;
use rsc_protocol::admin::GroupResponse;
use rsc_protocol::lag::LagList;
use rsc_protocol::problems::{Problem, ProblemKind};

use super::problems;
use crate::{Coordinator, CoordinatorError, GroupList, GroupQuery, ListedGroup, StreamFilter};

/// The most problems of one group in a response about several groups.
pub const MAX_LISTED_PROBLEMS: usize = 10;
const MAX_CONCURRENT_READS: usize = 8;

/// Completes a group's summary with its lag sample and its problems.
pub fn summary(coordinator: &Coordinator, group: ListedGroup) -> GroupResponse {
    let mut lag = coordinator.lag().summary(&group.key);
    let problems = problems(group.snapshot.as_ref(), &lag);
    lag.problems.clear();
    GroupResponse { flow: Some(Box::new(lag)), problems, ..group.summary }
}

/// Summarizes the groups that match `query`, in the streams that `allows` accepts.
pub async fn group_list(
    coordinator: &Coordinator,
    query: &GroupQuery,
    allows: StreamFilter<'_>,
) -> Result<GroupList, CoordinatorError> {
    let is_wanted = |stream: &str| query.stream.as_deref().is_none_or(|wanted| wanted == stream);
    coordinator.refresh_lag(|stream| allows(stream) && is_wanted(stream)).await;
    let summarize = |group| {
        let mut summary = summary(coordinator, group);
        summary.problems.truncate(MAX_LISTED_PROBLEMS);
        summary
    };
    coordinator.queries().list(query, allows, summarize).await
}

/// Reads the metadata of the listed groups, and completes their problems.
pub async fn add_problems(coordinator: &Coordinator, list: &mut LagList) {
    // During an outage the samples are still shown, without waiting for each group's read to fail.
    let store_time = &coordinator.queries().store_time().await;
    stream::iter(&mut list.groups)
        .for_each_concurrent(MAX_CONCURRENT_READS, |lag| async move {
            let Ok(key) = GroupKey::new(&lag.stream_prefix, &lag.consumer_group) else { return };
            let snapshot = match store_time {
                Ok(_) => coordinator.queries().snapshot(&key).await,
                Err(error) => Err(error.clone()),
            };
            lag.problems = problems(snapshot.as_ref(), lag);
            lag.problems.truncate(MAX_LISTED_PROBLEMS);
        })
        .await;
}

/// Adds the error, key and tenant that a group's problems are about. The caller must have the `MESSAGES` role.
pub fn add_message_data(coordinator: &Coordinator, group: &GroupKey, problems: &mut [Problem]) {
    // A later problem of this kind would repeat the key, or is about another node or eviction.
    if let Some(problem) = problems.iter_mut().find(|problem| problem.kind == ProblemKind::RedisMemory) {
        problem.key = coordinator.memory().filling_key(group);
    }
    for problem in problems.iter_mut().filter(|problem| problem.kind == ProblemKind::Failing) {
        problem.common_error = coordinator.lag().common_error(group);
    }
    for problem in problems.iter_mut().filter(|problem| problem.kind == ProblemKind::Behind) {
        problem.tenant = coordinator.lag().largest_tenant(group, &problem.shards);
    }
}
