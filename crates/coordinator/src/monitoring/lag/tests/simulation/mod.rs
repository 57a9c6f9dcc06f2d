//! Checks which incidents page, from the handlers' calls to the group's problems.
//!
//! Most run beside 2,000 keys of which 3% always fail. `deploy/prometheus/rules_test.yml` goes on from the
//! problems to the alerts. All times are in seconds.

mod group;

use std::ops::Range;
use std::time::Duration;

use rsc_consumer_core::test_harness::{End, FIRST_HEALTHY_KEY, HOUR, MILLISECOND, Message, Options};
use rsc_consumer_core::{BatchLimits, Order};
use rsc_protocol::hash::key_hash;
use rsc_protocol::problems::ProblemKind::{self, Behind, Declining, Failing, Stalled};

use self::group::{Group, MEMBERS};

const KEYS: usize = 2_000;
const ALWAYS_FAILING: Range<usize> = 0..60;
/// The start of each incident.
const START: u64 = 100;
/// Three minutes, less the time to scrape and to evaluate the rules.
const PAGE_WITHIN: u64 = 150;
const END: u64 = START + 240;
/// Messages per second.
const RATES: [f64; 2] = [1.0, 10.0];

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn random(seed: usize) -> usize {
    key_hash(&seed.to_le_bytes()) as usize
}

/// Returns `rate` messages a second, which `message` makes from their numbers.
fn steady(rate: f64, time: Range<u64>, message: impl Fn(usize) -> Message) -> Vec<Message> {
    let publish = |number| {
        let published_at = seconds(time.start) + Duration::from_secs_f64((number + 1) as f64 / rate);
        Message { published_at, ..message(number) }
    };
    (0..((time.end - time.start) as f64 * rate) as usize).map(publish).collect()
}

fn usual(key: usize) -> Message {
    if ALWAYS_FAILING.contains(&key) { Message::failing(key) } else { Message::healthy(key, MILLISECOND) }
}

/// Returns the usual traffic, whose messages `incident` changes from [`START`] on.
fn traffic(rate: f64, end: u64, incident: impl Fn(Message) -> Message) -> Vec<Message> {
    let mut messages = steady(rate, 0..end, |number| usual(random(number) % KEYS));
    for message in messages.iter_mut().filter(|message| message.published_at >= seconds(START)) {
        *message = incident(*message);
    }
    messages
}

fn unchanged(message: Message) -> Message {
    message
}

fn failing(message: Message) -> Message {
    Message { end: |_, _| End::Failure, ..message }
}

fn failing_if(condition: impl Fn(&Message) -> bool) -> impl Fn(Message) -> Message {
    move |message| if condition(&message) { failing(message) } else { message }
}

fn declined(message: Message) -> Message {
    Message { end: |_, _| End::Declined(seconds(15)), ..message }
}

/// Fewer retries make the tests faster.
fn retrying() -> Options {
    Options::with(|settings| settings.retry_delay = seconds(8))
}

fn dead_lettering() -> Options {
    Options::with(|settings| settings.max_deliveries = Some(1))
}

fn in_batches() -> Options {
    Options { limits: BatchLimits { messages: 100, per_key: 100 }, ..retrying() }
}

/// Checks that the incident pages in time, and that a deploy does not end the page.
#[track_caller]
fn assert_pages(kind: ProblemKind, options: &Options, messages: &[Message]) {
    let mut group = Group::start(options, messages);
    group.run_until(START + PAGE_WITHIN);
    assert_eq!(group.first_page().map(|(_, kind)| kind), Some(kind), "{:?}", group.errors);
    assert!(group.errors[0].0 > START, "{:?}", group.errors);
    group.deploy();
    group.run_until(END);
    assert!(group.is_paging(), "{:?}", group.errors);
}

/// Checks that no sample has an error, even around a deploy.
#[track_caller]
fn assert_no_error(options: &Options, messages: &[Message]) {
    let mut group = Group::start(options, messages);
    group.run_until(START + PAGE_WITHIN);
    group.deploy();
    group.run_until(END);
    assert_eq!(group.errors, []);
}

