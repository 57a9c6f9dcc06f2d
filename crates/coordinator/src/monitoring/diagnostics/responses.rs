//! Adds the list of problems to the responses that summarize groups.

use std::collections::HashSet;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use rsc_protocol::GroupKey;
use rsc_protocol::admin::GroupResponse;
use rsc_protocol::instance::OmittedGroups;
use rsc_protocol::lag::{GroupLag, LagList};
use rsc_protocol::problems::{Problem, ProblemKind, Severity};

use super::problems;
use crate::memory::check::GroupDiagnosis;
use crate::monitoring::lag::sampler::Sampler;
use crate::query::Queries;
use crate::{Coordinator, CoordinatorError, GroupList, GroupQuery, ListedGroup, StreamFilter, TopQuery};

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
    let list = coordinator.queries().list(query, allows, |group| list_item(coordinator, group)).await?;
    Ok(GroupList { memory_problems: coordinator.memory().problems(allows), ..list })
}

/// Summarizes the groups that most need attention, and adds up the samples of the others.
pub async fn top_groups(
    coordinator: &Coordinator,
    query: &TopQuery,
    allows: StreamFilter<'_>,
) -> Result<GroupList, CoordinatorError> {
    coordinator.refresh_lag(allows).await;
    let flow = |key: &GroupKey| own_severity(&coordinator.lag().summary(key));
    let summarize = |group| list_item(coordinator, group);
    let (mut list, others) = coordinator.queries().top(query, allows, flow, summarize).await?;
    if !others.is_empty() {
        list.omitted = Some(add_up(coordinator, &others, &list.groups));
    }
    Ok(GroupList { memory_problems: coordinator.memory().problems(allows), ..list })
}

fn list_item(coordinator: &Coordinator, group: ListedGroup) -> GroupResponse {
    let mut summary = summary(coordinator, group);
    summary.problems.truncate(MAX_LISTED_PROBLEMS);
    summary
}

/// Returns the severity of the worst sampled problem, other than one that all groups on a Redis node have.
fn own_severity(lag: &GroupLag) -> Severity {
    let is_full_node = |problem: &Problem| {
        problem.kind == ProblemKind::RedisMemory && problem.is_error() && problem.shards.is_empty()
    };
    lag.problems
        .iter()
        .find(|problem| !is_full_node(problem))
        .map_or(Severity::Info, |problem| problem.severity)
}

fn add_up(coordinator: &Coordinator, omitted: &[GroupKey], listed: &[GroupResponse]) -> OmittedGroups {
    // The groups of a stream all see the same messages.
    let mut counted_streams: HashSet<&str> =
        listed.iter().map(|group| group.stream_prefix.as_str()).collect();
    let mut totals = OmittedGroups { count: omitted.len(), ..OmittedGroups::default() };
    for key in omitted {
        let lag = coordinator.lag().summary(key);
        let severity = own_severity(&lag);
        totals.with_errors += usize::from(severity == Severity::Error);
        totals.with_warnings += usize::from(severity == Severity::Warning);
        let Some(backlog) = lag.total else {
            totals.unsampled += usize::from(!lag.stale);
            continue;
        };
        totals.lag = totals.lag.saturating_add(backlog.lag);
        totals.lag_is_at_least |= backlog.lag_is_at_least;
        totals.dead_letters = totals.dead_letters.saturating_add(lag.dead_letters.unwrap_or(0));
        totals.ack_rate.0 += lag.ack_rate.unwrap_or_default().0;
        totals.dead_letter_rate.0 += lag.dead_letter_rate.unwrap_or_default().0;
        if counted_streams.insert(key.stream_prefix()) {
            totals.publish_rate.0 += lag.publish_rate.unwrap_or_default().0;
        }
    }
    totals
}

/// Gives the memory check the problems of the groups that fill Redis.
pub(crate) struct Diagnosis {
    pub(crate) queries: Arc<Queries>,
    pub(crate) sampler: Arc<Sampler>,
}

impl GroupDiagnosis for Diagnosis {
    fn problems<'a>(&'a self, group: &'a GroupKey) -> BoxFuture<'a, Vec<Problem>> {
        Box::pin(async move {
            let snapshot = self.queries.snapshot(group).await;
            problems(snapshot.as_ref(), &self.sampler.summary(group))
        })
    }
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
