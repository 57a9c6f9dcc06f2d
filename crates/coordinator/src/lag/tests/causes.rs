//! The cause that a group's first problem names, and the advice that comes with it.

use rsc_protocol::pending::{EARLIER_ERROR, FailingKeys};
use rsc_protocol::problems::ProblemKind::{Behind, Rebalancing};
use rsc_protocol::problems::{Problem, Severity};

use super::*;

/// Returns a group in which `m` owns shard 0, and `n` shard 1.
fn two_members() -> SampledGroup {
    let mut group = SampledGroup::owned_by("m", 2);
    group.assign(1, "n");
    group
}

fn report(member: &str, keys: Vec<KeyReport>) -> ShardReport {
    ShardReport { member_id: member.to_owned(), keys, ..ShardReport::default() }
}

fn failed(message: u64, error: &str) -> KeyReport {
    KeyReport { last_error: Some(error.to_owned()), ..key_row(message, KeyState::Failing) }
}

/// Reports that message 5 of shard 0 has been running since the first round.
fn hung(round: u64) -> BTreeMap<u32, ShardReport> {
    let row = KeyReport { running_ms: Some(round * 5_000), ..key_row(5, KeyState::Running) };
    [(0, report("m", vec![row]))].into()
}

fn run<const N: usize>(
    group: SampledGroup,
    rounds: u64,
    reports: impl Fn(u64) -> BTreeMap<u32, ShardReport>,
    script: impl Fn(u64) -> [GroupSample; N],
) -> Sample {
    sample_reporting(group, rounds, |_| Wait::default(), reports, script)
}

#[track_caller]
fn only_problem(sample: &Sample) -> &Problem {
    let all: Vec<&Problem> = sample.problems.iter().chain(&sample.notices).collect();
    assert_eq!(all.len(), 1, "{all:#?}");
    all[0]
}

fn hint(problem: &Problem) -> &str {
    problem.hint.as_deref().unwrap_or_default()
}

#[test]
fn failing_keys_of_all_members_are_one_problem_without_their_error() {
    let pending = Vec::from_iter(5..505);
    let reports = |round: u64| {
        // After round 3, the shards' owners know only what a former owner has recorded.
        let error = |text| if round > 3 { EARLIER_ERROR } else { text };
        let keys =
            vec![failed(5, error("bad input")), failed(6, error("HTTP 503")), failed(7, error("HTTP 504"))];
        let failing = Some(FailingKeys { count: 500, longest_ms: round * 5_000 });
        [(0, "m"), (1, "n")]
            .map(|(shard, member)| (shard, ShardReport { failing, ..report(member, keys.clone()) }))
            .into()
    };
    for rounds in [2, 40] {
        let sample = run(two_members(), rounds, reports, |_| [at(504, &pending), at(504, &pending)]);
        let problem = only_problem(&sample);
        assert_eq!((problem.kind, problem.severity), (Failing, Severity::Error));
        let start =
            format!("1000 keys are failing in shards 0-1; the failures began {}s ago", (rounds - 1) * 5);
        assert!(problem.message.starts_with(&start), "{problem:?}");
        assert!(!format!("{problem:?}").contains("HTTP"));
        assert_eq!(sample.failures.unwrap().common_error.unwrap(), "HTTP 503");
    }
}

#[test]
fn failures_beside_progress_matter_only_if_they_last() {
    let severity = |rounds, failing_message: fn(u64) -> u64| {
        let reports = |round| [(0, report("m", vec![failed(failing_message(round), "e")]))].into();
        let script = |round| [at(100 + round, &[failing_message(round)])];
        let sample = run(SampledGroup::owned_by("m", 1), rounds, reports, script);
        sample.failures.as_ref().map(|_| only_problem(&sample).severity)
    };
    assert_eq!(severity(20, |round| 1 + round), None, "each retry succeeds");
    assert_eq!(severity(2, |_| 5), Some(Severity::Warning));
    assert_eq!(severity(7, |_| 5), Some(Severity::Error));
}

#[test]
fn brief_failures_of_other_keys_do_not_hide_a_stall() {
    let reports = |round: u64| [(0, report("m", vec![failed(6 + round / 3, "e")]))].into();
    let script = |round: u64| [at(100 + round, &[5, 6 + round / 3])];
    assert_eq!(kinds(&run(SampledGroup::owned_by("m", 1), 9, reports, script)), on(Stalled, "0"));
}

#[test]
fn failing_message_is_not_stalled_while_its_shard_moves() {
    let mut sample: Option<Sample> = None;
    for round in 0..30 {
        let owner = if round % 8 < 4 { "m" } else { "n" };
        let group = Arc::new(SampledGroup::owned_by(owner, 1));
        let mut next = next_sample(sample.as_ref(), &group, Wait::default(), [at(10 + round, &[5])]);
        let has_reported = round % 4 != 0;
        let reports = has_reported.then(|| (0, report(owner, vec![failed(5, "e")]))).into_iter().collect();
        next.find_problems(sample.as_ref(), &group_key(), &reports, &LagSettings::default());
        if round > 7 {
            assert_eq!(kinds(&next), on(Failing, "0"), "round {round}");
        }
        sample = Some(next);
    }
}

