//! A healthy key does not wait for another key's trouble.
//!
//! Each scenario has one regular case. `make parking` also runs it with other numbers of keys, shards
//! and handlers, with batches and with the pull API.

use std::time::Duration;

use super::measure::{
    BATCHES, Bytes, FIRST_HEALTHY_KEY, FailingKeys, Handlers, Keys, Shards, is_healthy, world,
};
use super::workload::{EpochLimits, Message, Setup, millis, seconds};
use crate::model::retry::{AttemptEnd, RetryPolicy};

const QUICK_CALL: Duration = millis(5);

#[derive(Clone, Copy)]
struct MessagesPerKey(usize);

fn setup(Shards(shards): Shards, Handlers(concurrency): Handlers) -> Setup {
    let setup = Setup::default();
    let retries = RetryPolicy { max_delay: seconds(3), ..setup.retries };
    Setup { shards, concurrency, retries, share: (64 << 20) / shards, ..setup }
}

/// Returns quick messages for `keys` healthy keys, one per `interval` during `length`.
fn healthy_traffic(Keys(keys): Keys, interval: Duration, length: Duration) -> impl Iterator<Item = Message> {
    let count = length.div_duration_f64(interval) as usize;
    (0..count).map(move |index| Message {
        published_at: interval * index as u32,
        ..Message::new(FIRST_HEALTHY_KEY + index % keys, QUICK_CALL)
    })
}

/// Returns a backlog of quick messages, in which the keys alternate.
fn busy_keys(
    Keys(keys): Keys,
    MessagesPerKey(messages_per_key): MessagesPerKey,
) -> impl Iterator<Item = Message> {
    (0..keys * messages_per_key).map(move |index| Message::new(index % keys, QUICK_CALL))
}

/// Returns five messages a second for one healthy key. The one that is published `at` fails once.
fn key_that_fails_once(at: Duration, length: Duration) -> impl Iterator<Item = Message> {
    healthy_traffic(Keys(1), millis(200), length)
        .map(move |message| Message { fails_once: message.published_at == at, ..message })
}

/// Returns a time by which each of the `keys` that time out has failed in a call of its own.
fn all_have_failed(setup: &Setup, keys: usize, timeout: Duration) -> Duration {
    // Retries take a fifth of the time while the first attempts run.
    timeout.mul_f64(keys.div_ceil(setup.concurrency) as f64 * 1.4 + 1.0)
}

fn fail_once_beside_timeouts(setup: Setup, Keys(keys): Keys, timeout: Duration) {
    let fails_at = seconds(all_have_failed(&setup, keys, timeout).as_secs()) + timeout;
    let end = fails_at + timeout * 6;
    let failing = FailingKeys { count: keys, handling_time: timeout }.messages();
    let mut world = world(setup, failing.chain(key_that_fails_once(fails_at, end)));
    let case = format!("one failure beside {keys} keys that time out after {timeout:?}");
    let row = world.measure(&case, fails_at + timeout * 2..end, is_healthy);
    assert!(
        world
            .attempts
            .iter()
            .zip(&world.messages)
            .any(|(attempts, message)| message.fails_once && attempts.count > 0)
    );
    assert!(world.longest_healthy_wait(fails_at) <= timeout * 2 && row.wait <= seconds(1));
}

fn wait_beside_timeouts(setup: Setup, Keys(keys): Keys, timeout: Duration) {
    let since = all_have_failed(&setup, keys, timeout);
    let end = since + timeout * 6;
    let failing = FailingKeys { count: keys, handling_time: timeout }.messages();
    let mut world = world(setup, failing.chain(healthy_traffic(Keys(30), millis(100), end)));
    let row = world.measure(&format!("{keys} keys that time out after {timeout:?}"), since..end, is_healthy);
    assert!(row.wait <= millis(100));
}

fn wait_beside_busy_keys(setup: Setup, Keys(keys): Keys, MessagesPerKey(messages_per_key): MessagesPerKey) {
    // Each key shows that it is busy by using half a second. The reader then has to pass its backlog.
    let until_busy = millis(500) * keys.div_ceil(setup.concurrency.min(keys)) as u32;
    let until_read = setup.round_trip * (keys * messages_per_key / 32) as u32;
    let since = (until_busy + until_read) * 2 + seconds(1);
    let end = since + seconds(2);
    let busy = busy_keys(Keys(keys), MessagesPerKey(messages_per_key));
    let messages = busy.chain(healthy_traffic(Keys(30), millis(17), end));
    let mut world = world(setup, messages);
    let row = world.measure(&format!("{keys} busy keys"), since..end, is_healthy);
    let longest_call = if setup.is_serial { QUICK_CALL * setup.limits.messages as u32 } else { QUICK_CALL };
    assert!(row.wait <= longest_call * 2 + millis(50));
    let busy_calls = world.calls_with(|message| !is_healthy(message));
    let handled: usize = busy_calls.map(|call| call.numbers.len()).sum();
    assert!(handled < keys * messages_per_key, "the backlog has ended too soon to prove anything");
}

