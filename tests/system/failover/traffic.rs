//! Publishes numbered messages, records their deliveries, and compares the two.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rsc_client::FencingToken;
use rsc_client::consumer::{BoxError, Consumer, ConsumerBuilder, Message};
use rsc_client::producer::{Producer, ProducerBuilder, PublishError, Published};
use rsc_testkit::wait_until;
use tokio::sync::{OwnedRwLockWriteGuard, RwLock};
use tokio::task::JoinSet;

const KEYS: u32 = 41;

/// Starting a producer for each message is too costly for all keys.
const SHORT_LIVED_KEYS: u32 = 4;

/// The pause between two messages of a key, for 100 messages a second in total.
const KEY_INTERVAL: Duration = Duration::from_millis(410);

/// Identifies a message. Each key counts its messages from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Sent {
    key: u32,
    sequence: u32,
}

/// The results of all publishes, as the producer reported them.
#[derive(Default)]
pub(super) struct Outcomes {
    acknowledged: BTreeSet<Sent>,
    /// Failed, but may have been published.
    in_doubt: BTreeSet<Sent>,
    refused: BTreeSet<Sent>,
    /// The longest time for which a key had no acknowledgement.
    longest_gap: Duration,
}

impl Outcomes {
    pub(super) fn summary(&self) -> String {
        format!(
            "{} acknowledged, {} in doubt, {} refused, longest gap {:.1?}",
            self.acknowledged.len(),
            self.in_doubt.len(),
            self.refused.len(),
            self.longest_gap
        )
    }

    pub(super) fn failed(&self) -> usize {
        self.in_doubt.len() + self.refused.len()
    }

    /// Returns the sequence number of each key's newest acknowledged message.
    fn newest(&self) -> BTreeMap<u32, u32> {
        self.acknowledged.iter().map(|sent| (sent.key, sent.sequence)).collect()
    }

    /// Like [`Self::check_handled`], and also checks that no message came twice.
    pub(super) fn check_once_each(&self, handled: &[Sent]) {
        self.check_handled(handled);
        let distinct: BTreeSet<&Sent> = handled.iter().collect();
        assert_eq!(handled.len(), distinct.len(), "messages came twice");
    }

    /// Checks that no acknowledged message is missing, or came behind a newer one of its key.
    pub(super) fn check_handled(&self, handled: &[Sent]) {
        let distinct: BTreeSet<Sent> = handled.iter().copied().collect();
        let lost: Vec<_> = self.acknowledged.difference(&distinct).collect();
        assert!(lost.is_empty(), "{} acknowledged messages were lost: {lost:?}", lost.len());
        let refused: Vec<_> = self.refused.intersection(&distinct).collect();
        assert!(refused.is_empty(), "refused messages were stored: {refused:?}");

        let mut newest = BTreeMap::new();
        for sent in handled.iter().filter(|sent| self.acknowledged.contains(sent)) {
            let previous = newest.insert(sent.key, sent.sequence);
            assert!(previous <= Some(sent.sequence), "{sent:?} came behind {previous:?}");
        }
    }
}

/// Which producer publishes a message.
enum Source {
    Shared(Producer),
    /// A new one for each message, as in a script or a web request.
    ShortLived(Box<dyn Fn() -> ProducerBuilder + Send + Sync>),
}

impl Source {
    async fn publish(&self, Sent { key, sequence }: Sent) -> Result<Published, PublishError> {
        let fields = [("key", key.to_string()), ("sequence", sequence.to_string())];
        let key = format!("customer-{key}");
        match self {
            Source::Shared(producer) => producer.publish_fields(key, fields).await,
            Source::ShortLived(builder) => {
                let producer = builder().start().await.unwrap();
                let result = producer.publish_fields(key, fields).await;
                producer.close().await;
                result
            }
        }
    }
}

/// Publishes each key's messages one after the other.
pub(super) struct Publisher {
    keys: u32,
    outcomes: Arc<Mutex<Outcomes>>,
    is_stopping: Arc<AtomicBool>,
    /// Every publish holds a read lock.
    source: Arc<RwLock<Source>>,
    tasks: JoinSet<()>,
}

