//! Describes the failing keys of all shards in one problem.
//!
//! Some keys of a large service are always failing, so that alone is a warning. It becomes an error with
//! the harm to other keys.

use rsc_actors::runtime::time::millis;
use rsc_protocol::problems::{Action, Problem, ProblemKind, Severity, sentence};
use rsc_protocol::{format_duration, pluralize};

use crate::sample::Sample;
use crate::sample::failures::{Failures, Harm};

pub(super) fn describe(failures: &Failures, sample: &Sample) -> Problem {
    let elapsed = sample.at - failures.since;
    let verb = if failures.keys == 1 { "is" } else { "are" };
    let count = format!("{} {verb} failing", pluralize(failures.keys, "key"));
    let place = failures.shards.describe();
    let history = format!("failures in {place} began {} ago", format_duration(elapsed));
    // An outage has no failing key if each failure is dead-lettered, or is that of a whole batch.
    let is_dead_lettering = sample.has_new_dead_letters() || sample.total.pending == 0;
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
        Harm::Outage(members) => {
            let members = match &members[..] {
                [only] => format!("member {:?}", member_id.insert(only.clone())),
                _ => pluralize(members.len() as u64, "member"),
            };
            let result = match failures.keys {
                0 if is_dead_lettering => "their messages are given up".to_owned(),
                0 => "whole batches fail or time out".to_owned(),
                _ => count,
            };
            let detail = format!("no call has succeeded in {members} since the latest failures began");
            (Severity::Error, "Key after key is failing".to_owned(), format!("{detail}, and {result}"))
        }
    };
    let (step, action) = match failures.keys {
        0 if is_dead_lettering => ("Fix the cause of the error", Action::ShowDeadLetters),
        0 => ("Fix the cause of the error in the consumer's log", Action::ShowMembers),
        1 => ("Fix the cause of the error, or skip the message", Action::ShowKeys),
        _ => ("Fix the cause of the error", Action::ShowKeys),
    };
    let problem =
        Problem::new(ProblemKind::Failing, severity, failures.shards.clone(), title, sentence(&detail));
    let since = sample.redis_time.map(|now| now.plus(-millis(elapsed)));
    Problem { member_id, since, ..problem.with_next_step(step, action) }
}