/// One key gets 10,000 messages of 20 ms at once, and the healthy keys are in its shard.
fn wait_beside_a_burst(setup: Setup, Bytes(size): Bytes) {
    let end = seconds(1);
    let burst = (0..10_000).map(|_| Message { size, ..Message::new(0, millis(20)) });
    let healthy = healthy_traffic(Keys(30), millis(17), end).map(|message| Message { route: 0, ..message });
    let mut world = world(setup, burst.chain(healthy));
    let row = world.measure(&format!("a burst of {size} bytes each"), Duration::ZERO..end, is_healthy);
    assert!(row.wait <= millis(100), "{:?}", row.wait);
}

fn keep_up_beside_a_busy_key(setup: Setup, Keys(healthy_keys): Keys, busy_call: Duration) {
    let end = seconds(30);
    let backlog = end.div_duration_f64(busy_call) as usize;
    let busy = (0..backlog).map(|_| Message::new(0, busy_call));
    let sixty_percent = healthy_traffic(Keys(healthy_keys), QUICK_CALL * 10 / 6, end);
    let mut world = world(setup, busy.chain(sixty_percent));
    let longest_call = busy_call * setup.limits.messages as u32;
    let case = format!("{healthy_keys} keys that need 60% beside calls of {busy_call:?}");
    assert!(world.measure(&case, seconds(20)..end, is_healthy).wait <= longest_call * 2 + millis(50));
}

fn share_with_timeouts(setup: Setup, Keys(keys): Keys, timeout: Duration) {
    let since = all_have_failed(&setup, keys, timeout) + timeout;
    let period = since..since + timeout * 10;
    let backlog = period.end.div_duration_f64(QUICK_CALL) as usize;
    let busy = (0..backlog).map(|_| Message::new(FIRST_HEALTHY_KEY, QUICK_CALL));
    let mut world = world(setup, FailingKeys { count: keys, handling_time: timeout }.messages().chain(busy));
    let case = format!("a busy key beside {keys} keys that time out after {timeout:?}");
    let share = world.measure(&case, period, is_healthy).healthy.handlers;
    assert!((0.42..=0.58).contains(&share), "{share}");
}

/// The healthy key needs 40% of a handler, and falls behind while the busy keys are being found.
///
/// Each of those has 20 s of work, which was published at one message per `interval`.
fn catch_up_beside_busy_keys(setup: Setup, Keys(keys): Keys, interval: Duration) {
    let call = millis(50);
    let busy = (0..keys * 400).map(|index| Message {
        published_at: interval * (index / keys) as u32,
        ..Message::new(index % keys, call)
    });
    let until_busy = millis(500) * keys.div_ceil(setup.concurrency) as u32;
    // With half of one handler, it needs four seconds to make up for each second of waiting.
    let since = until_busy * 5 + seconds(10);
    let end = since + seconds(5);
    let steady =
        healthy_traffic(Keys(1), call, end).map(|message| Message { handling_time: millis(20), ..message });
    let mut world = world(setup, busy.chain(steady));
    let case = format!("steady traffic beside {keys} keys with a message every {interval:?}");
    assert!(world.measure(&case, since..end, is_healthy).wait <= millis(500));
}

#[test]
pub(super) fn key_with_steady_traffic_catches_up_beside_busy_keys() {
    catch_up_beside_busy_keys(setup(Shards(12), Handlers(1)), Keys(7), Duration::ZERO);
    catch_up_beside_busy_keys(setup(Shards(12), Handlers(4)), Keys(40), Duration::ZERO);
}

#[test]
pub(super) fn key_that_fails_once_catches_up_beside_keys_that_time_out() {
    fail_once_beside_timeouts(setup(Shards(12), Handlers(16)), Keys(40), seconds(10));
}

#[test]
pub(super) fn keys_that_time_out_leave_handlers_for_the_others() {
    wait_beside_timeouts(setup(Shards(12), Handlers(16)), Keys(40), seconds(10));
    wait_beside_timeouts(Setup { is_pull: true, ..setup(Shards(12), Handlers(16)) }, Keys(40), seconds(10));
}

