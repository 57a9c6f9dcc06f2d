//! Lists the problems that a group's lag sample shows.

use std::collections::BTreeMap;
use std::time::Duration;

use rsc_actors::LagSettings;
use rsc_protocol::lag::Rate;
use rsc_protocol::pending::ShardReport;
use rsc_protocol::problems::{Action, Problem, ProblemKind, Severity, sentence};
use rsc_protocol::{GroupKey, ShardSet, format_duration, pluralize};

use super::{delays, failing, handlers, shards};
use crate::monitoring::sample::Sample;

/// Completes a sample with the `reports` of the shards' owners, and with its problems.
pub(crate) fn add_to_sample(
    sample: &mut Sample,
    previous: Option<&Sample>,
    key: &GroupKey,
    reports: &BTreeMap<u32, ShardReport>,
    settings: &LagSettings,
) {
    sample.add_reports(previous, key, reports, settings);
    let mut found = shards::find(key, sample, settings.stall_timeout);
    found.extend(handlers::find(sample));
    found.extend(failing::declining(sample));
    // Only the end of an error starts a recovery. While it lasts, other shards may well be overloaded.
    let has_ended =
        |error: &Problem| !found.iter().any(|problem| problem.is_error() && problem.kind == error.kind);
    if previous.is_some_and(|previous| previous.problems.iter().any(has_ended)) {
        sample.disrupted_at = Some(sample.at);
    }
    found.extend(delays::find(sample, previous, settings.stall_timeout));
    found.sort_by_key(|problem| problem.kind);
    (sample.problems, sample.notices) = found.into_iter().partition(Problem::is_error);
}

pub(crate) fn dead_letters(sample: &Sample) -> Option<Problem> {
    let count = sample.dead_letters.filter(|count| *count > 0)?;
    let title = pluralize(count, "dead letter");
    let mut detail = format!("the group has {title}");
    if let Some(Rate(rate)) = sample.rates.dead_letter().filter(|Rate(rate)| *rate >= 0.1) {
        detail += &format!(", and {rate:.1} more per second");
    }
    let problem =
        Problem::new(ProblemKind::DeadLetters, Severity::Warning, ShardSet::new(), title, sentence(&detail));
    Some(problem.with_next_step("Redrive or purge them", Action::ShowDeadLetters))
}

/// Reports that a group has had no sample for `age`. `error` is why the last attempt failed.
pub(crate) fn stale_sample(age: Duration, error: Option<&str>) -> Problem {
    let age = format_duration(age);
    let (cause, step) = match error {
        Some(error) => (format!(": {error}"), "Check Redis and the coordinator's permissions"),
        None => (String::new(), "Check that Redis responds quickly, or raise lag.max-reads-per-second"),
    };
    let detail = sentence(&format!("lag has not been sampled for {age}{cause}"));
    Problem::new(ProblemKind::SampleStale, Severity::Error, ShardSet::new(), "The sample is stale", detail)
        .with_next_step(step, Action::RunDoctor)
}

/// Reports that the settings of a group's stream cannot be decoded, for the given `reason`.
pub(crate) fn unreadable_settings(reason: &str) -> Problem {
    let title = "The stream's settings are unreadable";
    let detail = sentence(&format!("{reason}, so this coordinator trims nothing and cannot change them"));
    Problem::new(ProblemKind::Unavailable, Severity::Warning, ShardSet::new(), title, detail)
        .with_next_step("Run the version that has written them, or remove them", Action::RunDoctor)
}
