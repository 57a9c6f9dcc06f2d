//! A message's name is its key and a number, so `a2` is the second message of the key `a`. The messages
//! `keyless1` and `keyless2` have no key.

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
const MAX_WINDOW: usize = 128;
/// An empty list of message names.
const NOTHING: &str = "";

#[derive(Clone, Copy, Debug)]
struct Epoch(u64);

/// The most messages of one key in a batch.
#[derive(Clone, Copy)]
struct PerKey(usize);

/// A message that was handed out.
struct Running {
    queue_id: QueueId,
    slot: Slot,
}

struct Report {
    blocked_keys: u64,
    rows: Vec<KeyReport>,
}

/// A buffer with the shard that it reads from.
struct Shard {
    buffer: Buffer,
    /// These two are indexed by the milliseconds of the messages' IDs.
    messages: Vec<Slot>,
    names: Vec<String>,
    fetches: usize,
}

impl Shard {
    fn new(watermarks: Watermarks) -> Self {
        let buffer = Buffer::new(Gate::new(watermarks, Order::Key), SHARE, MAX_WINDOW, None);
        Shard { buffer, messages: Vec::new(), names: Vec::new(), fetches: 0 }
    }

    /// Returns a shard without watermarks that has read these messages.
    fn with_messages(names: &str) -> Self {
        let mut shard = Shard::new(Watermarks::default());
        shard.read(names);
        shard
    }

    fn read(&mut self, names: &str) {
        self.read_in(Epoch(0), names);
    }

    fn read_in(&mut self, epoch: Epoch, names: &str) {
        for name in names.split_whitespace() {
            let fields = match name.trim_end_matches(char::is_numeric) {
                "keyless" => vec![],
                key => vec![(envelope::KEY.into(), key.into())],
            };
            let entry = entry_of(&format!("{}-0", self.messages.len()), fields);
            let mut slot = Slot::new(entry, Attempts::default(), StoredCount::Exact);
            slot.epoch = epoch.0;
            self.messages.push(slot);
            self.names.push(name.to_owned());
            self.push(name);
        }
    }

    /// Adds a message of the shard to the buffer.
    fn push(&mut self, name: &str) {
        let slot = self.message(name).clone();
        let entry = Arc::clone(&slot.entry);
        self.buffer.push(entry.reserved(envelope::KEY), slot);
    }

    fn message(&self, name: &str) -> &Slot {
        &self.messages[self.names.iter().position(|other| other == name).unwrap()]
    }

    fn names_of(&self, ids: impl Iterator<Item = EntryId>) -> String {
        Vec::from_iter(ids.map(|id| self.names[id.milliseconds as usize].as_str())).join(" ")
    }

    fn remove(&mut self, name: &str) -> Removal {
        let entry = Arc::clone(&self.message(name).entry);
        let queue_id = self.buffer.queue_for(entry.key());
        self.buffer.remove(queue_id, entry.position)
    }

    fn plan_fetch(&mut self) -> FetchPlan {
        let has_room_for_large_retry = true;
        self.buffer.plan_fetch(MAX_WINDOW, has_room_for_large_retry)
    }

    /// Fetches what is due, takes a batch of each ready key, and asserts that those have the `expected` messages.
    #[track_caller]
    fn expect_batches(&mut self, PerKey(per_key): PerKey, expected: &str) -> Vec<Running> {
        let plan = self.plan_fetch();
        let message = |request: &FetchRequest| self.messages[request.id.milliseconds as usize].clone();
        self.buffer.finish_fetch(&plan, plan.messages.iter().map(message).collect());
        self.fetches += plan.messages.len();
        let mut taken = Vec::new();
        for queue_id in self.buffer.select(|queue| queue.state().lane().is_some()) {
            let retry_size = 1;
            let mut batch = Batch::new(BatchLimits { messages: usize::MAX, per_key }, retry_size);
            self.buffer
                .take(queue_id, &mut batch, Duration::ZERO, |slot| taken.push(Running { queue_id, slot }));
        }
        assert_eq!(self.names_of(taken.iter().map(|running| running.slot.entry.position)), expected);
        taken
    }

