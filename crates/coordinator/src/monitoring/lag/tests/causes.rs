//! The causes that a group's problems name, their severities, and that none hides another.

use rsc_protocol::key_list::Coverage;
use rsc_protocol::pending::{BlockedMessages, EARLIER_ERROR, FailingKeys, HarmedKeys, TakenHandlers};
use rsc_protocol::problems::ProblemKind::{NoConsumer, Rebalancing, ResizeBlocked};
use rsc_protocol::problems::Severity::{self, Error, Info, Warning};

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

/// Reports that message 5 has been failing for an hour, and that its key has two more.
fn one_failing_key(member: &str) -> ShardReport {
    ShardReport {
        failing: Some(FailingKeys { count: 1, longest_ms: 3_600_000 }),
        blocked: Some(BlockedMessages { count: 3, oldest_id: id(5) }),
        ..report(member, vec![failed(5, "e")])
    }
}

/// Reports that this many of the owner's 36 recent keys are failing.
fn harmed(failing: u32) -> Option<HarmedKeys> {
    Some(HarmedKeys { failing, out_of: 36, ..HarmedKeys::default() })
}

/// A shard in which only the key of [`one_failing_key`] is left.
fn only_failing_key() -> GroupSample {
    at(1_000, &[5, 6, 7])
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

/// Returns the sample after `previous` of one shard, with its problems.
fn follow(previous: Option<&Sample>, group: SampledGroup, report: Option<ShardReport>) -> Sample {
    let mut next = next_sample(previous, &Arc::new(group), Wait::default(), [only_failing_key()]);
    let reports = report.map(|report| (0, report)).into_iter().collect();
    problems::add_to_sample(&mut next, previous, &group_key(), &reports, &LagSettings::default());
    next
}

fn severities(sample: &Sample) -> Vec<(ProblemKind, Severity)> {
    all_problems(sample).map(|problem| (problem.kind, problem.severity)).collect()
}

#[track_caller]
fn only_problem(sample: &Sample) -> &Problem {
    let all: Vec<&Problem> = all_problems(sample).collect();
    assert_eq!(all.len(), 1, "{all:#?}");
    all[0]
}

fn next_step(problem: &Problem) -> &str {
    problem.next_step.as_ref().map_or("", |step| &step.text)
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
    for (rounds, age) in [(2, "5 s"), (40, "3 min 15 s")] {
        let sample = run(two_members(), rounds, reports, |_| [at(1_000, &pending), at(1_000, &pending)]);
        let problem = only_problem(&sample);
        assert_eq!((problem.severity, problem.title.as_str()), (Warning, "1000 keys are failing"));
        let start = format!("Failures in shards 0-1 began {age} ago");
        assert!(problem.detail.starts_with(&start), "{problem:?}");
        assert!(!format!("{problem:?}").contains("HTTP"));
        assert_eq!(sample.failures.unwrap().common_error.unwrap(), "HTTP 503");
    }
}

#[test]
fn brief_failures_are_no_problem() {
    let reports = |round| [(0, report("m", vec![failed(1 + round, "e")]))].into();
    let sample = run(SampledGroup::owned_by("m", 1), 20, reports, |round| [at(1_000, &[1 + round])]);
    assert_eq!(severities(&sample), []);
}

#[test]
fn failing_key_is_a_warning_and_its_messages_are_no_lag() {
    let reports = |_| [(0, one_failing_key("m"))].into();
    let sample = run(SampledGroup::owned_by("m", 1), 100, reports, |_| [only_failing_key()]);
    assert_eq!(severities(&sample), [(Failing, Warning)]);
    assert_eq!((sample.blocked_messages, sample.oldest_unpaused_age_ms), (3, 0));
}

#[test]
fn failing_key_does_not_hide_the_load() {
    let reports =
        |round| [(0, ShardReport { queued_id: Some(id(10 + round)), ..one_failing_key("m") })].into();
    let sample =
        run(SampledGroup::owned_by("m", 1), 10, reports, |round| [at(10 + round, &[5, 6, 7, 10 + round])]);
    assert_eq!(severities(&sample), [(Behind, Warning), (Failing, Warning)]);
    assert_eq!(sample.notices[0].title, "Consumers are behind");
    assert_eq!(sample.oldest_unpaused_age_ms, 50_000 - 19);
}

#[test]
fn backlog_is_neither_load_nor_catching_up_while_every_message_fails() {
    // The consumers return to an old backlog, and each round blocks 100 more messages behind five keys.
    let mut sample = None;
    for _ in 0..8 {
        let group = Arc::new(SampledGroup::owned_by("m", 1).without_members());
        sample = Some(next_sample(sample.as_ref(), &group, Wait::default(), [at(4, &[])]));
    }
    let group = Arc::new(SampledGroup::owned_by("m", 1));
    for round in 0..9 {
        let pending = Vec::from_iter(5..105 + 100 * round);
        let shard = at(104 + 100 * round, &pending);
        let report = ShardReport {
            failing: Some(FailingKeys { count: 5, longest_ms: round * 5_000 }),
            blocked: Some(BlockedMessages { count: pending.len() as u64, oldest_id: id(5) }),
            ..report("m", vec![failed(5, "missing field")])
        };
        let mut next = next_sample(sample.as_ref(), &group, Wait::default(), [shard]);
        let reports = [(0, report)].into();
        problems::add_to_sample(&mut next, sample.as_ref(), &group_key(), &reports, &LagSettings::default());
        assert_eq!(only_problem(&next).title, "5 keys are failing", "round {round}");
        sample = Some(next);
    }
}

#[test]
fn backlog_is_no_load_while_every_message_becomes_a_dead_letter() {
    let is_behind = |dead_letters_per_round: u64| {
        let group = Arc::new(SampledGroup::owned_by("m", 1));
        let mut sample = None;
        for round in 1..=10 {
            let now = Timestamp::from_millis(5_000 * round);
            let round = round.unsigned_abs();
            let shards = [at(10 * round, &[])];
            let dead_letters = Some(dead_letters_per_round * round);
            let mut next = sample_at(sample.as_ref(), &group, Wait::default(), shards, now, dead_letters);
            let settings = LagSettings::default();
            problems::add_to_sample(&mut next, sample.as_ref(), &group_key(), &BTreeMap::new(), &settings);
            sample = Some(next);
        }
        all_problems(&sample.unwrap()).any(|problem| problem.kind == Behind)
    };
    assert!(is_behind(1));
    assert!(!is_behind(10));
}

#[test]
fn load_counts_as_catching_up_only_after_an_error_has_ended() {
    const STALL_ENDS: u64 = 20;
    let reports = |round| {
        let overloaded = ShardReport { queued_id: Some(id(10 + round)), ..report("n", Vec::new()) };
        [(0, report("m", Vec::new())), (1, overloaded)].into()
    };
    let shards = |round| {
        let pending: &[u64] = if round < STALL_ENDS { &[5] } else { &[] };
        [at(1_000, pending), at(10 + round, &[10 + round])]
    };
    let titles_after = |rounds| {
        let sample = run(two_members(), rounds, reports, shards);
        Vec::from_iter(all_problems(&sample).map(|problem| problem.title.clone()))
    };
    assert_eq!(titles_after(STALL_ENDS), ["No progress", "Consumers are behind"]);
    assert_eq!(titles_after(STALL_ENDS + 2), ["Catching up"]);
    assert_eq!(titles_after(STALL_ENDS + 10), ["Consumers are behind"]);
}

#[test]
fn failing_key_does_not_hide_that_the_consumers_are_gone() {
    let mut sample = follow(None, SampledGroup::owned_by("m", 1), Some(one_failing_key("m")));
    for _ in 0..6 {
        sample = follow(Some(&sample), SampledGroup::owned_by("m", 1).without_members(), None);
    }
    assert_eq!(severities(&sample), [(NoConsumer, Error)]);
}

#[test]
fn failing_message_that_blocks_its_shard_is_an_error() {
    let reports =
        |_| [(0, ShardReport { key_list: Some(Coverage::ShardBlocked), ..one_failing_key("m") })].into();
    let sample = run(SampledGroup::owned_by("m", 1), 10, reports, |_| [at(7, &[5, 6, 7])]);
    assert_eq!(severities(&sample), [(Failing, Error)]);
}

#[test]
fn outage_needs_ten_keys_and_over_a_quarter_in_one_member_or_in_the_group() {
    let outage = |harmed_keys: [u32; 4], out_of: u32| {
        const MEMBERS: [&str; 4] = ["m", "n", "o", "p"];
        let mut group = SampledGroup::owned_by("m", 4);
        (0..).zip(MEMBERS).for_each(|(shard, member)| group.assign(shard, member));
        let report = |shard: u32| {
            let failing = harmed_keys[shard as usize];
            let harmed = (failing > 0).then(|| HarmedKeys { failing, out_of, ..HarmedKeys::default() });
            (shard, ShardReport { harmed, ..one_failing_key(MEMBERS[shard as usize]) })
        };
        let sample = run(group, 1, |_| (0..4).map(report).collect(), |_| [only_failing_key(); 4]);
        let problem = only_problem(&sample);
        problem.is_error().then(|| problem.member_id.clone())
    };
    assert_eq!(outage([0, 10, 0, 1], 36), Some(Some("n".to_owned())));
    assert_eq!(outage([2, 36, 2, 2], 36), Some(Some("n".to_owned())));
    assert_eq!(outage([4, 4, 2, 0], 5), Some(None));
    assert_eq!(outage([3, 2, 2, 2], 3), None);
    assert_eq!(outage([10, 10, 10, 10], 40), None);
    assert_eq!(outage([6, 6, 0, 0], 12), None, "members without harmed keys count too");
    assert_eq!(outage([u32::MAX; 4], 0), Some(None));
}

#[test]
fn outage_whose_messages_are_all_dead_lettered_is_an_error() {
    let harmed = Some(HarmedKeys { dead_lettered: 10, out_of: 36, ..HarmedKeys::default() });
    let reports = |_| [(0, ShardReport { harmed, ..report("m", Vec::new()) })].into();
    let sample = run(SampledGroup::owned_by("m", 1), 1, reports, |_| [at(1_000, &[])]);
    assert_eq!(severities(&sample), [(Failing, Error)]);
}

#[test]
fn outage_of_batches_does_not_point_to_dead_letters() {
    let waiting = ShardReport { harmed: harmed(10), ..report("m", vec![key_row(5, KeyState::Busy)]) };
    let sample = follow(None, SampledGroup::owned_by("m", 1), Some(waiting));
    assert!(only_problem(&sample).detail.contains("whole batches fail"));
}

#[test]
fn outage_and_blocked_messages_outlast_a_handoff() {
    let mut sample: Option<Sample> = None;
    for round in 0..30 {
        let owner = if round % 8 < 4 { "m" } else { "n" };
        let report = match round % 4 {
            0 if round > 0 => None,
            1 if round > 1 => {
                Some(ShardReport { key_list: Some(Coverage::Partial), ..report(owner, vec![]) })
            }
            _ => Some(ShardReport { harmed: harmed(10), ..one_failing_key(owner) }),
        };
        let next = follow(sample.as_ref(), SampledGroup::owned_by(owner, 1), report);
        assert_eq!((severities(&next), next.blocked_messages), (vec![(Failing, Error)], 3), "round {round}");
        sample = Some(next);
    }
}

#[test]
fn first_sample_of_a_group_without_consumers_has_its_error() {
    let group = Arc::new(SampledGroup::owned_by("m", 1).without_members());
    let mut first =
        sample_at(None, &group, Wait::default(), [at(5, &[])], Timestamp::from_millis(50_000), None);
    problems::add_to_sample(&mut first, None, &group_key(), &BTreeMap::new(), &LagSettings::default());
    assert_eq!(severities(&first), [(NoConsumer, Error)]);
}

#[test]
fn taken_handlers_come_before_a_failing_key_and_are_an_error_once_stuck() {
    for (is_stuck, severity) in [(false, Warning), (true, Error)] {
        let handlers_taken = Some(TakenHandlers { count: 16, waited_ms: 6_000, is_stuck });
        let report = ShardReport { handlers_taken, ..one_failing_key("m") };
        let sample = follow(None, SampledGroup::owned_by("m", 1), Some(report));
        assert_eq!(severities(&sample), [(Stalled, severity), (Failing, Warning)]);
        assert_eq!(all_problems(&sample).next().unwrap().title, "All 16 handlers are taken");
    }
}

#[test]
fn failures_of_other_keys_do_not_hide_a_message_that_its_owner_has_lost() {
    let reports = |_| [(0, report("m", vec![failed(6, "e")]))].into();
    let sample = run(SampledGroup::owned_by("m", 1), 9, reports, |_| [at(1_000, &[5, 6])]);
    assert_eq!(severities(&sample), [(Stalled, Error), (Failing, Warning)]);
}

#[test]
fn unread_shard_stalls_only_if_its_owner_has_a_free_handler() {
    for has_idle_handlers in [false, true] {
        let reports = |round| {
            let working = ShardReport { has_idle_handlers, ..hung(round).remove(&0).unwrap() };
            [(0, working), (1, report("m", Vec::new()))].into()
        };
        let sample = run(SampledGroup::owned_by("m", 2), 8, reports, |_| [at(1_000, &[5]), at(5, &[])]);
        assert_eq!(sample.problems.is_empty(), !has_idle_handlers);
    }
}

#[test]
fn handler_that_works_and_then_declines_does_not_hang() {
    let sample = run(SampledGroup::owned_by("m", 1), 100, |round| hung(round % 4), |_| [at(1_000, &[5])]);
    assert_eq!(severities(&sample), []);
}

#[test]
fn long_job_is_named_and_does_not_hide_the_load() {
    let sample = run(SampledGroup::owned_by("m", 1), 8, hung, |_| [at(1_000, &[5])]);
    let problem = only_problem(&sample);
    assert!(problem.detail.starts_with("Message 5-0 in shard 0 has been running for 35 s"), "{problem:?}");

    let sample = run(SampledGroup::owned_by("m", 1), 8, hung, |round| [at(5 + round, &[5])]);
    let titles = Vec::from_iter(all_problems(&sample).map(|problem| problem.title.as_str()));
    assert_eq!(titles, ["Consumers are behind", "A long job is running"]);
}

#[test]
fn names_the_job_that_a_handoff_waits_for() {
    for (rounds, severity) in [(2, Info), (8, Warning)] {
        let mut group = SampledGroup::owned_by("m", 1);
        group.revoked.insert(0);
        let sample = run(group, rounds, hung, |_| [at(1_000, &[5])]);
        let problem = only_problem(&sample);
        assert_eq!((problem.kind, problem.severity), (Rebalancing, severity));
        assert!(problem.detail.contains("5-0") && next_step(problem).contains("handoff_wait"), "{problem:?}");
    }
}

#[test]
fn declined_message_is_no_error_and_no_lag() {
    let reports = |_| [(0, report("m", vec![key_row(5, KeyState::Delayed)]))].into();
    let sample = run(SampledGroup::owned_by("m", 1), 100, reports, |_| [at(1_000, &[5])]);
    let problem = only_problem(&sample);
    assert!(!problem.is_error() && problem.detail.contains("5-0 in shard 0 was declined"), "{problem:?}");
    assert_eq!(sample.oldest_unpaused_age_ms, 0);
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
        sample.notices.iter().any(|problem| next_step(problem).contains("add consumers"))
    };
    assert!(suggests(SampledGroup::owned_by("m", 2), false));
    assert!(!suggests(SampledGroup::owned_by("m", 2), true), "busy keys");
    assert!(!suggests(two_members(), false), "each member has one shard");
}

