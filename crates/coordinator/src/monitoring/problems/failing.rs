//! Describes the failing keys of all shards in one problem, and the declined keys in another.
//!
//! Some keys of a large service are always failing, so that alone is a warning. It becomes an error with
//! the harm to other keys.

use rsc_actors::runtime::time::millis;
use rsc_protocol::problems::{Action, Problem, ProblemKind, Severity, sentence};
use rsc_protocol::{ShardSet, format_duration, pluralize};

use crate::monitoring::sample::Sample;
use crate::monitoring::sample::failures::{Failures, Harm};
use crate::monitoring::sample::harm::HarmedShare;

pub(super) fn describe(failures: &Failures, sample: &Sample) -> Problem {
    let elapsed = sample.at - failures.since;
    let verb = if failures.keys == 1 { "is" } else { "are" };
    let count = format!("{} {verb} failing", pluralize(failures.keys, "key"));
    let place = failures.shards.describe();
    let history = format!("failures in {place} began {} ago", format_duration(elapsed));
    let is_dead_lettering =
        matches!(&failures.harm, Harm::Outage(outage) if outage.dead_lettered > outage.failing);
    let mut member_id = None;
    let (severity, title, detail) = match &failures.harm {
        Harm::None => {
            (Severity::Warning, count, format!("{history}, and a failing key's later messages wait"))
        }
        Harm::Blocking(shards) => (
            Severity::Error,
            format!("{count}, and others wait"),
            format!("{history}, and those in {} hold up all other keys too", shards.describe()),
        ),
        Harm::Outage(outage) => {
            member_id = only_member(outage);
            let result = match failures.keys {
                _ if is_dead_lettering => "their messages become dead letters".to_owned(),
                0 => "whole batches fail or time out".to_owned(),
                _ => count,
            };
            let title = format!("{}% of recent keys are failing", outage.percent());
            (
                Severity::Error,
                title,
                format!("the handler fails for {}, and {result}", describe_share(outage)),
            )
        }
    };
    let (step, action) = match failures.keys {
        _ if is_dead_lettering => ("Fix the cause of the error", Action::ShowDeadLetters),
        0 => ("Fix the cause of the error in the consumer's log", Action::ShowMembers),
        1 => ("Fix the cause of the error, or skip the message", Action::ShowKeys),
        _ => ("Fix the cause of the error", Action::ShowKeys),
    };
    let problem =
        Problem::new(ProblemKind::Failing, severity, failures.shards.clone(), title, sentence(&detail));
    let since = sample.redis_time.map(|now| now.plus(-millis(elapsed)));
    Problem { member_id, since, ..problem.with_next_step(step, action) }
}

/// Describes declines that harm a large share of the recent keys, or that hold up whole shards.
pub(super) fn declining(sample: &Sample) -> Option<Problem> {
    let error = |shards, title: &str, detail: &str| {
        Problem::new(ProblemKind::Declining, Severity::Error, shards, title, sentence(detail))
            .with_next_step("Find out why the handler declines, such as a rate limit", Action::ShowKeys)
    };
    if let Some(outage) = sample.harm.outage.as_ref().filter(|outage| outage.is_mostly_declined()) {
        let title = format!("{}% of recent keys are being declined", outage.percent());
        let detail = format!("the handler keeps declining the messages of {}", describe_share(outage));
        return Some(Problem {
            member_id: only_member(outage),
            ..error(outage.shards.clone(), &title, &detail)
        });
    }
    let declined = sample.activity.iter().filter(|(_, activity)| activity.keeps_declining);
    let blocking: ShardSet =
        declined.map(|(shard, _)| *shard).filter(|shard| sample.holds_up_other_keys(*shard)).collect();
    if blocking.is_empty() {
        return None;
    }
    let detail = format!(
        "the handler keeps declining messages in {}, which hold up all other keys too",
        blocking.describe()
    );
    Some(error(blocking, "Messages are being declined, and others wait", &detail))
}

fn only_member(outage: &HarmedShare) -> Option<String> {
    outage.members.first().filter(|_| outage.members.len() == 1).cloned()
}

/// Returns `40% of the keys with recent messages in 3 members`.
fn describe_share(outage: &HarmedShare) -> String {
    let members = match only_member(outage) {
        Some(member) => format!("member {member:?}"),
        None => pluralize(outage.members.len() as u64, "member"),
    };
    format!("{}% of the keys with recent messages in {members}", outage.percent())
}