/// A session begins with an empty report, and a report can be newer than its sample.
#[test]
fn failing_message_is_not_stalled_while_reports_omit_it() {
    let later_reports = [vec![], vec![key_row(7, KeyState::Busy)], vec![failed(7, "e")]];
    for rows in later_reports {
        let reports = |round| {
            let rows = if round < 10 { vec![failed(5, "e")] } else { rows.clone() };
            [(0, report("m", rows))].into()
        };
        let sample = run(SampledGroup::owned_by("m", 1), 14, reports, |round| [at(10 + round, &[5, 7])]);
        let problem = only_problem(&sample);
        assert_eq!((problem.kind, problem.severity), (Failing, Severity::Error), "{rows:?}");
        assert!(problem.message.contains("began 65s ago"), "{problem:?}");
    }
}

#[test]
fn failing_message_stalls_once_reports_have_omitted_it_for_the_stall_timeout() {
    let reports = |round| [(0, report("m", if round < 10 { vec![failed(5, "e")] } else { vec![] }))].into();
    let after = |rounds| run(SampledGroup::owned_by("m", 1), rounds, reports, |round| [at(10 + round, &[5])]);
    assert_eq!(kinds(&after(16)), on(Failing, "0"));
    assert_eq!(kinds(&after(17)), on(Stalled, "0"));
}

#[test]
fn handler_that_works_and_then_declines_does_not_hang() {
    let sample = run(SampledGroup::owned_by("m", 1), 100, |round| hung(round % 4), |_| [at(5, &[5])]);
    assert_eq!(kinds(&sample), []);
}

#[test]
fn names_the_job_that_a_members_shards_wait_for() {
    let sample = run(SampledGroup::owned_by("m", 2), 8, hung, |_| [at(5, &[5]), at(7, &[7])]);
    let problem = only_problem(&sample);
    assert_eq!((problem.kind, problem.shards.len()), (Behind, 2));
    assert!(problem.message.starts_with("message 5-0 in shard 0 has been running for 35s"), "{problem:?}");
    assert!(!hint(problem).contains("add consumers"));
}

#[test]
fn names_the_job_that_a_handoff_waits_for() {
    for (rounds, severity) in [(2, Severity::Info), (8, Severity::Warning)] {
        let mut group = SampledGroup::owned_by("m", 2);
        group.revoked.insert(0);
        let sample = run(group, rounds, hung, |_| [at(5, &[5]), at(7, &[7])]);
        let problem = only_problem(&sample);
        assert_eq!((problem.kind, problem.severity), (Rebalancing, severity));
        assert!(problem.message.contains("5-0") && hint(problem).contains("handoff_wait"), "{problem:?}");
    }
}

#[test]
fn declined_message_is_no_error() {
    let reports = |_| [(0, report("m", vec![key_row(5, KeyState::Delayed)]))].into();
    let sample = run(SampledGroup::owned_by("m", 1), 100, reports, |round| [at(10 + round, &[5])]);
    let problem = only_problem(&sample);
    assert!(!problem.is_error() && problem.message.contains("5-0 in shard 0 was declined"), "{problem:?}");
}

#[test]
fn suggests_more_consumers_only_if_one_could_take_over_a_late_shard() {
    let suggests = |group, has_idle_handlers| {
        let reports = |round| {
            let busy = KeyReport { queue_length: 100, ..key_row(1 + round, KeyState::Busy) };
            let report = ShardReport { has_idle_handlers, ..report("m", vec![busy]) };
            [(0, report.clone()), (1, report)].into()
        };
        let sample = run(group, 10, reports, |round| [at(1 + round, &[1 + round]); 2]);
        sample.notices.iter().any(|problem| hint(problem).contains("add consumers"))
    };
    assert!(suggests(SampledGroup::owned_by("m", 2), false));
    assert!(!suggests(SampledGroup::owned_by("m", 2), true), "busy keys");
    assert!(!suggests(two_members(), false), "each member has one shard");
}

#[test]
fn backlog_of_a_long_job_is_not_taken_for_load() {
    let suggests_consumers = |rounds| {
        let reports = |round| if round < 10 { hung(round) } else { BTreeMap::new() };
        let script = |round: u64| [at(5 + round.saturating_sub(9), &[5 + round.saturating_sub(9)]); 2];
        hint(only_problem(&run(SampledGroup::owned_by("m", 2), rounds, reports, script)))
            .contains("add consumers")
    };
    assert!(!suggests_consumers(11));
    assert!(suggests_consumers(16));
}

#[test]
fn members_without_reports_that_stall_together_are_one_problem() {
    let sample = last_sample(two_members(), 7, |_| [at(5, &[5]), at(7, &[7])]);
    let problem = only_problem(&sample);
    assert!(problem.message.starts_with("shards 0-1 of 2 members") && !hint(problem).contains("restart"));
}

#[test]
fn an_outage_and_the_first_new_owner_restart_the_stall_timeout() {
    let first_error = |outages: &[u64], owner: fn(u64) -> &'static str| {
        let mut sample: Option<Sample> = None;
        (0..30).find(|round| {
            let group = Arc::new(SampledGroup::owned_by(owner(*round), 1));
            let mut next = next_sample(sample.as_ref(), &group, Wait::default(), [at(5, &[5])]);
            if let Some(previous) = sample.as_ref().filter(|_| outages.contains(round)) {
                next.forgive_outage(previous);
            }
            next.find_problems(sample.as_ref(), &group_key(), &BTreeMap::new(), &LagSettings::default());
            !sample.insert(next).problems.is_empty()
        })
    };
    assert_eq!(first_error(&[], |_| "m"), Some(6));
    assert_eq!(first_error(&[5], |_| "m"), Some(11));
    assert_eq!(first_error(&[5, 10, 15], |_| "m"), Some(11));
    assert_eq!(first_error(&[], |round| if round % 8 < 4 { "m" } else { "n" }), Some(10));
}