    #[track_caller]
    fn expect_to_start(&mut self, expected: &str) -> Vec<Running> {
        self.expect_batches(PerKey(1), expected)
    }

    /// Starts the expected messages and settles them.
    #[track_caller]
    fn handle(&mut self, expected: &str, disposition: Disposition) {
        for message in self.expect_to_start(expected) {
            self.settle(&message, disposition);
        }
    }

    /// Returns the names of the messages that finished.
    fn settle(&mut self, message: &Running, disposition: Disposition) -> String {
        let mut finished = Vec::new();
        let settlement = Settlement { slot: message.slot.clone(), disposition, handler_time: Duration::ZERO };
        self.buffer.settle(message.queue_id, settlement, Duration::ZERO, &mut finished);
        self.names_of(finished.into_iter())
    }

    fn report(&mut self, now: Duration) -> Report {
        let clock_origin = Duration::ZERO;
        let has_failed = |_key_hash| false;
        self.buffer.refresh_index(now, clock_origin, has_failed);
        let summary = self.buffer.summary(now);
        Report { blocked_keys: summary.blocked_keys, rows: summary.keys }
    }

    fn has_room_to_read(&self) -> bool {
        let message_size = 1;
        self.buffer.room_for(message_size) > 0
    }
}

/// Returns the names of a key's first `count` messages.
fn backlog_of(key: &str, count: usize) -> String {
    Vec::from_iter((1..=count).map(|number| format!("{key}{number}"))).join(" ")
}

/// Returns the names of the first messages of `count` keys: `A1 B1 C1` and so on.
fn first_of_keys(count: usize) -> String {
    Vec::from_iter(('A'..='Z').take(count).map(|key| format!("{key}1"))).join(" ")
}

fn all_keys_up_to(epoch: Epoch) -> Watermarks {
    Watermarks::new(Some(epoch.0), None)
}

/// Returns watermarks that hold the key `a` and the messages without a key at epoch 1.
fn keys_other_than_a_up_to(epoch: Epoch) -> Watermarks {
    let held_keys = vec![HeldKey { key_hash: key_hash(b"a"), epoch: 1 }];
    Watermarks::new(Some(1), Some(KeyWatermark::new(epoch.0, held_keys)))
}

fn entry_of(id: &str, fields: Vec<Field>) -> Entry {
    Entry::new(id.parse().unwrap(), &fields)
}

#[test]
fn removes_a_message_wherever_it_waits_but_not_from_a_batch() {
    let mut shard = Shard::with_messages("a1 a2 a3 a4 keyless1 b1");
    assert_eq!(shard.remove("a1"), Removal::Removed);
    let batch = shard.expect_batches(PerKey(2), "a2 a3");
    assert_eq!(shard.remove("a3"), Removal::HandedOut);
    for message in &batch {
        shard.settle(message, Disposition::Retry(DELAY));
    }
    assert_eq!(shard.remove("a3"), Removal::Removed);
    shard.expect_to_start(NOTHING);
    // Only the message without a key kept the other key waiting.
    assert_eq!(shard.remove("keyless1"), Removal::Removed);
    shard.handle("b1", Disposition::Ack);
    assert_eq!(shard.remove("a2"), Removal::Removed);
    assert_eq!(shard.buffer.next_retry(), None);
    shard.handle("a4", Disposition::Ack);
    assert_eq!(shard.buffer.ledger.parked_weight(), 0);
    assert_eq!(shard.buffer.bytes(), 0);
}

#[test]
fn reports_the_longest_queue_among_many_blocked_keys() {
    let blocked = first_of_keys(26);
    let mut shard = Shard::with_messages(&blocked);
    shard.handle(&blocked, Disposition::Retry(DELAY));
    shard.read(&backlog_of("a", 12));
    let Report { blocked_keys, rows } = shard.report(Duration::ZERO);
    assert_eq!(blocked_keys, 26);
    assert_eq!(rows.len(), MAX_REPORTED_KEYS);
    assert_eq!(rows[0].state, KeyState::Delayed);
    assert!(rows.iter().any(|row| row.state == KeyState::Busy && row.queue_length == 12));
}

