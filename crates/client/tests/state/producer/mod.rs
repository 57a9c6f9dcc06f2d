//! The producer state machine (protocol: "Producer routing").
//!
//! Times are in seconds. The routing TTL is 30 s.

mod ordering;

use std::time::Duration;

use rsc_client::state::{
    BatchOutcome, ProducerAction, ProducerEvent, ProducerSettings, ProducerState, RouteError, Submission,
};
use rsc_protocol::routing::ProducerRouting;
use rsc_protocol::{GroupKey, MetadataVersion};

use crate::at;

fn routing(request: u64, shards: u32, version: u64, token: &str) -> ProducerEvent {
    let group = GroupKey::new("orders", "billing").expect("plain names");
    let routing = ProducerRouting::new(&group, shards, MetadataVersion(version), token, 30_000);
    ProducerEvent::Routing { request, routing: Box::new(routing), etag: Some(format!("{version}-{token}")) }
}

fn publish(publish_id: u64) -> ProducerEvent {
    ProducerEvent::Publish(vec![Submission { publish_id, key: b"customer-7".to_vec(), size: 1 }])
}

fn replied(shard: u32, unsent: &[u64], outcome: BatchOutcome) -> ProducerEvent {
    ProducerEvent::Replied { shard, unsent: unsent.to_vec(), outcome }
}

/// Reports that shard 2, which has the key of [`publish`], does not exist.
fn no_stream(publish_id: u64) -> ProducerEvent {
    replied(2, &[publish_id], BatchOutcome::NoStream)
}

fn fetched(actions: &[ProducerAction]) -> Option<u64> {
    actions.iter().find_map(|action| match action {
        ProducerAction::Fetch { request, .. } => Some(*request),
        _ => None,
    })
}

/// Returns the publish ID, shard and send deadline of each message in a batch.
fn added(actions: &[ProducerAction]) -> Vec<(u64, u32, Duration)> {
    let mut added = Vec::new();
    for action in actions {
        if let ProducerAction::Send(batch) = action {
            added.extend(batch.publish_ids.iter().map(|id| (*id, batch.shard, batch.valid_until)));
        }
    }
    added
}

fn failed(actions: &[ProducerAction]) -> Vec<(u64, RouteError)> {
    actions
        .iter()
        .filter_map(|action| match action {
            ProducerAction::Fail { publish_id, reason } => Some((*publish_id, *reason)),
            _ => None,
        })
        .collect()
}

/// Returns a producer with routing requested at second 0 and received at second 1: four shards,
/// version 5, token `a`.
fn with_routing() -> ProducerState {
    let mut producer =
        ProducerState::new(ProducerSettings { publish_timeout: at(60.0), ..ProducerSettings::default() });
    let request =
        fetched(&producer.handle(at(0.0), ProducerEvent::Tick)).expect("requests routing immediately");
    assert_eq!(producer.handle(at(1.0), routing(request, 4, 5, "a")), []);
    producer
}

#[test]
fn routes_by_key() {
    let mut producer = with_routing();
    let actions = producer.handle(at(2.0), publish(1));
    let shard = rsc_protocol::hash::shard_of(b"customer-7", 4).expect("there are shards");
    assert_eq!(added(&actions), [(1, shard, at(30.0))]);
    assert_eq!(producer.handle(at(2.1), replied(shard, &[], BatchOutcome::Done)), []);
}

#[test]
fn ttl_starts_at_send_time() {
    let mut producer = with_routing();
    assert_eq!(producer.shard_count(at(29.9)), Some(4));
    assert_eq!(producer.shard_count(at(30.0)), None);
    let actions = producer.handle(at(30.0), publish(1));
    assert_eq!(added(&actions), [], "nothing is published after the lease");
}