/// Keeps a [`Publisher`] idle until it is dropped.
pub(super) struct Idleness {
    _source: OwnedRwLockWriteGuard<Source>,
}

impl Publisher {
    pub(super) fn start(producer: &Producer) -> Self {
        Self::start_from(Source::Shared(producer.clone()), KEYS)
    }

    /// Publishes each message through a producer of its own.
    pub(super) fn start_short_lived(builder: impl Fn() -> ProducerBuilder + Send + Sync + 'static) -> Self {
        Self::start_from(Source::ShortLived(Box::new(builder)), SHORT_LIVED_KEYS)
    }

    fn start_from(source: Source, keys: u32) -> Self {
        let mut publisher = Publisher {
            keys,
            outcomes: Arc::default(),
            is_stopping: Arc::default(),
            source: Arc::new(RwLock::new(source)),
            tasks: JoinSet::new(),
        };
        for key in 0..keys {
            let source = Arc::clone(&publisher.source);
            let outcomes = Arc::clone(&publisher.outcomes);
            let is_stopping = Arc::clone(&publisher.is_stopping);
            publisher.tasks.spawn(publish_key(source, key, outcomes, is_stopping));
        }
        publisher
    }

    /// Waits for the current publishes, and holds back further ones.
    pub(super) async fn idle(&self) -> Idleness {
        Idleness { _source: Arc::clone(&self.source).write_owned().await }
    }

    /// Waits until two more messages of every key have been acknowledged.
    pub(super) async fn wait_for_every_key(&self) {
        for _ in 0..2 {
            let before = self.outcomes.lock().unwrap().newest();
            wait_until("every key is published", async || {
                let now = self.outcomes.lock().unwrap().newest();
                (0..self.keys).all(|key| now.get(&key) > before.get(&key))
            })
            .await;
        }
    }

    pub(super) async fn stop(self) -> Outcomes {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.tasks.join_all().await;
        std::mem::take(&mut *self.outcomes.lock().unwrap())
    }
}

async fn publish_key(
    source: Arc<RwLock<Source>>,
    key: u32,
    outcomes: Arc<Mutex<Outcomes>>,
    is_stopping: Arc<AtomicBool>,
) {
    tokio::time::sleep(KEY_INTERVAL * key / KEYS).await;
    let mut last_acknowledged = Instant::now();
    for sequence in (0..).take_while(|_| !is_stopping.load(Ordering::Relaxed)) {
        let sent = Sent { key, sequence };
        let result = source.read().await.publish(sent).await;
        {
            let mut outcomes = outcomes.lock().unwrap();
            match result {
                Ok(_) => {
                    outcomes.acknowledged.insert(sent);
                    outcomes.longest_gap = outcomes.longest_gap.max(last_acknowledged.elapsed());
                    last_acknowledged = Instant::now();
                }
                Err(error) => {
                    assert!(error.is_retryable(), "{sent:?}: {error}");
                    let failed =
                        if error.may_be_published() { &mut outcomes.in_doubt } else { &mut outcomes.refused };
                    failed.insert(sent);
                }
            }
        }
        tokio::time::sleep(KEY_INTERVAL).await;
    }
}

/// One consumer's ownership of a shard. Two masters can issue the same token to different consumers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Grant {
    consumer: usize,
    token: FencingToken,
}

/// One call of a handler.
#[derive(Clone, Copy, Debug)]
pub(super) struct Delivery {
    sent: Sent,
    shard: u32,
    grant: Grant,
}

/// The consumers of one group, and the messages that their handlers have received.
pub(super) struct Deliveries {
    consumers: Vec<Consumer>,
    received: Arc<Mutex<Vec<Delivery>>>,
}

