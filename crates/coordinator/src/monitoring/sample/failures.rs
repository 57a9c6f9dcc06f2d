//! Adds up the failing keys of all shards, and finds their effect on the other keys.

use std::collections::BTreeMap;
use std::time::Duration;

use rsc_actors::LagSettings;
use rsc_group_core::ShardSet;
use rsc_protocol::pending::{EARLIER_ERROR, ShardReport};
use tokio::time::Instant;

use super::Sample;
use super::harm::HarmedShare;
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
    /// A large share of them fail too.
    Outage(HarmedShare),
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
        // Neither are those that are reported in place of a delay.
        let explains_delay = Duration::from_millis(sample.oldest_unpaused_age_ms) > settings.stall_timeout
            && sample.mostly_fails();
        let is_lasting = failing().any(|(_, failing)| {
            had_taken_handlers || explains_delay || sample.at - failing.since >= settings.sample_interval
        });
        let outage = sample.harm.outage.as_ref().filter(|outage| !outage.is_mostly_declined());
        if !is_lasting && outage.is_none() {
            return None;
        }
        let known = previous.and_then(|previous| previous.failures.as_ref());
        let mut shards: ShardSet = failing().map(|(shard, _)| shard).collect();
        let blocking: ShardSet = shards.iter().filter(|shard| sample.holds_up_other_keys(*shard)).collect();
        // An instance that has just started must not give a lasting error another stall timeout.
        let first_seen = if previous.is_some() { sample.at } else { first_failure };
        let blocking_since = known.and_then(|known| known.blocking_since).unwrap_or(first_seen);
        let blocking_since = (!blocking.is_empty()).then_some(blocking_since);
        let harm = if let Some(outage) = outage {
            // Their keys do not count as failing if each failure is dead-lettered at once.
            shards.extend(outage.shards.iter());
            Harm::Outage(outage.clone())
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

/// Returns an error with the most frequent pattern among the listed keys of `shards`. The pattern itself
/// would hide numbers and IDs, which help to find the cause.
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