#[test]
fn declining_every_message_pages() {
    for rate in RATES {
        assert_pages(Declining, &retrying(), &traffic(rate, END, declined));
    }
    let in_order = Options::with(|settings| settings.order = Order::Shard);
    assert_pages(Declining, &in_order, &steady(1.0, START..END, |number| declined(usual(number))));
}

#[test]
fn dead_letters_for_half_of_the_messages_page() {
    let is_unlucky = |message: &Message| random(message.published_at.as_micros() as usize) % 100 < 50;
    for rate in RATES {
        assert_pages(Failing, &dead_lettering(), &traffic(rate, END, failing_if(is_unlucky)));
    }
}

#[test]
fn dead_letter_for_the_first_event_of_every_order_pages() {
    for (rate, gap) in [(1.0, MILLISECOND), (10.0, MILLISECOND), (5.0, seconds(20))] {
        let first = steady(rate, START..END, |number| Message::failing(KEYS + number));
        let second =
            first.iter().map(|first| Message { published_at: first.published_at + gap, ..usual(first.key) });
        assert_pages(Failing, &dead_lettering(), &[second.collect(), first].concat());
    }
}

#[test]
fn long_jobs_that_have_failed_once_do_not_page_while_they_wait_or_run() {
    let options = Options::with(|settings| settings.stalled_after = seconds(300));
    let job = |number| Message {
        first_end: (number < 16 * MEMBERS).then_some(End::Failure),
        ..Message::healthy(KEYS + number, seconds(170))
    };
    let jobs = steady(32.0 * MEMBERS as f64, 0..1, job);
    let always_failing = steady(0.1, 1..800, |number| Message::failing(number % 5));
    let mut group = Group::start(&options, &[jobs, always_failing].concat());
    group.run_until(800);
    assert_eq!(group.first_page(), None, "{:?}", group.errors);
}

#[test]
fn one_broken_consumer_pages() {
    for rate in RATES {
        assert_pages(
            Failing,
            &retrying(),
            &traffic(rate, END, failing_if(|message| message.key % MEMBERS == 1)),
        );
    }
}

#[test]
fn hanging_handlers_page() {
    let hanging = |message| Message { call_time: HOUR, ..message };
    assert_pages(Stalled, &retrying(), &traffic(5.0, END, hanging));
    // These handlers are never all taken.
    let mut options = in_batches();
    options.settings.concurrency = 200;
    options.settings.handler_timeout = seconds(15);
    assert_pages(Failing, &options, &traffic(1.0, END, hanging));
}

/// The keys of the tenant "0" come first, and those of the tenant "1" begin with [`FIRST_HEALTHY_KEY`].
#[test]
fn one_hanging_tenant_is_named_in_a_warning_but_two_page() {
    let options = Options::with(|settings| settings.tenant_separator = Some(":".to_owned()));
    let hanging = |first_key: usize, keys_per_member: usize| {
        steady((keys_per_member * MEMBERS) as f64, START..START + 1, |number| {
            Message::healthy(first_key + number, HOUR)
        })
    };
    for keys_per_member in [13, 100] {
        let mut group = Group::start(&options, &hanging(0, keys_per_member));
        let sample = group.run_until(START + 50);
        assert!(!sample.notices.is_empty());
        for warning in &sample.notices {
            let tenant = sample.largest_tenant(warning.shards.iter()).map(|name| name.0);
            assert_eq!((warning.kind, tenant), (Behind, Some(b"0".to_vec())), "{warning:?}");
        }
        group.run_until(END);
        assert_eq!(group.errors, []);
    }
    assert_pages(Stalled, &options, &[hanging(0, 100), hanging(FIRST_HEALTHY_KEY, 100)].concat());
}