#[test]
fn reports_a_key_as_delayed_only_while_it_is_put_off() {
    let mut shard = Shard::with_messages("declined1 interrupted1");
    let mut running = shard.expect_to_start("declined1 interrupted1");
    running[0].slot.is_declined = true;
    for message in &running {
        shard.settle(message, Disposition::Retry(DELAY));
    }
    // The second key's wait is over, and it only needs its turn.
    shard.buffer.start_retries(DELAY);
    let rows = shard.report(DELAY).rows;
    assert_eq!(shard.names_of(rows.iter().map(|row| row.id)), "declined1");
    assert_eq!(rows[0].state, KeyState::Delayed);
}

#[test]
fn failures_do_not_hide_a_running_handler_or_a_long_queue() {
    let failing_keys = 20;
    let messages = format!("{} running1", first_of_keys(failing_keys));
    let mut shard = Shard::with_messages(&messages);
    let failing_time = FailingTime::stopped_at(Duration::ZERO);
    for mut message in shard.expect_to_start(&messages).into_iter().take(failing_keys) {
        message.slot.failure = Some(Failure { error: "failed".into(), is_final: false, failing_time }.into());
        shard.settle(&message, Disposition::Retry(DELAY));
    }
    shard.read(&backlog_of("busy", 12));
    let Report { blocked_keys, rows } = shard.report(Duration::from_secs(2));
    assert_eq!(blocked_keys, failing_keys as u64 + 1, "the running key counts too");
    assert_eq!(rows.len(), MAX_REPORTED_KEYS);
    assert_eq!(rows[0].state, KeyState::Running);
    assert!(rows.iter().any(|row| row.state == KeyState::Busy));
}

#[test]
fn retry_parks_only_its_key() {
    let mut shard = Shard::with_messages("a1 b1 a2 b2");
    let running = shard.expect_to_start("a1 b1");
    shard.settle(&running[0], Disposition::Retry(DELAY));
    shard.settle(&running[1], Disposition::Ack);
    shard.handle("b2", Disposition::Ack);
    assert_eq!(shard.buffer.parked(), 2);
    assert_eq!(shard.buffer.bytes(), 0);
    assert!(shard.buffer.needs_other_keys() && !shard.buffer.is_whole_shard_waiting());
    shard.buffer.start_retries(DELAY / 2);
    shard.expect_to_start(NOTHING);
    shard.buffer.start_retries(DELAY);
    shard.handle("a1", Disposition::Ack);
    shard.handle("a2", Disposition::Ack);
    assert_eq!(shard.buffer.ledger.parked_weight(), 0);
}

#[test]
fn claimed_retry_that_does_not_fit_lets_the_reader_go_on() {
    let mut shard = Shard::with_messages("a1");
    let payload = vec![0; SHARE];
    let entry = entry_of("1-0", vec![(vec![], payload)]);
    let mut retry = Slot::new(entry, Attempts::default(), StoredCount::Exact);
    retry.isolation = Isolation::BatchOf(1);
    shard.buffer.push(Some(b"b"), retry);
    assert_eq!(shard.buffer.parked(), 1);
    assert!(shard.has_room_to_read());
}

#[test]
fn rate_limited_key_fetches_each_message_only_a_few_times() {
    let messages = 200;
    let max_fetches_per_message = 3;
    let backlog = backlog_of("a", messages);
    let mut shard = Shard::with_messages(&backlog);
    for name in backlog.split_whitespace() {
        shard.handle(name, Disposition::Retry(DELAY));
        shard.buffer.start_retries(DELAY);
        shard.handle(name, Disposition::Ack);
    }
    assert!(shard.fetches <= max_fetches_per_message * messages, "{}", shard.fetches);
}