#[test]
fn refreshes_by_half_ttl_with_one_request_in_flight() {
    let mut producer = with_routing();
    // The jitter is up to an eighth of the TTL.
    assert!(
        at(11.25) <= producer.next_wakeup() && producer.next_wakeup() <= at(15.0),
        "{:?}",
        producer.next_wakeup()
    );
    assert_eq!(fetched(&producer.handle(at(11.2), ProducerEvent::Tick)), None);
    let actions = producer.handle(at(15.0), ProducerEvent::Tick);
    let Some(ProducerAction::Fetch { request, etag }) = actions.first() else {
        unreachable!("half the TTL has passed")
    };
    assert_eq!(etag.as_deref(), Some("5-a"));
    assert_eq!(fetched(&producer.handle(at(15.5), ProducerEvent::Tick)), None, "one in flight");
    assert_eq!(producer.handle(at(16.0), ProducerEvent::Unchanged { request: *request }), []);
    assert!(producer.shard_count(at(44.9)).is_some() && producer.shard_count(at(45.0)).is_none());
}

#[test]
fn ignores_response_after_timeout() {
    let mut producer = with_routing();
    let first = fetched(&producer.handle(at(15.0), ProducerEvent::Tick)).expect("due");
    // The request times out after 2 s. The backoff is 500 ms ± 50%.
    assert_eq!(fetched(&producer.handle(at(17.0), ProducerEvent::Tick)), None);
    assert!(
        at(17.25) <= producer.next_wakeup() && producer.next_wakeup() <= at(17.75),
        "{:?}",
        producer.next_wakeup()
    );
    let second = fetched(&producer.handle(at(17.75), ProducerEvent::Tick)).expect("tries again");
    assert_eq!(producer.handle(at(18.0), routing(first, 9, 9, "a")), []);
    assert_eq!(producer.shard_count(at(18.0)), Some(4));
    assert_eq!(producer.handle(at(18.1), routing(second, 6, 6, "b")), []);
    assert_eq!(producer.shard_count(at(18.1)), Some(6));
}

#[test]
fn uses_cache_until_expiry_when_refresh_fails() {
    let mut producer = with_routing();
    let request = fetched(&producer.handle(at(15.0), ProducerEvent::Tick)).expect("due");
    assert_eq!(producer.handle(at(15.1), ProducerEvent::Failed { request, retry_after: None }), []);
    assert_eq!(added(&producer.handle(at(16.0), publish(1))).len(), 1);
    // All requests time out for the rest of the TTL.
    for second in 17_u32..30 {
        assert_eq!(failed(&producer.handle(at(second.into()), ProducerEvent::Tick)), []);
    }
    let actions = producer.handle(at(30.0), publish(2));
    assert_eq!(added(&actions), []);
    let mut failures = failed(&actions);
    for tenth in 301_u32..340 {
        failures.extend(failed(&producer.handle(at(f64::from(tenth) / 10.0), ProducerEvent::Tick)));
    }
    assert_eq!(failures, [(2, RouteError::RoutingUnavailable)]);
}

#[test]
fn first_publish_waits_for_routing() {
    let mut producer = ProducerState::new(ProducerSettings::default());
    let actions = producer.handle(at(0.0), publish(1));
    assert_eq!(added(&actions), []);
    let request = fetched(&actions).expect("requests routing immediately");
    let actions = producer.handle(at(0.5), routing(request, 4, 5, "a"));
    assert_eq!(added(&actions).len(), 1);
}

#[test]
fn accepts_lower_version_only_with_different_token() {
    for (token, taken) in [("a", false), ("b", true)] {
        let mut producer = with_routing();
        let request = fetched(&producer.handle(at(15.0), ProducerEvent::Tick)).expect("due");
        assert_eq!(producer.handle(at(16.0), routing(request, 2, 3, token)), []);
        let count = producer.shard_count(at(16.0));
        assert_eq!(count, Some(if taken { 2 } else { 4 }), "{token}");
        // A stale response does not extend the TTL.
        assert_eq!(producer.shard_count(at(31.0)).is_some(), taken, "{token}");
    }
}

#[test]
fn retries_missing_stream_once_with_fresh_routing() {
    let mut producer = with_routing();
    assert_eq!(added(&producer.handle(at(2.0), publish(1))).len(), 1);
    let actions = producer.handle(at(2.1), no_stream(1));
    let request = fetched(&actions).expect("the route is stale");
    assert_eq!(added(&actions), [], "must not reuse the stale routing");
    let actions = producer.handle(at(2.2), routing(request, 2, 6, "b"));
    let shard = rsc_protocol::hash::shard_of(b"customer-7", 2).expect("there are shards");
    assert_eq!(added(&actions), [(1, shard, at(32.1))]);
    let actions = producer.handle(at(2.3), replied(shard, &[1], BatchOutcome::NoStream));
    assert_eq!(failed(&actions), [(1, RouteError::StreamMissing(shard))]);
}