#[test]
fn clients_without_reports_get_one_warning() {
    let sample = last_sample(two_members(), 100, |round| [at(5, &[5]), at(7 + round, &[7])]);
    let problem = only_problem(&sample);
    assert_eq!((problem.kind, problem.severity), (Stalled, Warning));
    assert!(problem.detail.starts_with("In shards 0-1 of 2 members"), "{problem:?}");
}

#[test]
fn an_outage_and_the_first_new_owner_restart_the_stall_timeout() {
    let first_stall = |outages: &[u64], owner: fn(u64) -> &'static str| {
        let mut sample: Option<Sample> = None;
        (0..30).find(|round| {
            let group = Arc::new(SampledGroup::owned_by(owner(*round), 1));
            let mut next = next_sample(sample.as_ref(), &group, Wait::default(), [at(5, &[5])]);
            if let Some(previous) = sample.as_ref().filter(|_| outages.contains(round)) {
                next.forgive_outage(previous);
            }
            problems::add_to_sample(
                &mut next,
                sample.as_ref(),
                &group_key(),
                &BTreeMap::new(),
                &LagSettings::default(),
            );
            !kinds(sample.insert(next)).is_empty()
        })
    };
    assert_eq!(first_stall(&[], |_| "m"), Some(6));
    assert_eq!(first_stall(&[5], |_| "m"), Some(11));
    assert_eq!(first_stall(&[5, 10, 15], |_| "m"), Some(11));
    assert_eq!(first_stall(&[], |round| if round % 8 < 4 { "m" } else { "n" }), Some(10));
}

