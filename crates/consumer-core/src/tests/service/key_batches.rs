//! Tests which messages a batch per key has after a deploy, a decline or a failure (protocol: "Batches per key").

use std::collections::BTreeMap;

use super::*;

fn per_key() -> Options {
    let options = Options::with(|settings| settings.key_batch_size = Some(100));
    Options { limits: BatchLimits { messages: 100, per_key: 100 }, ..options }
}

fn line(published_at: Duration) -> Message {
    Message { published_at, ..Message::healthy(0, 6 * SECOND) }
}

/// Runs until all messages have ended, and returns the messages of each call.
fn finish(service: &mut Service) -> Vec<Vec<usize>> {
    service.run_until(|service| service.shards[0].acknowledged.len() == service.messages.len());
    let mut calls: BTreeMap<_, Vec<usize>> = BTreeMap::new();
    for (number, starts) in service.starts.iter().enumerate() {
        for start in starts {
            calls.entry((*start, service.messages[number].key)).or_default().push(number);
        }
    }
    calls.into_values().collect()
}

#[test]
fn new_owner_passes_pending_and_unread_messages_together() {
    let mut service = Service::start(per_key(), [0, 1, 1, 5, 5].map(|time| line(time * SECOND)));
    service.run_for(2 * SECOND);
    service.deploy();
    assert_eq!(finish(&mut service), [vec![0], vec![1, 2, 3, 4]]);
    assert!(service.starts[1][0] < 6 * SECOND + 50 * MILLISECOND);
}

#[test]
fn declined_batch_comes_again_with_the_new_messages() {
    let first = Message { first_end: Some(End::Declined(5 * SECOND)), ..line(Duration::ZERO) };
    let mut service =
        Service::start(per_key(), [first, line(Duration::ZERO), line(SECOND), line(8 * SECOND)]);
    assert_eq!(finish(&mut service), [vec![0, 1], vec![0, 1, 2, 3]]);
}

#[test]
fn failed_batch_is_halved_and_stays_so_when_it_is_declined() {
    let mut options = per_key();
    options.settings.max_deliveries = Some(1);
    let mut messages = [line(Duration::ZERO); 4];
    messages[0].end = |now, _| if now.as_secs() == 6 { End::Declined(SECOND) } else { End::Success };
    messages[3].end = |_, _| End::Failure;
    let mut service = Service::start(options, messages);
    assert_eq!(
        finish(&mut service),
        [vec![0, 1, 2, 3], vec![0, 1], vec![0, 1], vec![2, 3], vec![2], vec![3]]
    );
    assert_eq!(service.shards[0].dead_letters, [3]);
}

#[test]
fn only_the_message_that_crashes_its_batch_is_blamed() {
    let mut options = per_key();
    options.settings.max_deliveries = Some(1);
    let mut lines = [line(Duration::ZERO); 4];
    lines[2].end = |_, _| End::Crash;
    let mut service = Service::start(options, lines.into_iter().chain(healthy_traffic(1, 600 * SECOND)));
    finish(&mut service);
    assert_eq!(service.shards[0].dead_letters, [2]);
}