#[test]
fn retry_ignores_refresh_sent_before_failure() {
    let mut producer = with_routing();
    assert_eq!(added(&producer.handle(at(11.2), publish(1))).len(), 1);
    let early = fetched(&producer.handle(at(15.0), ProducerEvent::Tick)).expect("due");
    assert_eq!(fetched(&producer.handle(at(15.1), no_stream(1))), None);
    let actions = producer.handle(at(15.2), ProducerEvent::Unchanged { request: early });
    assert_eq!(added(&actions), []);
    let late = fetched(&actions).expect("requests routing again immediately");
    assert_eq!(added(&producer.handle(at(15.3), routing(late, 2, 6, "b"))).len(), 1);
}

#[test]
fn expired_route_waits_for_refresh() {
    let mut producer = with_routing();
    assert_eq!(added(&producer.handle(at(29.9), publish(1))), [(1, 2, at(30.0))]);
    let actions = producer.handle(at(30.1), replied(2, &[1], BatchOutcome::Retry));
    // The refresh in flight times out, which fails the message.
    assert_eq!(added(&actions), []);
    let mut results = failed(&actions);
    let mut next = fetched(&actions);
    for tenth in 302_u32..330 {
        let actions = producer.handle(at(f64::from(tenth) / 10.0), ProducerEvent::Tick);
        results.extend(failed(&actions));
        next = next.or(fetched(&actions));
    }
    assert!(next.is_some());
    assert_eq!(results, [(1, RouteError::RoutingUnavailable)]);
}

#[test]
fn fails_immediately_without_shards() {
    let mut producer = with_routing();
    let request = fetched(&producer.handle(at(15.0), ProducerEvent::Tick)).expect("due");
    assert_eq!(producer.handle(at(15.1), routing(request, 0, 6, "b")), []);
    assert_eq!(failed(&producer.handle(at(15.2), publish(1))), [(1, RouteError::NoShards)]);
}

#[test]
fn assumes_default_ttl_if_omitted() {
    let settings = ProducerSettings { assumed_ttl: at(10.0), ..ProducerSettings::default() };
    let mut producer = ProducerState::new(settings);
    let request =
        fetched(&producer.handle(at(0.0), ProducerEvent::Tick)).expect("requests routing immediately");
    let ProducerEvent::Routing { mut routing, .. } = routing(request, 4, 5, "") else {
        unreachable!("unexpected variant")
    };
    routing.routing_cache_ttl_ms = 0;
    assert_eq!(producer.handle(at(1.0), ProducerEvent::Routing { request, routing, etag: None }), []);
    assert!(producer.shard_count(at(9.9)).is_some() && producer.shard_count(at(10.0)).is_none());
}

#[test]
fn reports_missing_stream_when_refresh_fails() {
    let mut producer = with_routing();
    assert_eq!(added(&producer.handle(at(2.0), publish(1))).len(), 1);
    let request = fetched(&producer.handle(at(2.1), no_stream(1))).expect("stale");
    let actions = producer.handle(at(2.2), ProducerEvent::Failed { request, retry_after: None });
    assert_eq!(failed(&actions), [(1, RouteError::StreamMissing(2))]);
}

#[test]
fn rate_limits_refreshes_for_missing_stream() {
    let mut producer = with_routing();
    let mut requests = 0;
    let mut open = None;
    for tick in 2_000_u32..4_000 {
        let now = at(f64::from(tick) / 1_000.0);
        let publish_id = u64::from(tick);
        let mut actions = producer.handle(now, publish(publish_id));
        if let Some(request) = open.take() {
            actions.extend(producer.handle(now, ProducerEvent::Unchanged { request }));
        }
        let unsent: Vec<u64> = added(&actions).iter().map(|(id, ..)| *id).collect();
        actions.extend(producer.handle(now, replied(2, &unsent, BatchOutcome::NoStream)));
        open = fetched(&actions);
        requests += u32::from(open.is_some());
    }
    assert!((10..=30).contains(&requests), "{requests} in two seconds");
}

