use rsc_protocol::envelope;
use rsc_protocol::hash::key_hash;
use rsc_protocol::ordering::{HeldKey, KeyWatermark};
use rsc_protocol::pending::{KeyReport, KeyState, MAX_REPORTED_KEYS};

use super::*;
use crate::model::entry::{Entry, Field};
use crate::model::retry::Attempts;
use crate::model::settings::{BatchLimits, Order};
use crate::schedule::buffer::fetch::FetchRequest;
use crate::schedule::{Disposition, FailingTime, Failure, Isolation, StoredCount};

const DELAY: Duration = Duration::from_secs(1);
const SHARE: usize = 1 << 20;

/// A buffer with the shard that it reads from.
struct Shard {
    buffer: Buffer,
    messages: Vec<Slot>,
    fetches: usize,
}

impl Shard {
    /// Buffers one message per character, numbered from 0. `-` has no key. A digit sets the epoch of
    /// the messages after it.
    fn new(keys: &str, watermarks: Watermarks) -> Self {
        let mut shard = Shard {
            buffer: Buffer::new(Gate::new(watermarks, Order::Key), SHARE, 128, None),
            messages: Vec::new(),
            fetches: 0,
        };
        let mut epoch = 0;
        for key in keys.bytes() {
            if key.is_ascii_digit() {
                epoch = u64::from(key - b'0');
                continue;
            }
            let number = shard.messages.len();
            let fields = if key == b'-' { vec![] } else { vec![(envelope::KEY.into(), vec![key])] };
            let entry = entry_of(&format!("{number}-0"), fields);
            let mut slot = Slot::new(entry, Attempts::default(), StoredCount::Exact);
            slot.epoch = epoch;
            shard.messages.push(slot);
            shard.push(number);
        }
        shard
    }

    fn push(&mut self, number: usize) {
        let slot = &self.messages[number];
        self.buffer.push(slot.entry.reserved(envelope::KEY), slot.clone());
    }

    /// Fetches what is due, and takes everything that is ready, at most `per_key` of each key.
    #[track_caller]
    fn take(&mut self, per_key: usize, expected: &[u64]) -> Vec<(QueueId, Slot)> {
        let plan = self.buffer.plan_fetch(128, true);
        let message = |request: &FetchRequest| self.messages[request.id.milliseconds as usize].clone();
        self.buffer.finish_fetch(&plan, plan.messages.iter().map(message).collect());
        self.fetches += plan.messages.len();
        let mut taken = Vec::new();
        for queue_id in self.buffer.select(|queue| queue.state().lane().is_some()) {
            let mut batch = Batch::new(BatchLimits { messages: usize::MAX, per_key }, 1);
            self.buffer.take(queue_id, &mut batch, Duration::ZERO, |slot| taken.push((queue_id, slot)));
        }
        let numbers: Vec<u64> = taken.iter().map(|(_, slot)| slot.entry.position.milliseconds).collect();
        assert_eq!(numbers, expected);
        taken
    }

    /// Returns the number of blocked keys, and the report's rows.
    fn report(&mut self, now: Duration) -> (u64, Vec<KeyReport>) {
        self.buffer.refresh_index(now, Duration::ZERO, |_| false);
        let summary = self.buffer.summary(now);
        (summary.blocked_keys, summary.keys)
    }

    /// Returns the number of messages that finished.
    fn settle(&mut self, (queue_id, slot): &(QueueId, Slot), disposition: Disposition) -> usize {
        let mut finished = Vec::new();
        let settlement = Settlement { slot: slot.clone(), disposition, handler_time: Duration::ZERO };
        self.buffer.settle(*queue_id, settlement, Duration::ZERO, &mut finished);
        finished.len()
    }

    /// Takes the expected messages and settles them.
    #[track_caller]
    fn handle(&mut self, expected: &[u64], disposition: Disposition) {
        for message in self.take(1, expected) {
            self.settle(&message, disposition);
        }
    }
}

/// Returns the watermark 1, and the key watermark `epoch` that holds the key `a` at 1.
fn holding_a(epoch: u64) -> Watermarks {
    let held_keys = vec![HeldKey { key_hash: key_hash(b"a"), epoch: 1 }];
    Watermarks::new(Some(1), Some(KeyWatermark::new(epoch, held_keys)))
}

