//! Tests how many messages a shard has in flight when Redis is far away.

use super::*;

const FAR: Duration = Duration::from_millis(10);
const LOOPBACK: Duration = Duration::from_micros(500);
const FAST_CALL: Duration = Duration::from_micros(20);
const MANY_KEYS: usize = 5_000;

struct Backlog {
    options: Options,
    round_trip: Duration,
    messages: usize,
    keys: usize,
    call_time: Duration,
}

struct Drained {
    per_round_trip: usize,
    most_pending: usize,
    largest_plain_read: usize,
}

impl Default for Backlog {
    fn default() -> Self {
        Backlog {
            options: Options::with(|settings| settings.concurrency = 1),
            round_trip: FAR,
            messages: 40_000,
            keys: MANY_KEYS,
            call_time: FAST_CALL,
        }
    }
}

impl Backlog {
    fn drain(self) -> Drained {
        let messages = (0..self.messages).map(|number| Message::healthy(number % self.keys, self.call_time));
        let mut service = Service::start(self.options, messages);
        service.round_trip = self.round_trip;
        let most_pending = std::cell::Cell::new(0);
        service.run_until(|service| {
            most_pending.update(|most| service.shards[0].pending.len().max(most));
            service.shards[0].acknowledged.len() == self.messages
        });
        Drained {
            per_round_trip: (self.messages as f64 / service.now.div_duration_f64(self.round_trip)) as usize,
            most_pending: most_pending.get(),
            largest_plain_read: service.shards[0].largest_plain_read,
        }
    }
}

#[test]
fn fast_handlers_get_a_larger_window_whose_reads_are_limited_in_size() {
    // A budget for large messages must not make the plain reads larger.
    let options = Options::with(|settings| {
        settings.concurrency = 1;
        settings.max_buffer_bytes = 512 << 20;
    });
    let drained = Backlog { options, ..Backlog::default() }.drain();
    assert!(drained.per_round_trip > 400, "{}", drained.per_round_trip);
    assert!(drained.most_pending <= 2_048, "{}", drained.most_pending);
    assert!(drained.largest_plain_read <= 128, "{}", drained.largest_plain_read);
}

#[test]
fn busy_key_gets_a_larger_window_too() {
    // The key is busy after 25,000 messages. The others are parked and fetched again.
    let drained = Backlog { keys: 1, messages: 100_000, ..Backlog::default() }.drain();
    assert!(drained.per_round_trip > 200, "{}", drained.per_round_trip);
}

#[test]
fn window_does_not_grow_on_loopback() {
    assert_eq!(Backlog { round_trip: LOOPBACK, ..Backlog::default() }.drain().most_pending, 128 + 1);
}

#[test]
fn window_does_not_grow_for_slow_handlers() {
    let backlog = Backlog { call_time: 2 * MILLISECOND, messages: 5_000, ..Backlog::default() };
    assert_eq!(backlog.drain().most_pending, 128 + 1);
}

#[test]
fn window_does_not_grow_for_slow_batches_that_end_together() {
    let options = Options { limits: BatchLimits { messages: 1_000, per_key: 1 }, ..Options::default() };
    let backlog = Backlog { options, call_time: SECOND, keys: usize::MAX, ..Backlog::default() };
    let handlers = 16;
    let most_pending = backlog.drain().most_pending;
    assert!(most_pending <= (handlers + 1) * 128, "{most_pending}");
}

#[test]
fn reader_passes_a_burst_of_a_slow_key_in_large_reads() {
    // The burst is parked after the first call, or stays in memory during it.
    for call_time in [5 * MILLISECOND, SECOND] {
        let burst = std::iter::repeat_n(Message::healthy(KEY, call_time), 30_000);
        let mut service =
            Service::start(Options::default(), burst.chain([Message::healthy(OTHER_KEY, FAST_CALL)]));
        service.round_trip = FAR;
        let behind_burst = service.number_of_key(OTHER_KEY);
        service.run_until(|service| !service.starts[behind_burst].is_empty());
        // Reads of 128 would need 235 round trips.
        assert!(service.now < 100 * FAR, "{call_time:?}: {:?}", service.now);
        assert!(service.shards[0].largest_plain_read <= 128);
    }
}

/// Returns the mean wait for a handler, in round trips, of messages that are published `gap` apart.
fn mean_wait(gap: Duration) -> f64 {
    let count = 200;
    let published =
        |number| Message { published_at: SECOND + gap * number, ..Message::healthy(KEY, FAST_CALL) };
    let mut service = Service::start(Options::default(), (0..count).map(published));
    service.round_trip = FAR;
    service.run_until(|service| service.shards[0].acknowledged.len() == count as usize);
    let messages = service.messages.iter().zip(&service.starts);
    let total: Duration = messages.map(|(message, starts)| starts[0] - message.published_at).sum();
    (total / count).div_duration_f64(FAR)
}

#[test]
fn shard_with_steady_traffic_reads_again_instead_of_waiting_to_be_woken() {
    // Half of a round trip until the next read, and that read. Being woken would take a whole one.
    let under_traffic = mean_wait(7 * MILLISECOND);
    assert!(under_traffic < 1.6, "{under_traffic}");
}

#[test]
fn explicit_read_ahead_stays_a_limit() {
    let options = Options::with(|settings| {
        settings.concurrency = 1;
        settings.read_ahead = 200;
        settings.max_buffered = 200;
    });
    let most_pending = Backlog { options, ..Backlog::default() }.drain().most_pending;
    assert!(most_pending <= 200 + 1, "{most_pending}");
}