/// The success of the first retry doubles the size of the next batch of retries.
#[test]
pub(super) fn retry_shares_no_batch_with_keys_that_time_out() {
    let timeout = seconds(10);
    let fails_at = seconds(200);
    let failing_once = (0..2).map(|index| Message {
        published_at: fails_at + millis(index * 100),
        fails_once: true,
        ..Message::new(FIRST_HEALTHY_KEY + index as usize, QUICK_CALL)
    });
    let setup = Setup { limits: BATCHES, ..setup(Shards(12), Handlers(2)) };
    let mut world =
        world(setup, FailingKeys { count: 4, handling_time: timeout }.messages().chain(failing_once));
    world.run_until(fails_at + seconds(60));
    for call in world.calls.iter().filter(|call| call.started_at >= fails_at) {
        let has_healthy_message = call.numbers.iter().any(|number| is_healthy(&world.messages[*number]));
        assert!(!has_healthy_message || call.ends_at - call.started_at < timeout, "{call:?}");
    }
    assert_eq!(world.oracle.unfinished.len(), 4);
}

#[test]
pub(super) fn other_keys_pass_many_busy_ones() {
    let end = seconds(10);
    let messages =
        busy_keys(Keys(20), MessagesPerKey(5_000)).chain(healthy_traffic(Keys(30), end / 600, end));
    let mut world = world(setup(Shards(12), Handlers(16)), messages);
    let row = world.measure("20 busy keys", seconds(2)..end, is_healthy);
    assert!(row.first_wait <= millis(1_500) && row.wait <= millis(20));

    wait_beside_busy_keys(setup(Shards(12), Handlers(1)), Keys(8), MessagesPerKey(500));
}

#[test]
pub(super) fn other_keys_pass_a_burst_from_its_start() {
    // Redis is close, so that reading past the burst takes less time than the limit.
    let nearby = |shards| Setup { round_trip: Duration::from_micros(100), ..setup(shards, Handlers(16)) };
    wait_beside_a_burst(nearby(Shards(12)), Bytes(700));
    wait_beside_a_burst(nearby(Shards(256)), Bytes(400));
}

#[test]
pub(super) fn other_keys_pass_more_busy_ones_than_a_read_has_messages() {
    wait_beside_busy_keys(
        Setup { read_ahead: 16, ..setup(Shards(1), Handlers(4)) },
        Keys(24),
        MessagesPerKey(500),
    );
}

#[test]
pub(super) fn other_keys_keep_up_beside_a_busy_one_on_one_handler() {
    keep_up_beside_a_busy_key(setup(Shards(12), Handlers(1)), Keys(30), QUICK_CALL);
}

#[test]
fn busy_key_shares_one_handler_with_keys_that_time_out() {
    share_with_timeouts(setup(Shards(12), Handlers(1)), Keys(10), seconds(2));
}

/// An equal share among the busy keys is 2 messages a second, and the key gets 5.
#[test]
pub(super) fn key_that_fails_once_catches_up_beside_busy_keys() {
    let slow_down = |message: Message| Message { handling_time: millis(20), ..message };
    let messages =
        busy_keys(Keys(24), MessagesPerKey(200)).chain(key_that_fails_once(seconds(30), seconds(60)));
    let mut world = world(setup(Shards(12), Handlers(1)), messages.map(slow_down));
    let row = world.measure("one failure beside 24 busy keys", seconds(35)..seconds(60), is_healthy);
    assert!(row.wait <= millis(100));
}

#[test]
fn other_keys_pass_the_backlogs_of_keys_that_failed_before_a_handoff() {
    let mut messages: Vec<Message> = (0..4_000).map(|index| Message::new(index % 40, seconds(10))).collect();
    for message in &mut messages[..40] {
        message.fails_until = Duration::MAX;
        message.inherited.record(AttemptEnd::Failed);
    }
    messages.extend(healthy_traffic(Keys(30), millis(100), seconds(10)));
    let mut world = world(Setup { max_buffered: 128, ..setup(Shards(1), Handlers(16)) }, messages);
    let row = world.measure("40 keys with inherited failures", Duration::ZERO..seconds(10), is_healthy);
    assert!(row.wait <= millis(200));
}

#[test]
fn other_keys_pass_the_backlogs_of_held_keys() {
    let end = seconds(5);
    let messages =
        busy_keys(Keys(40), MessagesPerKey(300)).chain(healthy_traffic(Keys(30), millis(100), end));
    let mut world =
        world(setup(Shards(1), Handlers(16)), messages.map(|message| Message { epoch: 2, ..message }));
    let held = (0..40).map(|key| (key, 1)).collect();
    world.set_epoch_limits(EpochLimits { plain: Some(1), keyed: Some(2), held });
    let row = world.measure("40 held keys", Duration::ZERO..end, is_healthy);
    assert!(row.wait <= millis(500) && row.troubled.rate == 0.0);
}