fn entry_of(id: &str, fields: Vec<Field>) -> Entry {
    Entry::new(id.to_owned(), id.parse().unwrap(), fields)
}

#[test]
fn removes_a_message_wherever_it_waits_but_not_from_a_batch() {
    let mut shard = Shard::new("aaaa-b", Watermarks::default());
    let remove = |shard: &mut Shard, milliseconds| {
        let id = EntryId { milliseconds, sequence: 0 };
        let queue_id = shard.buffer.queue_for(shard.messages[milliseconds as usize].entry.key());
        shard.buffer.remove(queue_id, id)
    };
    assert_eq!(remove(&mut shard, 0), Removal::Removed);
    let batch = shard.take(2, &[1, 2]);
    assert_eq!(remove(&mut shard, 2), Removal::HandedOut);
    shard.settle(&batch[0], Disposition::Retry(DELAY));
    shard.settle(&batch[1], Disposition::Retry(DELAY));
    assert_eq!(remove(&mut shard, 2), Removal::Removed);
    shard.take(1, &[]);
    // Only the message without a key kept the other key waiting.
    assert_eq!(remove(&mut shard, 4), Removal::Removed);
    shard.handle(&[5], Disposition::Ack);
    assert_eq!(remove(&mut shard, 1), Removal::Removed);
    assert_eq!(shard.buffer.next_retry(), None);
    shard.handle(&[3], Disposition::Ack);
    assert_eq!((shard.buffer.ledger.parked_weight(), shard.buffer.bytes()), (0, 0));
}

#[test]
fn reports_the_longest_queue_among_many_blocked_keys() {
    let blocked = "ABCDEFGHIJKLMNOPQRSTUVWXYZ";
    let mut shard = Shard::new(blocked, Watermarks::default());
    shard.handle(&Vec::from_iter(0..26), Disposition::Retry(DELAY));
    let busy = Shard::new(&format!("{blocked}{}", "a".repeat(12)), Watermarks::default());
    shard.messages = busy.messages;
    (26..38).for_each(|number| shard.push(number));
    let (count, keys) = shard.report(Duration::ZERO);
    assert_eq!((count, keys.len(), keys[0].state), (26, MAX_REPORTED_KEYS, KeyState::Delayed));
    assert!(keys.iter().any(|key| key.state == KeyState::Busy && key.queue_length == 12));
}

#[test]
fn reports_a_key_as_delayed_only_while_it_is_put_off() {
    let mut shard = Shard::new("ab", Watermarks::default());
    for (mut message, is_declined) in shard.take(1, &[0, 1]).into_iter().zip([true, false]) {
        message.1.is_declined = is_declined;
        shard.settle(&message, Disposition::Retry(DELAY));
    }
    // The second key's wait is over, and it only needs its turn.
    shard.buffer.start_retries(DELAY);
    let (_, rows) = shard.report(DELAY);
    let states: Vec<_> = rows.iter().map(|row| (row.id.milliseconds, row.state)).collect();
    assert_eq!(states, [(0, KeyState::Delayed)]);
}

#[test]
fn failures_do_not_hide_a_running_handler_or_a_long_queue() {
    let failing = "ABCDEFGHIJKLMNOPQRST";
    let mut shard = Shard::new(&format!("{failing}a"), Watermarks::default());
    let failing_time = FailingTime::stopped_at(Duration::ZERO);
    for mut message in shard.take(1, &Vec::from_iter(0..21)).into_iter().take(20) {
        message.1.failure = Some(Failure { error: "failed".into(), is_final: false, failing_time }.into());
        shard.settle(&message, Disposition::Retry(DELAY));
    }
    shard.messages = Shard::new(&format!("{failing}a{}", "b".repeat(12)), Watermarks::default()).messages;
    (21..33).for_each(|number| shard.push(number));
    let (blocked, rows) = shard.report(Duration::from_secs(2));
    assert_eq!((blocked, rows.len(), rows[0].state), (21, MAX_REPORTED_KEYS, KeyState::Running));
    assert!(rows.iter().any(|row| row.state == KeyState::Busy));
}

