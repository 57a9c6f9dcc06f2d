//! Message-flow rules, applied to scripted samples that are five seconds apart.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rsc_actors::storage::retained::RetainedShards;
use rsc_protocol::lag::Rate;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::{KeyReport, KeyState, ShardReport};
use rsc_protocol::problems::Problem;
use rsc_protocol::problems::ProblemKind::{self, Behind, Failing, Stalled, Trimmed};
use rsc_protocol::retained::RetainedKeys;
use rsc_protocol::{GroupKey, Timestamp};
use rsc_store::{CounterScope, GroupSample, ShardSample, StreamSample};
use tokio::time::Instant;

use crate::LagSettings;
use crate::monitoring::problems;
use crate::monitoring::sample::ordering::Wait;
use crate::monitoring::sample::shard::ShardState;
use crate::monitoring::sample::{Readings, Sample, SampledGroup};

mod causes;
mod simulation;

fn id(milliseconds: u64) -> EntryId {
    EntryId { milliseconds, sequence: 0 }
}

/// A group that was delivered messages up to `cursor` out of 1 to 1000, and has `pending` ones.
fn at(cursor: u64, pending: &[u64]) -> GroupSample {
    GroupSample {
        cursor: id(cursor),
        unread: 1_000 - cursor,
        next_id: (cursor < 1_000).then(|| id(cursor + 1)),
        pending: pending.len() as u64,
        oldest_pending_id: pending.first().copied().map(id),
        ..GroupSample::default()
    }
}

/// Returns the last round's problems. One member owns all shards, and `script` gets the round.
fn problems<const N: usize>(
    rounds: u64,
    script: impl Fn(u64) -> [GroupSample; N],
) -> Vec<(ProblemKind, String)> {
    kinds(&last_sample(SampledGroup::owned_by("m", N as u32), rounds, script))
}

fn all_problems(sample: &Sample) -> impl Iterator<Item = &Problem> {
    sample.problems.iter().chain(&sample.notices)
}

/// Leaves out `BEHIND`, because the messages of these scripts are all old.
fn kinds(sample: &Sample) -> Vec<(ProblemKind, String)> {
    all_problems(sample)
        .filter(|problem| problem.kind != Behind)
        .map(|problem| (problem.kind, problem.shards.to_string()))
        .collect()
}

fn last_sample<const N: usize>(
    group: SampledGroup,
    rounds: u64,
    script: impl Fn(u64) -> [GroupSample; N],
) -> Sample {
    sample_waiting(group, rounds, |_| Wait::default(), script)
}

fn sample_waiting<const N: usize>(
    group: SampledGroup,
    rounds: u64,
    wait: impl Fn(u64) -> Wait,
    script: impl Fn(u64) -> [GroupSample; N],
) -> Sample {
    sample_reporting(group, rounds, wait, |_| BTreeMap::new(), script)
}

fn sample_reporting<const N: usize>(
    group: SampledGroup,
    rounds: u64,
    wait: impl Fn(u64) -> Wait,
    reports: impl Fn(u64) -> BTreeMap<u32, ShardReport>,
    script: impl Fn(u64) -> [GroupSample; N],
) -> Sample {
    sample_retaining(group, rounds, wait, reports, |_| RetainedShards::new(), script)
}

fn sample_retaining<const N: usize>(
    group: SampledGroup,
    rounds: u64,
    wait: impl Fn(u64) -> Wait,
    reports: impl Fn(u64) -> BTreeMap<u32, ShardReport>,
    retained: impl Fn(u64) -> RetainedShards,
    script: impl Fn(u64) -> [GroupSample; N],
) -> Sample {
    let group = Arc::new(group);
    let mut sample = None;
    for round in 0..rounds {
        let mut next = next_sample(sample.as_ref(), &group, wait(round), script(round));
        next.add_retained(sample.as_ref(), &retained(round));
        problems::add_to_sample(
            &mut next,
            sample.as_ref(),
            &group_key(),
            &reports(round),
            &LagSettings::default(),
        );
        sample = Some(next);
    }
    sample.unwrap()
}

fn group_key() -> GroupKey {
    GroupKey::new("orders", "g").unwrap()
}