#[test]
fn outage_of_a_former_owner_ends_with_the_stall_timeout() {
    let left_behind = || Some(ShardReport { harmed: harmed(10), ..one_failing_key("m") });
    let mut sample = follow(None, SampledGroup::owned_by("m", 1), left_behind());
    for _ in 0..7 {
        sample = follow(Some(&sample), SampledGroup::owned_by("n", 1), left_behind());
    }
    assert!(sample.failures.is_none());
}

#[test]
fn timeouts_that_end_a_wait_for_handlers_are_a_problem_at_once() {
    let reports = |round| {
        let handlers_taken = Some(TakenHandlers { count: 16, waited_ms: 6_000, is_stuck: false });
        let waiting = ShardReport { handlers_taken, ..report("m", Vec::new()) };
        [(0, if round == 0 { waiting } else { report("m", vec![failed(5, "timed out")]) })].into()
    };
    let sample = run(SampledGroup::owned_by("m", 1), 2, reports, |_| [only_failing_key()]);
    assert_eq!(severities(&sample), [(Failing, Warning)]);
}

#[test]
fn scale_in_that_waits_for_blocked_keys_is_an_error_only_if_other_keys_wait() {
    let resizing_since = Timestamp::from_millis(100_000);
    let blocked_resize = |rounds, report: &ShardReport| {
        let mut group = SampledGroup::owned_by("m", 1);
        group.removed.insert(0);
        group.resizing_since = Some(resizing_since);
        let sample = run(group, rounds, |_| [(0, report.clone())].into(), |_| [only_failing_key()]);
        let problem = all_problems(&sample).find(|problem| problem.kind == ResizeBlocked);
        problem.map(|problem| (problem.severity, problem.since))
    };
    let failing = one_failing_key("m");
    let declined = report("m", vec![key_row(5, KeyState::Delayed)]);
    let blocking = ShardReport { key_list: Some(Coverage::ShardBlocked), ..failing.clone() };
    let unexplained = report("m", Vec::new());
    for (report, severity) in
        [(failing, Warning), (declined, Warning), (blocking, Error), (unexplained, Error)]
    {
        assert_eq!(blocked_resize(25, &report), None, "the resize is too recent");
        assert_eq!(blocked_resize(30, &report), Some((severity, Some(resizing_since))));
    }
}

#[test]
fn held_messages_are_behind_only_if_the_older_ones_are_not_blocked() {
    let is_behind_after_resize = |older: ShardReport| {
        let reports = |_| [(0, older.clone()), (1, report("m", vec![key_row(8, KeyState::Held)]))].into();
        let shards = |_| [only_failing_key(), at(1_000, &[8])];
        let sample = sample_reporting(SampledGroup::owned_by("m", 2), 20, |_| group_wait(), reports, shards);
        sample.notices.iter().any(|problem| problem.title == "Behind after a resize")
    };
    assert!(!is_behind_after_resize(one_failing_key("m")));
    assert!(is_behind_after_resize(report("m", vec![key_row(5, KeyState::Busy)])));
}