/// Fails every routing request between `from` and `back`, and returns the time of the next one.
fn first_retry_after(seed: u64, from: f64, back: f64, retry_after: Option<Duration>) -> Duration {
    let mut producer = ProducerState::new(ProducerSettings { seed, ..ProducerSettings::default() });
    let request =
        fetched(&producer.handle(at(0.0), ProducerEvent::Tick)).expect("requests routing immediately");
    assert_eq!(producer.handle(at(0.0), routing(request, 4, 5, "a")), []);
    // A missing stream makes all producers refresh at the same time.
    let mut now = at(from);
    let mut actions = producer.handle(now, publish(1));
    actions.extend(producer.handle(now, no_stream(1)));
    for _ in 0..1_000 {
        if let Some(request) = fetched(&actions) {
            if now >= at(back) {
                return now;
            }
            actions = producer.handle(now, ProducerEvent::Failed { request, retry_after });
            continue;
        }
        now = producer.next_wakeup();
        actions = producer.handle(now, ProducerEvent::Tick);
    }
    unreachable!("too many retries")
}

#[test]
fn spreads_retries_across_producers() {
    for (from, back, retry_after, max) in [
        // The first retry is spread over half a second.
        (1.0, 1.1, None, 70),
        (1.0, 1.1, Some(at(1.0)), 70),
        // Later retries have longer backoffs.
        (1.0, 8.0, None, 25),
        // Approaching expiry must not synchronize the producers.
        (1.0, 25.0, None, 40),
        (1.0, 25.0, Some(at(60.0)), 40),
        // Long after expiry.
        (1.0, 120.0, None, 25),
        (1.0, 120.0, Some(at(60.0)), 40),
    ] {
        let all: Vec<Duration> =
            (0..200).map(|seed| first_retry_after(seed, from, back, retry_after)).collect();
        let peak = max_per_100ms(all);
        assert!(peak <= max, "{peak} of 200 within 100 ms: {from} {back} {retry_after:?}");
    }
}

#[test]
fn spreads_refreshes_across_producers() {
    let all = (0..200).map(|seed| {
        let mut producer = ProducerState::new(ProducerSettings { seed, ..ProducerSettings::default() });
        let request =
            fetched(&producer.handle(at(0.0), ProducerEvent::Tick)).expect("requests routing immediately");
        assert_eq!(producer.handle(at(0.1), routing(request, 4, 5, "a")), []);
        producer.next_wakeup()
    });
    let peak = max_per_100ms(all.collect());
    assert!(peak <= 20, "{peak} of 200 within 100 ms");
}

#[test]
fn honours_retry_after_but_retries_before_expiry() {
    for seed in 0..50 {
        let soon = first_retry_after(seed, 1.0, 1.1, Some(at(4.0)));
        assert!(at(5.0) <= soon && soon <= at(5.5), "{soon:?}");
        let late = first_retry_after(seed, 1.0, 1.1, Some(at(600.0)));
        assert!(at(26.0) <= late && late <= at(28.0), "{late:?}");
    }
}

#[test]
fn rate_limits_refreshes_during_outage() {
    let mut producer = with_routing();
    let mut requests = 0;
    for tick in 3_000_u32..9_000 {
        let now = at(f64::from(tick) / 100.0);
        let publish_id = u64::from(tick);
        if let Some(request) = fetched(&producer.handle(now, publish(publish_id))) {
            requests += 1;
            let retry_after = None;
            let actions = producer.handle(now, ProducerEvent::Failed { request, retry_after });
            assert!(!failed(&actions).is_empty());
        }
    }
    assert!((8..=30).contains(&requests), "{requests} in a minute");
}

fn max_per_100ms(mut instants: Vec<Duration>) -> usize {
    instants.sort();
    let within = |first: &Duration| {
        instants.iter().filter(|instant| (*first..*first + at(0.1)).contains(instant)).count()
    };
    instants.iter().map(within).max().unwrap_or_default()
}
