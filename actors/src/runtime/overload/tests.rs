//! Drives the rules with a model of one thread, without a clock.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use rsc_protocol::HeartbeatResponse;
use tokio::time::Instant;

use super::admission::Admission;
use super::tuning::{MIN_REQUESTS, RECOVERY_TIME};

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Returns an instance that has just had many requests.
fn admission(queues: usize, now: Instant) -> Admission {
    let mut admission = Admission::new(now);
    for _ in 0..queues {
        admission.add_queue();
    }
    for _ in 0..MIN_REQUESTS {
        admission.admits_query(now);
    }
    admission
}

/// Returns whether waits, given as milliseconds from the start and their length, are an overload.
fn is_overload(waits: impl IntoIterator<Item = (u64, u64)>) -> bool {
    let start = Instant::now();
    let mut admission = admission(1, start);
    waits.into_iter().any(|(at, wait)| {
        admission.record_wait(0, ms(wait), start + ms(at));
        admission.is_overloaded(start + ms(at))
    })
}

#[test]
fn only_a_standing_queue_is_an_overload() {
    let every_100_ms = |until| (0..=until).step_by(100);
    assert!(is_overload(every_100_ms(500).map(|at| (at, 201))));
    assert!(!is_overload(every_100_ms(60_000).map(|at| (at, 200))), "at the target");
    assert!(!is_overload(every_100_ms(400).map(|at| (at, 1_500))), "a burst");
    let keeps_emptying = every_100_ms(60_000).map(|at| (at, if at % 500 == 0 { 0 } else { 900 }));
    assert!(!is_overload(keeps_emptying));
    assert!(!is_overload([(0, 0), (20_000, 20_000), (20_001, 15_000), (20_002, 0)]), "a pause");
    assert!(!is_overload([(0, 300), (3_000, 300), (6_000, 300)]), "a thread that is mostly idle");
}

#[test]
fn queries_are_shed_while_a_queue_is_long_and_the_overload_ends_by_itself() {
    let start = Instant::now();
    let mut admission = admission(2, start);
    for at in (0..=500).step_by(100) {
        assert!(admission.admits_query(start + ms(at)));
        admission.record_wait(0, ms(0), start + ms(at));
        admission.record_wait(1, ms(201), start + ms(at));
    }
    let detected = start + ms(500);
    assert!(!admission.admits_query(detected));
    // The thread has had no more work, so nothing has measured its queue again.
    assert!(admission.admits_query(detected + ms(1_000)));
    assert!(admission.is_overloaded(detected + RECOVERY_TIME - ms(1)));
    assert!(!admission.is_overloaded(detected + RECOVERY_TIME));
}

struct Outcome {
    /// The fraction of each flow's requests that was admitted.
    admitted: Vec<f64>,
    longest_wait: Duration,
}

/// Sends each flow's requests per second to a thread that can serve 1,000, or refuse 10,000.
///
/// Returns what happened from the 20th second to the 60th.
fn serve(rates: &[u32]) -> Outcome {
    let start = Instant::now();
    let mut arrivals = Vec::new();
    for (flow, rate) in rates.iter().enumerate() {
        let period = Duration::from_secs(1) / *rate;
        let first = start + period.mul_f64(flow as f64 / rates.len() as f64);
        arrivals.extend((0..rate * 60).map(|number| (first + period * number, flow)));
    }
    arrivals.sort_unstable();
    let mut queue = VecDeque::from(arrivals);
    let mut admission = admission(1, start);
    let mut outcome = Outcome { admitted: vec![0.0; rates.len()], longest_wait: Duration::ZERO };
    let mut now = start;
    while let Some((arrived, flow)) = queue.pop_front() {
        now = now.max(arrived);
        admission.record_wait(0, now - arrived, now);
        let chance = admission.chance_of_admission(flow as u64, now);
        if arrived >= start + Duration::from_secs(20) {
            outcome.admitted[flow] += chance / f64::from(rates[flow] * 40);
            outcome.longest_wait = outcome.longest_wait.max(now - arrived);
        }
        now += ms(1).mul_f64(chance + (1.0 - chance) / 10.0);
    }
    outcome
}

fn percent(outcome: &Outcome) -> Vec<u32> {
    outcome.admitted.iter().map(|admitted| (admitted * 100.0).round() as u32).collect()
}

#[test]
fn sheds_nothing_below_capacity() {
    assert_eq!(percent(&serve(&[900, 90])), [100, 100]);
}