#[test]
fn failing_batches_page_but_one_bad_key_in_them_does_not() {
    let mut options = in_batches();
    options.settings.concurrency = 1;
    let slow = |message| Message { call_time: 500 * MILLISECOND, ..message };
    assert_pages(Failing, &options, &traffic(10.0, END, |message| failing(slow(message))));
    assert_no_error(&options, &steady(300.0, 0..1, |number| slow(usual(ALWAYS_FAILING.end - 1 + number))));
}

#[test]
fn crash_loop_pages() {
    let crashing = |message| Message { end: |_, _| End::Crash, ..message };
    for (restart_seconds, has_wills) in [(3, true), (3, false), (15, false)] {
        let options = Options { restart_time: seconds(restart_seconds), ..retrying() };
        let mut group = Group::start(&options, &traffic(3.0, END, crashing));
        group.has_wills = has_wills;
        group.run_until(END);
        assert!(group.is_paging(), "{:?}", group.errors);
    }
}

#[test]
fn outage_pages_with_thin_traffic_and_with_ten_keys() {
    let mut group = Group::start(&retrying(), &traffic(0.1, 600, failing));
    group.run_until(600);
    assert!(group.is_paging(), "{:?}", group.errors);
    assert_pages(Failing, &retrying(), &steady(1.0, START..END, |number| Message::failing(number % 10)));
}

#[test]
fn outage_of_twenty_seconds_does_not_page() {
    let end = |now: Duration, _| if now < seconds(START + 20) { End::Failure } else { End::Success };
    let with_long_delay = Options::with(|settings| {
        settings.retry_delay = seconds(300);
        settings.max_retry_delay = seconds(300);
    });
    for (rate, options) in [
        (1.0, Options::default()),
        (10.0, Options::default()),
        (10.0, dead_lettering()),
        (5.0, with_long_delay),
    ] {
        let mut group = Group::start(&options, &traffic(rate, END, |message| Message { end, ..message }));
        group.run_until(END);
        assert_eq!(group.first_page(), None, "{:?}", group.errors);
    }
}

#[test]
fn declining_every_message_once_is_no_error() {
    for delay in [1, 120] {
        let first_end = Some(End::Declined(seconds(delay)));
        assert_no_error(&retrying(), &traffic(5.0, END, |message| Message { first_end, ..message }));
    }
}

/// Returns the traffic of a customer whose calls fail until the second 1,000, beside that of healthy keys.
fn repaired_customer() -> Vec<Message> {
    let end = |now: Duration, _| if now < seconds(1_000) { End::Failure } else { End::Success };
    let customer = steady(1.0, 0..1_400, |_| Message { end, ..Message::healthy(KEYS, 700 * MILLISECOND) });
    [customer, steady(0.5, 0..1_400, |number| usual(ALWAYS_FAILING.end + number))].concat()
}

#[test]
fn shrinking_backlog_is_no_lag_even_after_a_deploy() {
    let mut group = Group::start(&retrying(), &repaired_customer());
    for period in [1_045..1_200, 1_215..1_400] {
        for time in period.step_by(5) {
            let sample = group.run_until(time);
            assert!(sample.oldest_unpaused_age_ms < 3_000, "second {time}");
            assert_eq!(sample.notices[0].title, "Catching up");
        }
        group.deploy();
    }
    assert_eq!(group.errors, []);
}

#[test]
fn key_that_falls_further_behind_is_lag_even_between_bursts_and_beside_a_shrinking_backlog() {
    for call_seconds in [1, 4] {
        let slow = Message::healthy(KEYS + 2 * MEMBERS, seconds(call_seconds));
        let bursts = steady(1.0 / 120.0, 0..1_400, |_| slow).repeat(240 / call_seconds as usize);
        let mut group = Group::start(&retrying(), &[repaired_customer(), bursts].concat());
        for time in (1_045..1_400).step_by(5) {
            let age = group.run_until(time).oldest_unpaused_age_ms / 1_000;
            assert!((400..800).contains(&age), "{age} s in second {time}");
        }
    }
}

mod long {
    use super::*;

