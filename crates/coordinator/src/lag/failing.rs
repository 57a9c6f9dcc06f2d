//! Adds up the failing keys of all shards to one problem (protocol: "Problems"). Performs no I/O.

use std::collections::BTreeMap;

use rsc_actors::LagSettings;
use rsc_actors::runtime::time::millis;
use rsc_core::ShardSet;
use rsc_protocol::pending::{EARLIER_ERROR, KeyState, ShardReport};
use rsc_protocol::problems::{Problem, ProblemKind, Severity};
use rsc_protocol::{GroupKey, pluralize};
use tokio::time::Instant;

use super::reports::is_failing;
use super::sampler::Sample;
use crate::data::selection::{ErrorCounts, pattern};
use crate::stream::shell_arguments;

/// The keys of a group that keep failing.
pub(super) struct Failures {
    pub(super) shards: ShardSet,
    /// Message data, which must stay out of the problem.
    pub(super) common_error: Option<String>,
    keys: u64,
    /// Since when keys have been failing without a break. Those may have been other keys.
    since: Instant,
    pub(super) severity: Severity,
    /// Whether the group has acknowledged anything since the previous sample.
    is_flowing: bool,
}

impl Failures {
    /// Returns `None` if no key fails, or if the failures are brief and other messages flow.
    pub(super) fn find(
        sample: &Sample,
        previous: Option<&Sample>,
        reports: &BTreeMap<u32, ShardReport>,
        settings: &LagSettings,
    ) -> Option<Self> {
        let failing = || {
            sample.activity.iter().filter_map(|(shard, activity)| Some((*shard, activity.failing.as_ref()?)))
        };
        let first_failure = failing().map(|(_, failing)| failing.since).min()?;
        let longest = sample.at - first_failure;
        let is_lasting = longest >= settings.sample_interval;
        let is_flowing = previous.is_none() || has_acknowledged(sample);
        let severity = if longest >= settings.stall_timeout || (is_lasting && !is_flowing) {
            Severity::Error
        } else if is_lasting || !is_flowing || has_overdue_failing_head(sample, settings) {
            Severity::Warning
        } else {
            return None;
        };
        let known = previous.and_then(|previous| previous.failures.as_ref());
        let shards: ShardSet = failing().map(|(shard, _)| shard).collect();
        Some(Failures {
            common_error: common_error(&shards, reports, known),
            shards,
            keys: failing().map(|(_, failing)| failing.keys).fold(0, u64::saturating_add),
            since: known.map_or(first_failure, |known| known.since.min(first_failure)),
            severity,
            is_flowing,
        })
    }

    pub(super) fn describe(&self, key: &GroupKey, sample: &Sample) -> Problem {
        let elapsed = sample.at - self.since;
        let verb = if self.keys == 1 { "is" } else { "are" };
        let others = if self.is_flowing { "other keys continue" } else { "nothing is being acknowledged" };
        let message = format!(
            "{} {verb} failing in {}; the failures began {}s ago, and {others}",
            pluralize(self.keys, "key"),
            self.shards.describe(),
            elapsed.as_secs()
        );
        let remedy = match self.keys {
            1 => "fix the cause of the error, or skip the message",
            _ => "fix the cause of the error, and the retries will succeed",
        };
        let names = shell_arguments(key);
        let hint = format!(
            "{remedy}; to retry at once: rsc retry {names} --all; to see keys and errors: rsc pending {names}"
        );
        let problem = Problem::new(ProblemKind::Failing, self.severity, self.shards.clone(), message);
        Problem { since: sample.redis_time.map(|now| now.plus(-millis(elapsed))), ..problem.with_hint(hint) }
    }
}

/// Returns whether the group has finished a message since the previous sample.
fn has_acknowledged(sample: &Sample) -> bool {
    sample.shards.iter().any(|(_, state)| {
        let acknowledged = state.throughput.and_then(|throughput| throughput.acknowledged);
        acknowledged.is_some_and(|count| count > 0)
            || state.head.as_ref().is_some_and(|head| head.advances.last == Some(sample.at))
    })
}

/// Returns whether a shard that would otherwise count as stalled has an oldest message that has failed.
fn has_overdue_failing_head(sample: &Sample, settings: &LagSettings) -> bool {
    sample.shards.iter().any(|(shard, state)| {
        state.head.as_ref().is_some_and(|head| sample.at - head.since >= settings.stall_timeout)
            && sample
                .activity
                .get(shard)
                .is_some_and(|activity| activity.head_state == Some(KeyState::Failing))
    })
}

/// Returns an error with the most frequent pattern among the listed keys of `shards`. The pattern itself
/// would hide a status code.
///
/// A new owner learns an error only from its own attempt, so until then the `known` one stays.
fn common_error(
    shards: &ShardSet,
    reports: &BTreeMap<u32, ShardReport>,
    known: Option<&Failures>,
) -> Option<String> {
    let rows = shards.iter().filter_map(|shard| reports.get(&shard)).flat_map(|report| &report.keys);
    let errors = rows.filter(|row| is_failing(row)).filter_map(|row| row.last_error.as_deref());
    let errors: Vec<&str> = errors.filter(|error| *error != EARLIER_ERROR).collect();
    let mut counts = ErrorCounts::default();
    for error in &errors {
        counts.add(Some(*error));
    }
    let Some(most_frequent) = counts.most_frequent().into_iter().next() else {
        return known?.common_error.clone();
    };
    errors
        .into_iter()
        .find(|error| *error == most_frequent.error || pattern(error) == most_frequent.error)
        .map(str::to_owned)
}