#[test]
fn other_keys_pass_the_backlog_of_a_call_that_hangs() {
    let end = seconds(10);
    let hanging = (0..12_000).map(|_| Message::new(0, seconds(300)));
    let mut world =
        world(setup(Shards(1), Handlers(16)), hanging.chain(healthy_traffic(Keys(30), millis(100), end)));
    let row = world.measure("a backlog behind a call that hangs", seconds(2)..end, is_healthy);
    assert!(row.first_wait <= seconds(1) && row.wait <= millis(100));
}

#[test]
fn other_keys_pass_declined_ones() {
    let end = seconds(10);
    let declined = FailingKeys { count: 1_000, handling_time: millis(20) }
        .messages()
        .map(|message| Message { is_declined: true, ..message });
    let mut world =
        world(setup(Shards(4), Handlers(16)), declined.chain(healthy_traffic(Keys(30), millis(100), end)));
    let row = world.measure("1,000 declined keys", seconds(3)..end, is_healthy);
    assert!(row.first_wait <= seconds(5) && row.wait <= millis(100) && row.troubled.handlers >= 15.0);
}

mod other_numbers {
    use super::*;

    /// Returns each combination of shards and handlers, for a handler and for the pull API.
    fn setups_with_handlers(handlers: &[usize]) -> Vec<Setup> {
        let mut setups = Vec::new();
        for shards in [1, 12, 120] {
            for &concurrency in handlers {
                setups.push(setup(Shards(shards), Handlers(concurrency)));
                setups.push(Setup { is_pull: true, ..setup(Shards(shards), Handlers(concurrency)) });
            }
        }
        setups
    }

    fn with_batches(setup: Setup) -> Setup {
        Setup { limits: BATCHES, is_serial: true, ..setup }
    }

    #[test]
    #[ignore = "takes minutes"]
    fn timeouts_in_other_numbers() {
        for setup in setups_with_handlers(&[2, 4, 16, 160]) {
            for (keys, timeout_secs) in [(4, 10), (40, 1), (40, 10), (40, 100), (400, 10)] {
                wait_beside_timeouts(setup, Keys(keys), seconds(timeout_secs));
                fail_once_beside_timeouts(setup, Keys(keys), seconds(timeout_secs));
            }
        }
        wait_beside_timeouts(
            Setup { limits: BATCHES, ..setup(Shards(12), Handlers(16)) },
            Keys(40),
            seconds(10),
        );
        for setup in setups_with_handlers(&[1]) {
            for (keys, timeout_secs) in [(3, 2), (10, 2), (10, 20), (100, 2)] {
                share_with_timeouts(setup, Keys(keys), seconds(timeout_secs));
            }
        }
    }

    #[test]
    #[ignore = "takes minutes"]
    fn steady_traffic_beside_other_numbers() {
        for (keys, concurrency) in [(7, 1), (20, 1), (50, 16), (200, 16)] {
            for interval_ms in [0, 10, 40] {
                catch_up_beside_busy_keys(
                    setup(Shards(12), Handlers(concurrency)),
                    Keys(keys),
                    millis(interval_ms),
                );
            }
        }
    }

    #[test]
    #[ignore = "takes minutes"]
    fn busy_keys_in_other_numbers() {
        for setup in setups_with_handlers(&[1, 16]) {
            for (keys, messages_per_key) in [(2, 5_000), (20, 5_000), (200, 1_000)] {
                wait_beside_busy_keys(setup, Keys(keys), MessagesPerKey(messages_per_key));
            }
        }
        wait_beside_busy_keys(setup(Shards(1), Handlers(16)), Keys(1_000), MessagesPerKey(500));
        wait_beside_busy_keys(with_batches(setup(Shards(12), Handlers(1))), Keys(20), MessagesPerKey(5_000));
        wait_beside_busy_keys(with_batches(setup(Shards(12), Handlers(16))), Keys(20), MessagesPerKey(5_000));
        for setup in setups_with_handlers(&[1]) {
            for (healthy_keys, busy_call_ms) in [(3, 5), (30, 5), (30, 300), (3_000, 1)] {
                keep_up_beside_a_busy_key(setup, Keys(healthy_keys), millis(busy_call_ms));
            }
        }
        keep_up_beside_a_busy_key(with_batches(setup(Shards(12), Handlers(1))), Keys(30), QUICK_CALL);
    }
}