#[test]
fn retry_parks_only_its_key() {
    let mut shard = Shard::new("abab", Watermarks::default());
    let first = shard.take(1, &[0, 1]);
    shard.settle(&first[0], Disposition::Retry(DELAY));
    shard.settle(&first[1], Disposition::Ack);
    shard.handle(&[3], Disposition::Ack);
    assert_eq!((shard.buffer.parked(), shard.buffer.bytes()), (2, 0));
    assert!(shard.buffer.needs_other_keys() && !shard.buffer.is_whole_shard_waiting());
    shard.buffer.start_retries(DELAY / 2);
    shard.take(1, &[]);
    shard.buffer.start_retries(DELAY);
    shard.handle(&[0], Disposition::Ack);
    shard.handle(&[2], Disposition::Ack);
    assert_eq!(shard.buffer.ledger.parked_weight(), 0);
}

#[test]
fn claimed_retry_that_does_not_fit_lets_the_reader_go_on() {
    let mut shard = Shard::new("a", Watermarks::default());
    let entry = entry_of("1-0", vec![(vec![], vec![0; SHARE])]);
    let mut retry = Slot::new(entry, Attempts::default(), StoredCount::Exact);
    retry.isolation = Isolation::BatchOf(1);
    shard.buffer.push(Some(b"b"), retry);
    assert!(shard.buffer.parked() == 1 && shard.buffer.room_for(1) > 0);
}

#[test]
fn rate_limited_key_fetches_each_message_only_a_few_times() {
    let mut shard = Shard::new(&"a".repeat(200), Watermarks::default());
    for number in 0..200 {
        shard.handle(&[number], Disposition::Retry(DELAY));
        shard.buffer.start_retries(DELAY);
        shard.handle(&[number], Disposition::Ack);
    }
    assert!(shard.fetches <= 3 * 200, "{}", shard.fetches);
}

#[test]
fn message_without_key_runs_alone_in_shard_order() {
    let mut shard = Shard::new("ab--cd", Watermarks::default());
    for expected in [&[0, 1][..], &[2], &[3], &[4, 5]] {
        for message in shard.take(1, expected) {
            shard.take(1, &[]);
            shard.settle(&message, Disposition::Ack);
        }
    }
    assert_eq!((shard.buffer.bytes(), shard.fetches), (0, 0));
}

#[test]
fn message_without_key_waits_for_parked_messages_and_stops_reading() {
    let mut shard = Shard::new("aa-b", Watermarks::default());
    shard.handle(&[0], Disposition::Retry(DELAY));
    assert!(shard.buffer.is_whole_shard_waiting());
    assert_eq!(shard.buffer.bytes(), 0);
    shard.take(1, &[]);
    shard.buffer.start_retries(DELAY);
    for number in 0..4 {
        shard.handle(&[number], Disposition::Ack);
    }
}

#[test]
fn repeats_messages_acknowledged_after_a_failed_one_of_their_key() {
    let mut shard = Shard::new("aaaa", Watermarks::default());
    let run = shard.take(3, &[0, 1, 2]);
    assert_eq!(shard.settle(&run[2], Disposition::Ack), 0);
    assert_eq!(shard.settle(&run[1], Disposition::Retry(Duration::ZERO)), 0);
    shard.take(3, &[]);
    assert_eq!(shard.settle(&run[0], Disposition::Ack), 1);
    shard.take(3, &[1, 2, 3]);
}

#[test]
fn held_key_waits_alone_and_a_higher_epoch_stops_the_shard() {
    let mut shard = Shard::new("1a2ab3cb", holding_a(2));
    let batch = shard.take(10, &[0, 2]);
    shard.settle(&batch[0], Disposition::Ack);
    shard.settle(&batch[1], Disposition::Ack);
    shard.take(10, &[]);
    assert_eq!(shard.buffer.awaited().map(|(_, epoch)| epoch), Some(3));
    shard.buffer.set_watermarks(&holding_a(3));
    shard.handle(&[3, 4], Disposition::Ack);
    assert!(!shard.buffer.is_whole_shard_waiting() && shard.buffer.room_for(1) > 0);
    shard.buffer.set_watermarks(&Watermarks::new(Some(3), None));
    shard.handle(&[1], Disposition::Ack);
}

