//! Adds up the failing keys of all shards, and finds their effect on the other keys.

use std::collections::BTreeMap;

use rsc_actors::LagSettings;
use rsc_group_core::ShardSet;
use rsc_protocol::pending::{EARLIER_ERROR, OUTAGE_KEYS, ShardReport};
use tokio::time::Instant;

use super::Sample;
use super::reports::is_failing;
use crate::data::selection::{ErrorCounts, pattern};

/// The keys of a group that keep failing.
pub(crate) struct Failures {
    pub(crate) shards: ShardSet,
    /// Message data, which must stay out of the problem.
    pub(crate) common_error: Option<String>,
    pub(crate) keys: u64,
    /// Since when keys have been failing without a break. Those may have been other keys.
    pub(crate) since: Instant,
    /// Since when the other keys of some shard have been waiting for a failing one.
    blocking_since: Option<Instant>,
    pub(crate) harm: Harm,
}

/// The effect of failures on the keys that have none.
pub(crate) enum Harm {
    None,
    /// They wait for the failing keys of these shards.
    Blocking(ShardSet),
    /// They begin to fail too, in these members.
    Outage(Vec<String>),
}

impl Failures {
    /// Returns `None` if no key fails, or if the failures are brief and there is no outage.
    pub(crate) fn find(
        sample: &Sample,
        previous: Option<&Sample>,
        reports: &BTreeMap<u32, ShardReport>,
        settings: &LagSettings,
    ) -> Option<Self> {
        let failing = || {
            sample.activity.iter().filter_map(|(shard, activity)| Some((*shard, activity.failing.as_ref()?)))
        };
        let first_failure = failing().map(|(_, failing)| failing.since).min().unwrap_or(sample.at);
        // Calls that have taken all handlers before they timed out are no brief failure.
        let had_taken_handlers = previous.is_some_and(|previous| {
            previous.activity.values().any(|activity| activity.handlers_taken.is_some())
        });
        let is_lasting = failing()
            .any(|(_, failing)| had_taken_handlers || sample.at - failing.since >= settings.sample_interval);
        let members_in_outage = members_in_outage(sample);
        if !is_lasting && members_in_outage.is_empty() {
            return None;
        }
        let known = previous.and_then(|previous| previous.failures.as_ref());
        let mut shards: ShardSet = failing().map(|(shard, _)| shard).collect();
        let blocking: ShardSet = shards.iter().filter(|shard| sample.holds_up_other_keys(*shard)).collect();
        // An instance that has just started must not give a lasting error another stall timeout.
        let first_seen = if previous.is_some() { sample.at } else { first_failure };
        let blocking_since = known.and_then(|known| known.blocking_since).unwrap_or(first_seen);
        let blocking_since = (!blocking.is_empty()).then_some(blocking_since);
        let harm = if !members_in_outage.is_empty() {
            // Their keys do not count as failing if each failure is dead-lettered at once.
            let with_streak = sample.activity.iter().filter(|(_, activity)| activity.failure_streak > 0);
            shards.extend(with_streak.map(|(shard, _)| *shard));
            Harm::Outage(members_in_outage)
        } else if blocking_since.is_some_and(|since| sample.at - since >= settings.stall_timeout) {
            Harm::Blocking(blocking)
        } else {
            Harm::None
        };
        Some(Failures {
            common_error: common_error(&shards, reports, known),
            shards,
            keys: failing().map(|(_, failing)| failing.keys).fold(0, u64::saturating_add),
            since: known.map_or(first_failure, |known| known.since.min(first_failure)),
            blocking_since,
            harm,
        })
    }
}

/// Returns the members in which key after key has begun to fail, with no success between.
///
/// One broken member is enough. If most members have a streak, theirs count together, because a group with
/// few keys gives each member only some of them.
fn members_in_outage(sample: &Sample) -> Vec<String> {
    let mut streaks: BTreeMap<&str, u64> = BTreeMap::new();
    for activity in sample.activity.values().filter(|activity| activity.failure_streak > 0) {
        *streaks.entry(&activity.member_id).or_default() += activity.failure_streak;
    }
    let is_outage = |keys: u64| keys >= OUTAGE_KEYS as u64;
    let is_group_wide = is_outage(streaks.values().sum()) && streaks.len() > sample.group.owner_count() / 2;
    let members = streaks.into_iter().filter(|(_, keys)| is_group_wide || is_outage(*keys));
    members.map(|(member, _)| member.to_owned()).collect()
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