/// Returns the sample that is taken five seconds after `previous`, without its problems.
fn next_sample<const N: usize>(
    previous: Option<&Sample>,
    group: &Arc<SampledGroup>,
    wait: Wait,
    shards: [GroupSample; N],
) -> Sample {
    let elapsed_ms =
        previous.and_then(|previous| previous.redis_time).map_or(0, |time| time.since(Timestamp::default()));
    sample_at(previous, group, wait, shards, Timestamp::from_millis(elapsed_ms + 5_000), None)
}

/// Like [`next_sample`], when Redis's clock reads `now`.
fn sample_at<const N: usize>(
    previous: Option<&Sample>,
    group: &Arc<SampledGroup>,
    wait: Wait,
    shards: [GroupSample; N],
    now: Timestamp,
    dead_letters: Option<u64>,
) -> Sample {
    let stream = |group| {
        ShardSample::Stream(StreamSample {
            now,
            length: 1_000,
            memory_bytes: None,
            has_large_messages: false,
            first_id: Some(id(1)),
            last_generated_id: Some(id(1_000)),
            entries_added: None,
            max_deleted_id: None,
            counter_scope: CounterScope::Persistent,
            counted_seconds: None,
            groups: [("g".to_owned(), group)].into(),
            cost: 1,
        })
    };
    let samples = (0..).zip(shards.map(stream)).collect();
    let at = previous.map_or_else(Instant::now, |previous| previous.at + Duration::from_secs(5));
    let coordinated = &["g".to_owned()];
    let readings = Readings { at, shards: &samples, coordinated, wait, dead_letters };
    Sample::next(previous, &group_key(), Arc::clone(group), readings, &LagSettings::default())
}

fn on(kind: ProblemKind, shards: &str) -> Vec<(ProblemKind, String)> {
    vec![(kind, shards.to_owned())]
}

#[test]
fn reports_stall_after_thirty_seconds() {
    let hung = |_| [at(5, &[5]), at(1_000, &[])];
    assert_eq!(problems(6, hung), []);
    assert_eq!(problems(7, hung), on(Stalled, "0"));
    let only_reads = |round: u64| [at(5 + round, &Vec::from_iter(5..=5 + round))];
    assert_eq!(problems(7, only_reads), on(Stalled, "0"), "reading without acknowledging is no progress");
}

#[test]
fn accepts_slow_consumers() {
    for rounds in 1..40 {
        assert_eq!(problems(rounds, |round| [at(1 + round / 5, &[1 + round / 5])]), [], "25 s per message");
        assert_eq!(problems(rounds, |round| [at(round / 5, &[])]), [], "NOACK");
    }
}

fn key_row(message: u64, state: KeyState) -> KeyReport {
    KeyReport {
        id: id(message),
        state,
        key: None,
        attempts: 1,
        last_error: None,
        queue_length: 1,
        running_ms: None,
    }
}