#[test]
fn withdrawn_key_watermark_stops_buffered_messages() {
    let mut shard = Shard::new("1b2bc", holding_a(2));
    shard.buffer.set_watermarks(&Watermarks::new(Some(1), None));
    let batch = shard.take(10, &[0]);
    shard.settle(&batch[0], Disposition::Ack);
    shard.take(10, &[]);
    shard.buffer.set_watermarks(&holding_a(2));
    let released = shard.buffer.plan_fetch(128, true);
    assert_eq!(released.messages.len(), 2);
}

#[test]
fn message_that_is_pending_again_passes_the_messages_that_wait_for_it() {
    for keys in ["1a2a", "1a2a-", "1a3b", "1-2a"] {
        let mut shard = Shard::new(keys, holding_a(2));
        shard.handle(&[0], Disposition::Ack);
        shard.take(1, &[]);
        shard.push(0);
        shard.handle(&[0], Disposition::Ack);
        shard.take(1, &[]);
    }
}

#[test]
fn message_that_is_pending_again_passes_those_that_a_lower_watermark_holds() {
    for keys in ["1a2-", "1-2a"] {
        let mut shard = Shard::new(keys, Watermarks::default());
        shard.handle(&[0], Disposition::Ack);
        shard.handle(&[1], Disposition::Retry(DELAY));
        shard.push(0);
        shard.buffer.set_watermarks(&Watermarks::new(Some(1), None));
        shard.buffer.start_retries(DELAY);
        shard.handle(&[0], Disposition::Ack);
        shard.take(1, &[]);
    }
}

#[test]
fn overdue_call_stops_what_its_delivery_would() {
    let call = |shard, key: Option<&[u8]>| {
        let mut overdue = OverdueKeys::default();
        overdue.add(shard, EntryId::MIN, key.map(Arc::from).as_ref(), Order::Key);
        Arc::new(overdue)
    };
    // The messages of the shard 0, the overdue call, those that start beside it, and those that are reported.
    let cases: [(_, _, &[u64], &[u64]); 6] = [
        ("ab", call(0, Some(b"a")), &[1], &[0]),
        ("ab", call(1, Some(b"a")), &[1], &[0]),
        ("-b", call(0, Some(b"a")), &[], &[0]),
        ("-b", call(1, Some(b"a")), &[0], &[]),
        ("ba", call(0, None), &[], &[0, 1]),
        ("ba", call(1, None), &[0, 1], &[]),
    ];
    for (keys, overdue, started, reported) in cases {
        let mut shard = Shard::new(keys, Watermarks::default());
        shard.buffer.set_overdue(&overdue, 0, &overdue.added_since(&OverdueKeys::default()));
        shard.take(1, started);
        let (_, rows) = shard.report(Duration::ZERO);
        assert!(rows.iter().all(|row| row.state == KeyState::Overdue), "{keys}: {rows:?}");
        assert_eq!(Vec::from_iter(rows.iter().map(|row| row.id.milliseconds)), reported, "{keys}");

        shard.buffer.set_overdue(&Arc::default(), 0, &[]);
        assert_eq!(shard.report(Duration::ZERO).0, 0, "{keys}");
    }
}

#[test]
fn tenant_with_one_key_is_reported_while_it_waits_and_while_it_runs() {
    for name in ["acme", ""] {
        let mut shard = Shard::new("", Watermarks::default());
        shard.buffer.tenants.separator = Some(":".to_owned());
        for number in 0..20 {
            let fields = vec![(envelope::KEY.into(), format!("{name}:1").into_bytes())];
            let entry = entry_of(&format!("{number}-0"), fields);
            shard.messages.push(Slot::new(entry, Attempts::default(), StoredCount::Exact));
            shard.push(number);
        }
        let check = |shard: &Shard, waiting: u64| {
            let report = shard.buffer.tenant_report(|_| false).unwrap();
            assert_eq!(report.largest.unwrap().0, name.as_bytes());
            assert_eq!(report.backlogs[0].hash, key_hash(name.as_bytes()));
            assert_eq!(report.backlogs[0].waiting, waiting);
        };
        check(&shard, 20);
        shard.take(1, &[0]);
        check(&shard, 19);
    }
}