    #[test]
    fn occasional_dead_letters_of_long_lived_keys_are_no_error() {
        for keys in [100, KEYS] {
            let message = |number| {
                let message = Message::healthy(random(number) % keys, MILLISECOND);
                if number % 33 == 32 { failing(message) } else { message }
            };
            let mut group = Group::start(&dead_lettering(), &steady(30.0, 0..900, message));
            group.run_until(1_000);
            assert_eq!(group.errors, []);
        }
    }

    #[test]
    fn outage_pages_although_most_keys_wait_for_their_first_call() {
        let mut options = in_batches();
        options.settings.key_batch_size = Some(100);
        let slow = |key: usize| Message::healthy(key * MEMBERS, 800 * MILLISECOND);
        for keys in [KEYS, usize::MAX] {
            let messages = steady(120.0, START..END, |number| failing(slow(random(number) % keys)));
            assert_pages(Failing, &options, &[traffic(10.0, START, unchanged), messages].concat());
        }
        let messages = steady(120.0, START..END, |number| declined(slow(number)));
        let mut group = Group::start(&options, &[traffic(10.0, START, unchanged), messages].concat());
        group.run_until(END);
        assert!(group.is_paging(), "{:?}", group.errors);
    }

    #[test]
    fn failures_of_most_keys_page_despite_a_canary() {
        for rate in RATES {
            assert_pages(
                Failing,
                &retrying(),
                &traffic(rate, END, failing_if(|message| message.key % 10 > 0)),
            );
            let canary = steady(1.0 / 3.0, 0..END, |_| usual(KEYS));
            assert_pages(Failing, &retrying(), &[traffic(rate, END, failing), canary].concat());
        }
    }

    #[test]
    fn five_dead_endpoints_or_one_busy_one_are_no_error() {
        for (keys, rate) in [(5, 1.0), (1, 20.0)] {
            let dead = steady(rate, START..END, |number| Message::failing(KEYS + number % keys));
            for usual_rate in [0.1, 2.0] {
                let messages = [traffic(usual_rate, END, unchanged), dead.clone()].concat();
                assert_no_error(&retrying(), &messages);
                assert_no_error(&dead_lettering(), &messages);
            }
        }
    }

    #[test]
    fn old_failures_are_no_error_at_night() {
        let day = traffic(40.0, START, unchanged);
        assert_no_error(&retrying(), &day);
        assert_no_error(&Options::with(|settings| settings.retry_for = Some(seconds(120))), &day);
        let decline_instead = |message: Message| {
            if ALWAYS_FAILING.contains(&message.key) { declined(message) } else { message }
        };
        assert_no_error(&retrying(), &Vec::from_iter(day.into_iter().map(decline_instead)));
    }

    #[test]
    fn release_that_fails_on_the_third_event_of_every_order_pages() {
        for (rate, orders_between_events) in [(1.5, 1), (6.0, 40), (15.0, 100_000)] {
            let event = |number: usize| usual(1_000_000 + number / 3 - number % 3 * orders_between_events);
            let mut messages = steady(rate, 0..END, event);
            for third in
                messages.iter_mut().skip(2).step_by(3).filter(|third| third.published_at >= seconds(START))
            {
                *third = failing(*third);
            }
            assert_pages(Failing, &retrying(), &messages);
        }
    }

    #[test]
    fn share_of_heavy_traffic_is_estimated_and_does_not_hide_a_later_outage() {
        let one_in_ten = failing_if(|message| message.key % 10 == 1);
        let heavy = steady(10_000.0, 0..3, |number| one_in_ten(usual(KEYS + number)));
        let messages = [heavy, steady(2.0, START..END, Message::failing)].concat();
        let mut group = Group::start(&dead_lettering(), &messages);
        let percent = group.run_until(60).harm.percent;
        assert!((7..=13).contains(&percent), "{percent}");
        group.run_until(START + PAGE_WITHIN);
        assert!(group.is_paging(), "{:?}", group.errors);
    }
}