impl Deliveries {
    /// Starts `count` consumers. `builder` gets the index of each.
    pub(super) async fn consume(
        builder: impl Fn(usize) -> ConsumerBuilder,
        group: &str,
        count: usize,
    ) -> Self {
        let mut deliveries = Deliveries { consumers: Vec::new(), received: Arc::default() };
        for index in 0..count {
            let received = Arc::clone(&deliveries.received);
            let handler = move |message: Message| {
                let sent =
                    Sent { key: message.json("key").unwrap(), sequence: message.json("sequence").unwrap() };
                let grant = Grant { consumer: index, token: message.fencing_token().unwrap() };
                received.lock().unwrap().push(Delivery { sent, shard: message.shard(), grant });
                std::future::ready(Ok::<(), BoxError>(()))
            };
            let builder = builder(index).group(group).member_id(format!("{group}-{index}")).concurrency(8);
            deliveries.consumers.push(builder.start(handler).await.unwrap());
        }
        deliveries
    }

    /// Waits until the consumers own equally many shards.
    pub(super) async fn wait_until_balanced(&self) {
        wait_until("the shards are balanced", async || {
            let counts: BTreeSet<usize> =
                self.consumers.iter().map(|consumer| consumer.owned_shards().len()).collect();
            counts.len() == 1 && !counts.contains(&0)
        })
        .await;
    }

    /// Returns the fencing tokens with which each shard's messages were delivered.
    pub(super) fn tokens_by_shard(&self) -> BTreeMap<u32, BTreeSet<FencingToken>> {
        let mut tokens: BTreeMap<u32, BTreeSet<FencingToken>> = BTreeMap::new();
        for delivery in self.received.lock().unwrap().iter() {
            tokens.entry(delivery.shard).or_default().insert(delivery.grant.token);
        }
        tokens
    }

    /// Returns the deliveries that a shard's owner made after the next owner had begun.
    pub(super) fn deliveries_by_former_owners(&self) -> Vec<Delivery> {
        let mut grants_by_shard: BTreeMap<u32, Vec<Grant>> = BTreeMap::new();
        let mut overlaps = Vec::new();
        for delivery in self.received.lock().unwrap().iter() {
            let grants = grants_by_shard.entry(delivery.shard).or_default();
            if !grants.contains(&delivery.grant) {
                grants.push(delivery.grant);
            } else if grants.last().is_some_and(|newest| newest.consumer != delivery.grant.consumer) {
                overlaps.push(*delivery);
            }
        }
        overlaps
    }

    /// Waits for each key's newest message, stops the consumers, and returns all deliveries.
    pub(super) async fn finish(self, outcomes: &Outcomes) -> Vec<Sent> {
        let newest = outcomes.newest();
        wait_until("each key's newest message is handled", async || {
            let received: BTreeSet<Sent> =
                self.received.lock().unwrap().iter().map(|delivery| delivery.sent).collect();
            newest.iter().all(|(&key, &sequence)| received.contains(&Sent { key, sequence }))
        })
        .await;
        for consumer in self.consumers {
            consumer.stop().await;
        }
        self.received.lock().unwrap().iter().map(|delivery| delivery.sent).collect()
    }
}

#[test]
fn former_owner_is_noticed_only_if_it_goes_on_with_its_old_grant() {
    let overlaps = |consumers_and_tokens: &[(usize, u64)]| {
        let delivery = |&(consumer, token): &(usize, u64)| Delivery {
            sent: Sent { key: 0, sequence: 0 },
            shard: 0,
            grant: Grant { consumer, token: FencingToken(token) },
        };
        let received = Arc::new(Mutex::new(consumers_and_tokens.iter().map(delivery).collect()));
        Deliveries { consumers: Vec::new(), received }.deliveries_by_former_owners().len()
    };
    assert_eq!(overlaps(&[(0, 1), (0, 1), (1, 2), (0, 3)]), 0, "the shard moves, and moves back");
    assert_eq!(overlaps(&[(0, 1), (1, 2), (0, 1), (1, 2)]), 1);
    assert_eq!(overlaps(&[(0, 2), (1, 2), (0, 2)]), 1, "two masters have issued one token");
}