#[test]
fn message_without_key_runs_alone_in_shard_order() {
    let mut shard = Shard::with_messages("a1 b1 keyless1 keyless2 c1 d1");
    for expected in ["a1 b1", "keyless1", "keyless2", "c1 d1"] {
        for message in shard.expect_to_start(expected) {
            shard.expect_to_start(NOTHING);
            shard.settle(&message, Disposition::Ack);
        }
    }
    assert_eq!(shard.buffer.bytes(), 0);
    assert_eq!(shard.fetches, 0);
}

#[test]
fn message_without_key_waits_for_parked_messages_and_stops_reading() {
    let mut shard = Shard::with_messages("a1 a2 keyless1 b1");
    shard.handle("a1", Disposition::Retry(DELAY));
    assert!(shard.buffer.is_whole_shard_waiting());
    assert_eq!(shard.buffer.bytes(), 0);
    shard.expect_to_start(NOTHING);
    shard.buffer.start_retries(DELAY);
    for name in ["a1", "a2", "keyless1", "b1"] {
        shard.handle(name, Disposition::Ack);
    }
}

#[test]
fn repeats_messages_acknowledged_after_a_failed_one_of_their_key() {
    let mut shard = Shard::with_messages("a1 a2 a3 a4");
    let batch = shard.expect_batches(PerKey(3), "a1 a2 a3");
    let [a1, a2, a3] = &batch[..] else { panic!("the batch has three messages") };
    assert_eq!(shard.settle(a3, Disposition::Ack), NOTHING);
    assert_eq!(shard.settle(a2, Disposition::Retry(Duration::ZERO)), NOTHING);
    shard.expect_batches(PerKey(3), NOTHING);
    assert_eq!(shard.settle(a1, Disposition::Ack), "a1");
    shard.expect_batches(PerKey(3), "a2 a3 a4");
}

#[test]
fn held_key_waits_alone_and_a_higher_epoch_stops_the_shard() {
    let mut shard = Shard::new(keys_other_than_a_up_to(Epoch(2)));
    shard.read_in(Epoch(1), "a1");
    shard.read_in(Epoch(2), "a2 b1");
    shard.read_in(Epoch(3), "c1 b2");
    for message in shard.expect_batches(PerKey(10), "a1 b1") {
        shard.settle(&message, Disposition::Ack);
    }
    shard.expect_batches(PerKey(10), NOTHING);
    assert_eq!(shard.buffer.awaited().map(|(_, epoch)| epoch), Some(3));
    shard.buffer.set_watermarks(&keys_other_than_a_up_to(Epoch(3)));
    shard.handle("c1 b2", Disposition::Ack);
    assert!(!shard.buffer.is_whole_shard_waiting() && shard.has_room_to_read());
    shard.buffer.set_watermarks(&all_keys_up_to(Epoch(3)));
    shard.handle("a2", Disposition::Ack);
}

#[test]
fn withdrawn_key_watermark_stops_buffered_messages() {
    let mut shard = Shard::new(keys_other_than_a_up_to(Epoch(2)));
    shard.read_in(Epoch(1), "b1");
    shard.read_in(Epoch(2), "b2 c1");
    shard.buffer.set_watermarks(&all_keys_up_to(Epoch(1)));
    let batch = shard.expect_batches(PerKey(10), "b1");
    shard.settle(&batch[0], Disposition::Ack);
    shard.expect_batches(PerKey(10), NOTHING);
    shard.buffer.set_watermarks(&keys_other_than_a_up_to(Epoch(2)));
    let released = shard.plan_fetch();
    assert_eq!(released.messages.len(), 2);
}

#[test]
fn message_that_is_pending_again_passes_the_messages_that_wait_for_it() {
    for (first, waiting, epoch_of_waiting) in [
        ("a1", "a2", Epoch(2)),
        ("a1", "a2 keyless1", Epoch(2)),
        ("a1", "b1", Epoch(3)),
        ("keyless1", "a1", Epoch(2)),
    ] {
        let mut shard = Shard::new(keys_other_than_a_up_to(Epoch(2)));
        shard.read_in(Epoch(1), first);
        shard.read_in(epoch_of_waiting, waiting);
        shard.handle(first, Disposition::Ack);
        shard.expect_to_start(NOTHING);
        shard.push(first);
        shard.handle(first, Disposition::Ack);
        shard.expect_to_start(NOTHING);
    }
}