#[test]
fn a_flood_leaves_smaller_flows_their_share() {
    let outcome = serve(&[4_000, 200, 10, 1]);
    // Refusing all would take 0.42 of the thread's time, and the rest serves 643 requests a second.
    assert_eq!(percent(&outcome), [11, 100, 100, 100]);
    assert!(outcome.longest_wait < ms(1_900), "{:?}", outcome.longest_wait);
}

#[test]
fn many_small_flows_are_shed_alike() {
    let outcome = serve(&[1; 2_000]);
    let mean = outcome.admitted.iter().sum::<f64>() / 2_000.0;
    assert!((0.43..0.46).contains(&mean), "{mean}");
    assert!(outcome.admitted.iter().all(|admitted| *admitted > mean / 2.0));
    assert!(outcome.longest_wait < ms(1_200), "{:?}", outcome.longest_wait);
}

/// Returns an instance whose queue has been standing until `now`.
fn overloaded_at(now: Instant) -> Admission {
    let start = now.checked_sub(ms(500)).unwrap();
    let mut admission = admission(1, start);
    for at in (0..=500).step_by(100) {
        admission.record_wait(0, ms(300), start + ms(at));
    }
    admission
}

fn response(heartbeat_interval_ms: u64, assignment_lease_ms: u64) -> HeartbeatResponse {
    let response = serde_json::json!({
        "responseTo": "1", "status": "OK", "memberId": "a", "memberEpoch": 1, "groupEpoch": 1,
        "assignmentEpoch": 1, "metadataVersion": 1, "rebalanceTimeoutMs": 60_000,
        "assignment": {"assignedShards": [], "pendingShards": [], "metadataVersion": 1},
        "heartbeatIntervalMs": heartbeat_interval_ms, "assignmentLeaseMs": assignment_lease_ms,
        "maxWaitMs": 3_000,
    });
    serde_json::from_value(response).unwrap()
}

#[test]
fn a_slowed_member_keeps_time_for_retries_and_returns_to_its_pace() {
    let detected = Instant::now();
    let slowed = |mut response: HeartbeatResponse, after: Duration| {
        overloaded_at(detected).slow_down(&mut response, detected + after, detected + after);
        (response.heartbeat_interval_ms, response.max_wait_ms)
    };
    assert_eq!(slowed(response(3_000, 10_000), ms(0)), (8_000, 0));
    assert_eq!(slowed(response(3_000, 40_000), ms(0)), (32_000, 0), "a longer lease");
    assert_eq!(slowed(response(3_000, 10_000), RECOVERY_TIME / 2), (5_500, 0));
    assert_eq!(slowed(response(3_000, 10_000), RECOVERY_TIME), (3_000, 3_000));
    assert_eq!(slowed(response(9_000, 10_000), ms(0)), (9_000, 0), "never faster than configured");
    assert_eq!(slowed(response(3_000, 0), ms(0)), (3_000, 0), "a response that renews no lease");
}

#[test]
fn members_return_evenly_and_in_batches() {
    let start = Instant::now();
    let mut admission = overloaded_at(start);
    let mut members_by_return = BTreeMap::<u64, u32>::new();
    for number in 0..12 * 32 {
        let received_ms = number / 4;
        let mut response = response(3_000, 10_000);
        admission.slow_down(&mut response, start + ms(received_ms), start + ms(received_ms));
        *members_by_return.entry(received_ms + response.heartbeat_interval_ms).or_default() += 1;
    }
    let returns = Vec::from_iter(members_by_return.keys().copied());
    assert_eq!(Vec::from_iter(members_by_return.into_values()), [32; 12], "{returns:?}");
    assert!(returns.windows(2).all(|pair| (190..=500).contains(&(pair[1] - pair[0]))), "{returns:?}");
}

#[test]
fn a_member_can_be_refused_only_soon_after_a_renewal() {
    let now = Instant::now();
    let mut admission = overloaded_at(now);
    assert!(!admission.can_wait(1, now));
    admission.record_renewal(1, ms(16_000), now);
    assert!(admission.can_wait(1, now + ms(3_999)));
    assert!(!admission.can_wait(1, now + ms(4_000)));
    assert!(!admission.can_wait(2, now));
}

#[test]
fn a_late_process_with_few_requests_is_not_overloaded() {
    let start = Instant::now();
    let mut admission = admission(1, start);
    for at in (6_000..20_000).step_by(100) {
        assert!(admission.admits_query(start + ms(at)));
        admission.record_wait(0, ms(900), start + ms(at));
        assert!(!admission.is_overloaded(start + ms(at)));
    }
}