/// Returns the problems of a shard without progress. `member` reports its oldest message.
fn problems_with_report(
    rounds: u64,
    member: &str,
    row: impl Fn(u64) -> (KeyState, Option<&'static str>),
) -> Vec<(ProblemKind, String)> {
    let reports = |round| {
        let (state, error) = row(round);
        let keys = vec![KeyReport { last_error: error.map(str::to_owned), ..key_row(5, state) }];
        [(0, ShardReport { member_id: member.to_owned(), keys, ..ShardReport::default() })].into()
    };
    let group = SampledGroup::owned_by("m", 1);
    kinds(&sample_reporting(group, rounds, |_| Wait::default(), reports, |_| [at(5, &[5])]))
}

#[test]
fn accepts_a_long_job_until_it_fails_or_exceeds_the_rebalance_timeout() {
    let running = |_| (KeyState::Running, None);
    assert_eq!(problems_with_report(12, "m", running), []);
    assert_eq!(problems_with_report(13, "m", running), on(Stalled, "0"));
    assert_eq!(problems_with_report(7, "former owner", running), on(Stalled, "0"));
    let retrying = |_| (KeyState::Running, Some("timed out"));
    assert_eq!(problems_with_report(7, "m", retrying), on(Failing, "0"));
    let fails_late = |round| if round < 8 { running(round) } else { (KeyState::Failing, Some("timed out")) };
    assert_eq!(problems_with_report(10, "m", fails_late), on(Failing, "0"));
}

#[test]
fn treats_an_overdue_call_like_a_running_one() {
    let state: KeyState = serde_json::from_str(r#""OVERDUE""#).unwrap();
    assert_eq!(state, KeyState::Overdue);
    assert_eq!(problems_with_report(12, "m", |_| (state, None)), []);
    assert_eq!(problems_with_report(13, "m", |_| (state, None)), on(Stalled, "0"));
    assert_eq!(problems_with_report(7, "m", |_| (state, Some("timed out"))), on(Failing, "0"));
}

#[test]
fn accepts_a_message_that_its_owner_reports_as_waiting_for_its_turn() {
    let run = |rounds, queued_id| {
        let report = ShardReport {
            member_id: "m".to_owned(),
            queued_id: Some(id(queued_id)),
            ..ShardReport::default()
        };
        let reports = |_| [(0, report.clone())].into();
        let script = |round| [at(10 + round, &[5])];
        kinds(&sample_reporting(SampledGroup::owned_by("m", 1), rounds, |_| Wait::default(), reports, script))
    };
    assert_eq!(run(40, 5), []);
    assert_eq!(run(7, 6), on(Stalled, "0"), "the owner does not know of the oldest message");
}

#[test]
fn reports_stalled_shard_of_busy_member() {
    assert_eq!(problems(7, |round| [at(1 + round, &[1 + round]), at(5, &[5])]), on(Stalled, "1"));
}

#[test]
fn reports_message_that_stays_pending_while_cursor_advances() {
    let script = |round: u64| [at(10 + round, &[3])];
    assert_eq!(problems(6, script), []);
    assert_eq!(problems(7, script), on(Stalled, "0"));
    assert_eq!(problems(8, |round| [at(10 + round, if round < 7 { &[3] } else { &[] })]), []);
}

#[test]
fn reports_trimming_only_of_unread_messages() {
    let trimmed_to =
        |cursor: u64, first: u64| GroupSample { is_at_start: true, cursor: id(cursor), ..at(first - 1, &[]) };
    assert_eq!(problems(2, |round| [[at(5, &[]), trimmed_to(5, 6)][round as usize]]), []);
    assert_eq!(problems(2, |round| [[at(5, &[]), trimmed_to(5, 50)][round as usize]]), on(Trimmed, "0"));
    let skipped = |count, sample| GroupSample { skipped: Some(count), ..sample };
    let rewound =
        |round: u64| [[skipped(0, at(90, &[])), skipped(49, trimmed_to(0, 50))][round.min(1) as usize]];
    assert_eq!(problems(3, rewound), [], "a rewind loses nothing");
    // The consumer has already read past the gap, which only Redis's counters show.
    let passed = |round: u64| [[skipped(0, at(5, &[])), skipped(44, at(1_000, &[]))][round.min(1) as usize]];
    assert_eq!(problems(62, passed), on(Trimmed, "0"));
    assert_eq!(problems(63, passed), [], "the report ends after five minutes");
    // Without counters, a first message 50-7 shows that 50-6 is gone.
    let burst = GroupSample { next_id: Some(EntryId { milliseconds: 50, sequence: 7 }), ..trimmed_to(5, 50) };
    assert_eq!(problems(1, |_| [burst]), on(Trimmed, "0"));
}

#[test]
fn new_group_has_not_lost_what_retention_trimmed_behind_another() {
    let is_trimmed = |other: GroupSample| {
        let new = GroupSample { is_at_start: true, cursor: EntryId::MIN, skipped: Some(999), ..at(999, &[]) };
        let sample = ShardSample::Stream(StreamSample {
            now: Timestamp::from_millis(5_000),
            length: 1,
            memory_bytes: None,
            has_large_messages: false,
            first_id: Some(id(1_000)),
            last_generated_id: Some(id(1_000)),
            entries_added: Some(1_000),
            max_deleted_id: Some(EntryId::MIN),
            counter_scope: CounterScope::Persistent,
            counted_seconds: None,
            groups: [("new".to_owned(), new), ("other".to_owned(), other)].into(),
            cost: 1,
        });
        ShardState::next(None, &sample, "new", Timestamp::from_millis(1_000), Instant::now())
            .trimmed
            .is_some()
    };
    assert!(!is_trimmed(at(999, &[])));
    assert!(is_trimmed(at(0, &[])), "retention trims nothing that no group has read");
}

/// Samples a shard of Redis 7.0 in the second 9, for a group that was created in the second 0. Of its 1,000
/// messages, 800 were trimmed.
fn sample_new_group(previous: Option<&ShardState>, group: GroupSample, uptime: Option<u64>) -> ShardState {
    let sample = ShardSample::Stream(StreamSample {
        now: Timestamp::from_millis(9_000),
        length: 200,
        memory_bytes: None,
        has_large_messages: false,
        first_id: Some(id(801)),
        last_generated_id: Some(id(1_000)),
        entries_added: Some(1_000),
        max_deleted_id: Some(EntryId::MIN),
        counter_scope: CounterScope::Replication(1),
        counted_seconds: uptime,
        groups: [("g".to_owned(), group)].into(),
        cost: 1,
    });
    ShardState::next(previous, &sample, "g", Timestamp::from_millis(500), Instant::now())
}

#[test]
fn first_sample_trusts_the_counters_of_a_server_that_is_older_than_the_group() {
    let lost = |uptime| {
        let group = GroupSample { skipped: Some(800), ..at(1_000, &[]) };
        sample_new_group(None, group, uptime).trimmed.map(|trimmed| trimmed.unread)
    };
    assert_eq!(lost(Some(60)), Some(800));
    assert_eq!(lost(Some(9)), Some(800), "the group was created in the server's first second");
    assert_eq!(lost(Some(8)), None, "it has restarted");
    assert_eq!(lost(None), None, "it has been a replica");
}

#[test]
fn loss_of_a_new_group_is_reported_once_its_backlog_can_be_counted() {
    let lost = |uptime| {
        let uncounted = GroupSample { unread_is_at_least: true, passed: None, skipped: None, ..at(900, &[]) };
        let counted = GroupSample { skipped: Some(800), ..at(1_000, &[]) };
        let mut state = None;
        for group in [uncounted, uncounted, counted, counted] {
            state = Some(sample_new_group(state.as_ref(), group, uptime));
        }
        state?.trimmed.map(|trimmed| trimmed.unread)
    };
    assert_eq!(lost(Some(60)), Some(800));
    assert_eq!(lost(Some(5)), None, "the server has restarted");
}

#[test]
fn reports_seek_after_rebalance_and_stall_timeouts_but_never_a_pause() {
    let run = |is_seek: bool, rounds| {
        let mut group = SampledGroup::owned_by("m", 1);
        group.paused.insert(0);
        group.seek = is_seek.then(|| ("s".to_owned(), group.paused.clone()));
        kinds(&last_sample(group, rounds, |_| [at(5, &[])]))
    };
    assert_eq!(run(true, 19), []);
    assert_eq!(run(true, 20), on(Stalled, "0"));
    assert_eq!(run(false, 20), []);
}

#[test]
fn excludes_paused_shards_from_the_unpaused_age() {
    let mut group = SampledGroup::owned_by("m", 2);
    group.paused.insert(0);
    let sample = last_sample(group, 1, |_| [at(99, &[]), at(899, &[])]);
    assert_eq!((sample.total.oldest_unacked_age_ms, sample.oldest_unpaused_age_ms), (4_900, 4_100));
}

/// Shard 1 waits for shard 0.
fn group_wait() -> Wait {
    Wait { blocking: [0].into(), delayed: [1].into() }
}

#[test]
fn reports_the_blocking_shard_and_starts_other_timeouts_when_the_wait_ends() {
    let wait = |round| match round < 10 {
        true => group_wait(),
        false => Wait::default(),
    };
    let script = |round| [if round < 10 { at(5, &[5]) } else { at(1_000, &[]) }, at(7, &[7])];
    let run = |rounds| sample_waiting(SampledGroup::owned_by("m", 2), rounds, wait, script);
    let waiting = run(10);
    assert_eq!(kinds(&waiting), on(Stalled, "0"));
    let detail = &all_problems(&waiting).next().unwrap().detail;
    assert!(detail.contains("newer messages wait") && !detail.contains("rsc "), "{detail}");
    assert_eq!((waiting.at - waiting.waiting_since).as_secs(), 45);
    assert_eq!(kinds(&run(15)), []);
    assert_eq!(kinds(&run(16)), on(Stalled, "1"));
}

#[test]
fn reports_a_paused_shard_only_if_unpaused_shards_wait_for_it() {
    let run = |paused: std::ops::Range<u32>| {
        let mut group = SampledGroup::owned_by("m", 2);
        group.paused = paused.into();
        let wait = |_| group_wait();
        kinds(&sample_waiting(group, 7, wait, |_| [at(5, &[]), at(7, &[7])]))
    };
    assert_eq!(run(0..1), on(Stalled, "0"));
    assert_eq!(run(0..2), []);
}

#[test]
fn rates_count_acknowledgements_and_not_deliveries() {
    let only_reads = |round: u64| [at(5 + round * 50, &Vec::from_iter(5..=5 + round * 50))];
    let sample = last_sample(SampledGroup::owned_by("m", 1), 3, only_reads);
    assert_eq!((sample.total.lag, sample.total.unread, sample.rates.ack()), (996, 895, Some(Rate(0.0))));
    let sample = last_sample(SampledGroup::owned_by("m", 1), 3, |round| [at(round * 50, &[])]);
    assert_eq!((sample.rates.ack(), sample.rates.publish()), (Some(Rate(10.0)), Some(Rate(0.0))));
}

#[test]
fn reports_a_stall_without_the_id_of_a_large_message() {
    let unknown = |_| [GroupSample { next_id: None, ..at(5, &[]) }];
    let sample = last_sample(SampledGroup::owned_by("m", 1), 7, unknown);
    assert_eq!((kinds(&sample), sample.total.oldest_unacked_age_ms), (on(Stalled, "0"), 30_000));
}

#[test]
fn raises_a_lower_bound_only_if_the_error_of_the_redis_counters_is_known() {
    let run = |skipped: Option<u64>| {
        let script = |round: u64| {
            let exact = at(round * 50, &[]);
            let reported_unread = Some(exact.unread + 7);
            let capped = GroupSample { unread: 100, unread_is_at_least: true, reported_unread, ..exact };
            [if round == 0 { GroupSample { skipped, ..exact } } else { capped }]
        };
        let sample = last_sample(SampledGroup::owned_by("m", 1), 3, script);
        assert!(sample.total.lag_is_at_least);
        (sample.total.lag, sample.rates.ack())
    };
    assert_eq!(run(Some(7)), (900, Some(Rate(10.0))));
    assert_eq!(run(None), (100, None));
}

/// Returns the last round's problems, if member `m` retains message 5 of shard 0 before round `until`.
fn problems_retaining(group: SampledGroup, rounds: u64, until: u64) -> Vec<(ProblemKind, String)> {
    let records = br#"{"r": {"memberId": "m", "leaseMs": 1, "stamp": ""}}"#;
    let keys = br#"{"r": [{"keyHash": 1, "ids": ["5-0"]}]}"#;
    let retained = |round| {
        (round < until).then(|| (0, Arc::new(RetainedKeys::decode(records, b"", keys)))).into_iter().collect()
    };
    let script = |_| [at(5, &[5])];
    kinds(&sample_retaining(group, rounds, |_| Wait::default(), |_| BTreeMap::new(), retained, script))
}

#[test]
fn retained_job_explains_a_wait_until_it_ends_or_takes_too_long() {
    let group = || SampledGroup::owned_by("m", 1);
    assert_eq!(problems_retaining(group(), 60, u64::MAX), []);
    assert_eq!(problems_retaining(group(), 80, u64::MAX), on(Stalled, "0"));
    assert_eq!(problems_retaining(group(), 24, 20), [], "the next attempt has its own timeout");
    assert_eq!(problems_retaining(group(), 40, 20), on(Stalled, "0"));
}

#[test]
fn seek_is_not_stalled_by_a_retained_job() {
    let seeking = || {
        let mut group = SampledGroup::owned_by("m", 1);
        group.paused = group.read_set.clone();
        group.seek = Some(("s".to_owned(), group.read_set.clone()));
        group
    };
    assert_eq!(problems_retaining(seeking(), 40, u64::MAX), []);
    assert_eq!(problems_retaining(seeking(), 40, 0), on(Stalled, "0"));
}
