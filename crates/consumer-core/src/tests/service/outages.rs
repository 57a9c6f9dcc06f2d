//! Tests how soon a consumer goes on after Redis has been unreachable.

use super::*;

const OUTAGE_START: Duration = SECOND;

/// Returns services at the end of outages of 4 to 8 s, which thus end at every point of a backoff.
fn after_outages(messages: &[Message]) -> impl Iterator<Item = Service> {
    (40..80).map(|tenths| {
        let mut service = Service::start(Options::default(), messages.iter().copied());
        service.run_for(OUTAGE_START);
        service.outage_ends_at = service.now + tenths * SECOND / 10;
        service.run_until(|service| service.now >= service.outage_ends_at);
        service
    })
}

/// Returns the longest time from the end of an outage until the condition is true.
fn longest_recovery(messages: &[Message], has_recovered: fn(&Service) -> bool) -> Duration {
    let recoveries = after_outages(messages).map(|mut service| {
        service.run_until(has_recovered);
        service.now - service.outage_ends_at
    });
    recoveries.max().unwrap()
}

#[test]
fn new_message_is_handled_within_a_second_after_an_outage() {
    let during_outage = Message { published_at: 3 * SECOND, ..Message::healthy(KEY, MILLISECOND) };
    let messages: Vec<_> = healthy_traffic(ONE_STREAM, 3 * SECOND).chain([during_outage]).collect();
    let recovery = longest_recovery(&messages, |service| service.is_finished(KEY));
    assert!(recovery < SECOND, "{recovery:?}");
}

#[test]
fn parked_message_is_retried_within_a_second_after_an_outage() {
    let declined =
        Message { first_end: Some(End::Declined(4 * SECOND)), ..Message::healthy(KEY, MILLISECOND) };
    let recovery = longest_recovery(&[declined], |service| service.is_finished(KEY));
    assert!(recovery < SECOND, "{recovery:?}");
}

#[test]
fn finished_message_is_acknowledged_within_600_ms_after_an_outage() {
    let ends_during_outage = Message::healthy(KEY, 3 * SECOND);
    let recovery = longest_recovery(&[ends_during_outage], |service| service.is_finished(KEY));
    assert!(recovery < 600 * MILLISECOND, "{recovery:?}");
}
