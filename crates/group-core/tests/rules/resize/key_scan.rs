//! The scan for held keys, against a model of shards whose messages are all delivered.
//!
//! The stream simulation covers its races with producers and consumers.

use std::collections::BTreeMap;

use rsc_group_core::{KeyOrder, KeyScan, ScanLimits, ScanReply, ScanRequest, ScannedMessage, ShardFence};
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::ordering::{ShardLayout, WaitCause};

const LAYOUT: ShardLayout = ShardLayout { epoch: 30, shard_count: 2, previous_shard_count: 1 };

/// A group at watermark 10.
struct Model {
    ordering: KeyOrder,
    scan: KeyScan,
    /// The unacknowledged messages of each shard. IDs count from 1 across shards.
    shards: Vec<Vec<ScannedMessage>>,
    /// How many messages the scan has been sent.
    reads: usize,
}

/// The scan's epoch, its held keys with their epochs, and why it stopped.
type Found = (u64, Vec<(u32, u64)>, Option<WaitCause>);

impl Model {
    /// Takes the key and the stamp of each message. Key 0 stands for none.
    fn new(keys: usize, messages: usize, shards: &[&[(u32, u64)]]) -> Self {
        let mut last_id = 0;
        let mut message = |&(key, stamp): &(u32, u64)| {
            last_id += 1;
            let id = EntryId { milliseconds: last_id, sequence: 0 };
            ScannedMessage { id, stamp: Some(stamp), key_hash: (key > 0).then_some(key) }
        };
        Model {
            ordering: KeyOrder { watermark: 10, first_epoch: 0, ..KeyOrder::starting_at(LAYOUT) },
            scan: KeyScan::new(ScanLimits { keys, messages, page: 2 }),
            shards: shards.iter().map(|shard| shard.iter().map(&mut message).collect()).collect(),
            reads: 0,
        }
    }

    fn acknowledge(&mut self, id: u64) {
        self.shards.iter_mut().for_each(|shard| shard.retain(|message| message.id.milliseconds != id));
    }

    fn reply(&self, shard: u32, request: &ScanRequest) -> ScanReply {
        let pending = &self.shards[shard as usize];
        let mut reply = ScanReply { last_delivered: EntryId::MAX, ..ScanReply::default() };
        match request {
            ScanRequest::Pending { after, limit } => {
                let later = pending[pending.partition_point(|message| message.id <= *after)..].iter();
                reply.messages = later.take(*limit).copied().collect();
                reply.resume_after = reply.messages.get(limit - 1).map(|message| message.id);
            }
            ScanRequest::Messages { .. } => {}
            ScanRequest::Acknowledged(ids) => {
                let is_gone = |id: &EntryId| pending.binary_search_by_key(id, |message| message.id).is_err();
                reply.acknowledged = ids.iter().copied().filter(is_gone).collect();
            }
        }
        reply
    }

    fn round(&mut self) -> Found {
        let fence = |messages: &Vec<ScannedMessage>| ShardFence {
            exists: true,
            layout: Some(LAYOUT),
            oldest_epoch: messages.first().and_then(|message| message.stamp),
            ..ShardFence::default()
        };
        let fences: BTreeMap<u32, ShardFence> = (0..).zip(self.shards.iter().map(fence)).collect();
        self.scan.begin_round(&self.ordering, &fences);
        // The last shard goes first.
        while let Some((shard, request)) = self.scan.requests().last() {
            let reply = self.reply(shard, &request);
            self.reads += reply.messages.len();
            self.scan.apply(shard, &request, &reply);
        }
        let raise = self.scan.result(&self.ordering).unwrap();
        let value = raise.key_watermark.unwrap();
        let held = value.held_keys().iter().map(|held| (held.key_hash, held.epoch)).collect();
        (value.epoch(), held, raise.wait_cause)
    }
}

#[test]
fn reads_messages_once_and_holds_a_key_until_all_of_them_are_acknowledged() {
    let mut model = Model::new(9, 99, &[&[(1, 10), (2, 10), (2, 10), (2, 10), (2, 10)], &[(2, 20)]]);
    assert_eq!(model.round(), (30, vec![(1, 10), (2, 10)], None));
    [3, 4, 5].into_iter().for_each(|id| model.acknowledge(id));
    assert_eq!(model.round(), (30, vec![(1, 10), (2, 10)], None), "its first message is left");
    model.acknowledge(2);
    assert_eq!(model.round(), (30, vec![(1, 10), (2, 20)], None));
    assert_eq!(model.reads, 6);
}

#[test]
fn stops_at_each_limit_and_continues_after_an_acknowledgement() {
    for (keys, messages, second_key, cause) in [
        (2, 99, 2, WaitCause::TooManyKeys),
        (9, 2, 2, WaitCause::TooManyMessages),
        (9, 99, 0, WaitCause::MessageWithoutKey),
    ] {
        let mut model = Model::new(keys, messages, &[&[(1, 10), (second_key, 10), (3, 10)]]);
        assert_eq!(model.round(), (10, vec![], Some(cause)));
        let reads = model.reads;
        assert_eq!(model.round(), (10, vec![], Some(cause)));
        assert_eq!(model.reads, reads, "{cause:?}");
        model.acknowledge(2);
        assert_eq!(model.round(), (30, vec![(1, 10), (3, 10)], None), "{cause:?}");
    }
}

#[test]
fn holds_as_many_keys_as_the_limit_once_the_others_have_finished() {
    let mut model = Model::new(2, 99, &[&[(1, 10), (2, 10), (3, 10)]]);
    model.round();
    model.acknowledge(3);
    assert_eq!(model.round(), (30, vec![(1, 10), (2, 10)], None));
}

#[test]
fn keys_of_a_later_epoch_do_not_use_up_the_limit() {
    let mut model = Model::new(2, 99, &[&[(1, 10)], &[(2, 20), (3, 20), (4, 20)]]);
    assert_eq!(model.round(), (20, vec![(1, 10)], Some(WaitCause::TooManyKeys)));
}

#[test]
fn a_message_does_not_hold_the_one_that_it_is_queued_behind() {
    let mut model = Model::new(9, 99, &[&[(1, 10), (2, 20), (2, 10)]]);
    assert_eq!(model.round(), (30, vec![(1, 10), (2, 20)], None));
}

#[test]
fn holds_keys_at_watermark_zero() {
    let mut model = Model::new(9, 99, &[&[(1, 0)]]);
    model.ordering.watermark = 0;
    assert_eq!(model.round(), (30, vec![(1, 0)], None));
}

mod exhaustive {
    use super::*;

    /// With the model's small pages, this takes minutes if a request visits all keys.
    #[test]
    fn holds_200_000_keys_by_default() {
        let limits = ScanLimits::default();
        let messages: Vec<_> = (1..=200_000).map(|key| (key, 10)).collect();
        let mut model = Model::new(limits.keys, limits.messages, &[&messages]);
        assert_eq!(model.round().1.len(), 200_000);
        model.acknowledge(7);
        assert_eq!(model.round().1.len(), 199_999);
    }
}