#[test]
fn message_that_is_pending_again_passes_those_that_a_lower_watermark_holds() {
    for (first, second) in [("a1", "keyless1"), ("keyless1", "a1")] {
        let mut shard = Shard::new(Watermarks::default());
        shard.read_in(Epoch(1), first);
        shard.read_in(Epoch(2), second);
        shard.handle(first, Disposition::Ack);
        shard.handle(second, Disposition::Retry(DELAY));
        shard.push(first);
        shard.buffer.set_watermarks(&all_keys_up_to(Epoch(1)));
        shard.buffer.start_retries(DELAY);
        shard.handle(first, Disposition::Ack);
        shard.expect_to_start(NOTHING);
    }
}

#[test]
fn overdue_call_stops_what_its_delivery_would() {
    const THIS_SHARD: u32 = 0;
    const OTHER_SHARD: u32 = 1;
    struct Case {
        messages: &'static str,
        overdue_in: u32,
        start: &'static str,
        reported: &'static str,
    }
    let check = |overdue_key: Option<&[u8]>, Case { messages, overdue_in, start, reported }| {
        let mut overdue = OverdueKeys::default();
        overdue.add(overdue_in, EntryId::MIN, overdue_key.map(Arc::from).as_ref(), Order::Key);
        let added = overdue.added_since(&OverdueKeys::default());
        let mut shard = Shard::with_messages(messages);
        shard.buffer.set_overdue(&Arc::new(overdue), THIS_SHARD, &added);
        shard.expect_to_start(start);
        let rows = shard.report(Duration::ZERO).rows;
        assert!(rows.iter().all(|row| row.state == KeyState::Overdue), "{messages}: {rows:?}");
        assert_eq!(shard.names_of(rows.iter().map(|row| row.id)), reported, "{messages}");

        shard.buffer.set_overdue(&Arc::default(), THIS_SHARD, &[]);
        assert_eq!(shard.report(Duration::ZERO).blocked_keys, 0, "{messages}");
    };

    let key_a = Some(b"a".as_slice());
    check(key_a, Case { messages: "a1 b1", overdue_in: THIS_SHARD, start: "b1", reported: "a1" });
    check(key_a, Case { messages: "a1 b1", overdue_in: OTHER_SHARD, start: "b1", reported: "a1" });
    let messages = "keyless1 b1";
    check(key_a, Case { messages, overdue_in: THIS_SHARD, start: NOTHING, reported: "keyless1" });
    check(key_a, Case { messages, overdue_in: OTHER_SHARD, start: "keyless1", reported: NOTHING });

    let no_key = None;
    check(no_key, Case { messages: "b1 a1", overdue_in: THIS_SHARD, start: NOTHING, reported: "b1 a1" });
    check(no_key, Case { messages: "b1 a1", overdue_in: OTHER_SHARD, start: "b1 a1", reported: NOTHING });
}

#[test]
fn tenant_with_one_key_is_reported_while_it_waits_and_while_it_runs() {
    for tenant in ["acme", ""] {
        let mut shard = Shard::new(Watermarks::default());
        shard.buffer.tenants.separator = Some(":".to_owned());
        shard.read(&backlog_of(&format!("{tenant}:a"), 20));
        let assert_waiting = |shard: &Shard, waiting: u64| {
            let is_at_limit = |_tenant| false;
            let report = shard.buffer.tenant_report(is_at_limit).unwrap();
            assert_eq!(report.largest.unwrap().0, tenant.as_bytes());
            assert_eq!(report.backlogs[0].hash, key_hash(tenant.as_bytes()));
            assert_eq!(report.backlogs[0].waiting, waiting);
        };
        assert_waiting(&shard, 20);
        shard.expect_to_start(&format!("{tenant}:a1"));
        assert_waiting(&shard, 19);
    }
}
