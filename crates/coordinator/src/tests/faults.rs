//! A store wrapper that counts, fails and blocks calls.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Range, RangeInclusive};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use rsc_group_core::{
    RoutingState, ScanReply, ScanRequest, ShardFence, ShardSet, StoreVersion, Tombstone, Write,
};
use rsc_protocol::instance::StoreType;
use rsc_protocol::key_requests::KeyRequest;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::ordering::ShardLayout;
use rsc_protocol::pending::ShardReport;
use rsc_protocol::replicas::{ReplicaWarning, ReplicatedMaster};
use rsc_protocol::retained::{ExpiredRecord, RetainedKeys};
use rsc_protocol::{GroupKey, Timestamp};
use rsc_store::{
    AccessCheck, AcknowledgedRange, Appended, CountRange, CursorMove, Cursors, DeliveredPage, DrainStatus,
    Fences, GroupHistory, GroupIndex, GroupStore, HealthCheck, HistoryPage, KeyMatches, KeyView, LockResult,
    Manifest, MessagePage, MessageRange, MessageStore, MetadataStore, MutexToken, NewMessage, NodeMemory,
    PendingMessages, ProvisionError, ReadResult, RedisNodes, RenewOutcome, ReplicaShortfall, SampleOptions,
    ShardCounters, ShardDeletion, ShardPending, ShardSample, ShardSize, ShardView, StoreError, StreamAdmin,
    StreamData, StreamMetadata, StreamReads, StreamSettings, Trim, TrimScope, WhenFull, WriteOutcome,
};
use tokio::sync::watch;
use tokio::time::Instant;

/// The fault to inject into one call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The call succeeds. Used to aim the next fault at a later call.
    Pass,
    /// The call is executed but its reply is lost. For writes, `block("lost")` delays the error.
    ReplyLost,
    /// The call is not executed, but the caller cannot know that.
    RequestLost,
    /// The call is not executed, and the caller knows it.
    NotSent,
}

pub(crate) struct FaultyStore {
    inner: Arc<dyn GroupStore>,
    calls: Mutex<BTreeMap<&'static str, usize>>,
    faults: Mutex<BTreeMap<&'static str, VecDeque<Fault>>>,
    gates: Mutex<BTreeMap<&'static str, watch::Sender<bool>>>,
    disconnected: AtomicBool,
    fast_path: bool,
}

fn injected_error() -> StoreError {
    rsc_store::ErrorDetail::other("injected fault").unavailable()
}

impl FaultyStore {
    /// Wraps `inner` with the fast path disabled, so that every heartbeat locks and commits.
    pub(crate) fn new(inner: Arc<dyn GroupStore>) -> Arc<Self> {
        Arc::new(Self::with(inner, false))
    }

    pub(crate) fn with_fast_path(inner: Arc<dyn GroupStore>) -> Arc<Self> {
        Arc::new(Self::with(inner, true))
    }

    fn with(inner: Arc<dyn GroupStore>, fast_path: bool) -> Self {
        FaultyStore {
            inner,
            calls: Mutex::default(),
            faults: Mutex::default(),
            gates: Mutex::default(),
            disconnected: AtomicBool::new(false),
            fast_path,
        }
    }

    /// Returns how many calls named `call` have started.
    pub(crate) fn calls(&self, call: &str) -> usize {
        self.calls.lock().unwrap().get(call).copied().unwrap_or(0)
    }

    pub(crate) fn all_calls(&self) -> usize {
        self.calls.lock().unwrap().values().sum()
    }

    /// Queues a fault. Each call named `call` consumes one.
    pub(crate) fn fail_next(&self, call: &'static str, fault: Fault) {
        self.faults.lock().unwrap().entry(call).or_default().push_back(fault);
    }

    pub(crate) fn all_faults_fired(&self) -> bool {
        self.faults.lock().unwrap().values().all(VecDeque::is_empty)
    }

    pub(crate) fn clear_faults(&self) {
        self.faults.lock().unwrap().clear();
    }

    /// While disconnected, every call fails with [`Fault::NotSent`].
    pub(crate) fn set_disconnected(&self, disconnected: bool) {
        self.disconnected.store(disconnected, Ordering::SeqCst);
    }

    /// Blocks future calls named `call`. Calling this again releases only the calls already
    /// blocked.
    pub(crate) fn block(&self, call: &'static str) {
        self.gates.lock().unwrap().insert(call, watch::channel(true).0);
    }

    pub(crate) fn unblock(&self, call: &'static str) {
        if let Some(gate) = self.gates.lock().unwrap().remove(call) {
            let _no_waiters = gate.send(false);
        }
    }

    fn inner(&self) -> &dyn GroupStore {
        &*self.inner
    }

    fn inner_messages(&self) -> &dyn MessageStore {
        self.inner.message_store().expect("only a store with messages exposes these methods")
    }

    async fn pass_gate(&self, call: &'static str) {
        let gate = self.gates.lock().unwrap().get(call).map(watch::Sender::subscribe);
        // Count after subscribing, so that a test that sees the count knows the call is blocked.
        *self.calls.lock().unwrap().entry(call).or_default() += 1;
        if let Some(mut gate) = gate {
            let _unblocked = gate.wait_for(|held| !held).await;
        }
    }

    async fn begin(&self, call: &'static str) -> Option<Fault> {
        self.pass_gate(call).await;
        if self.disconnected.load(Ordering::SeqCst) {
            return Some(Fault::NotSent);
        }
        self.faults.lock().unwrap().get_mut(call).and_then(VecDeque::pop_front)
    }

    async fn write(&self, call: &'static str, write: impl Future<Output = WriteOutcome>) -> WriteOutcome {
        match self.begin(call).await {
            None | Some(Fault::Pass) => write.await,
            Some(Fault::ReplyLost) => {
                write.await;
                self.pass_gate("lost").await;
                WriteOutcome::Unknown(injected_error())
            }
            Some(Fault::RequestLost) => WriteOutcome::Unknown(injected_error()),
            Some(Fault::NotSent) => WriteOutcome::NotApplied(injected_error()),
        }
    }

    async fn intercept<T, E: From<StoreError>>(
        &self,
        call: &'static str,
        query: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        match self.begin(call).await {
            None | Some(Fault::Pass) => query.await,
            Some(Fault::ReplyLost) => {
                let _lost = query.await;
                Err(injected_error().into())
            }
            Some(Fault::RequestLost | Fault::NotSent) => Err(injected_error().into()),
        }
    }
}

#[async_trait]
impl MetadataStore for FaultyStore {
    async fn lock_and_load(
        &self,
        group: &GroupKey,
        token: &MutexToken,
        takeover: Option<&MutexToken>,
        known: Option<&StoreVersion>,
    ) -> Result<LockResult, StoreError> {
        self.intercept("lock_and_load", self.inner.lock_and_load(group, token, takeover, known)).await
    }

    async fn commit(
        &self,
        group: &GroupKey,
        token: &MutexToken,
        expected: &StoreVersion,
        write: &Write,
    ) -> WriteOutcome {
        self.write("commit", self.inner.commit(group, token, expected, write)).await
    }

    fn supports_fast_path(&self) -> bool {
        self.fast_path
    }

    async fn try_renew_leases(
        &self,
        group: &GroupKey,
        expected: &StoreVersion,
        write: Option<&Write>,
        times: RangeInclusive<Timestamp>,
    ) -> RenewOutcome {
        let renewal = self.inner.try_renew_leases(group, expected, write, times);
        match self.begin("try_renew_leases").await {
            None | Some(Fault::Pass) => renewal.await,
            Some(Fault::ReplyLost) => {
                renewal.await;
                RenewOutcome::Unknown(injected_error())
            }
            Some(Fault::RequestLost) => RenewOutcome::Unknown(injected_error()),
            Some(Fault::NotSent) => RenewOutcome::NotApplied(injected_error()),
        }
    }

    fn is_replicated(&self, group: &GroupKey) -> bool {
        self.inner.is_replicated(group)
    }

    /// The faults strike just after this check.
    async fn replicas_confirm(&self, _: &GroupKey, _: Duration) -> bool {
        true
    }

    fn replicated_masters(&self) -> Vec<ReplicatedMaster> {
        self.inner.replicated_masters()
    }

    async fn commit_replicated(
        &self,
        group: &GroupKey,
        token: &MutexToken,
        expected: &StoreVersion,
        write: &Write,
        max_wait: Duration,
    ) -> (WriteOutcome, Option<ReplicaShortfall>) {
        let mut reported = Some(ReplicaShortfall::unknown(1));
        let commit = async {
            let (outcome, shortfall) =
                self.inner.commit_replicated(group, token, expected, write, max_wait).await;
            reported = shortfall;
            outcome
        };
        let outcome = self.write("commit_replicated", commit).await;
        // Like the real store, report a shortfall if there was no reply.
        let has_reply = !matches!(outcome, WriteOutcome::Unknown(_) | WriteOutcome::NotApplied(_));
        (outcome, if has_reply { reported } else { Some(ReplicaShortfall::unknown(1)) })
    }

    async fn unlock(&self, group: &GroupKey, token: &MutexToken) -> Result<(), StoreError> {
        self.intercept("unlock", self.inner.unlock(group, token)).await
    }

    async fn extend_lock(&self, group: &GroupKey, token: &MutexToken) -> Result<bool, StoreError> {
        self.intercept("extend_lock", self.inner.extend_lock(group, token)).await
    }

    async fn create(
        &self,
        group: &GroupKey,
        token: &MutexToken,
        tombstone: Option<&Tombstone>,
        write: &Write,
    ) -> WriteOutcome {
        self.write("create", self.inner.create(group, token, tombstone, write)).await
    }

    async fn delete(
        &self,
        group: &GroupKey,
        token: &MutexToken,
        expected: Option<&StoreVersion>,
        tombstone: &Tombstone,
    ) -> WriteOutcome {
        self.write("delete", self.inner.delete(group, token, expected, tombstone)).await
    }

    async fn read(&self, group: &GroupKey) -> Result<ReadResult, StoreError> {
        self.intercept("read", self.inner.read(group)).await
    }

    async fn read_version(&self, group: &GroupKey) -> Result<Option<StoreVersion>, StoreError> {
        self.intercept("read", self.inner.read_version(group)).await
    }

    /// Makes routing use `read`, where tests inject their faults.
    async fn read_routing(&self, _: &GroupKey) -> Result<Option<RoutingState>, StoreError> {
        Ok(None)
    }
}

#[async_trait]
impl GroupIndex for FaultyStore {
    async fn index(&self) -> Result<Vec<String>, StoreError> {
        self.intercept("index", self.inner.index()).await
    }

    async fn stream_index(&self, stream_prefix: &str) -> Result<Vec<GroupKey>, StoreError> {
        self.intercept("stream_index", self.inner.stream_index(stream_prefix)).await
    }

    async fn index_contains(&self, group: &GroupKey) -> Result<bool, StoreError> {
        self.intercept("index_contains", self.inner.index_contains(group)).await
    }

    async fn index_add(&self, group: &GroupKey) -> Result<(), StoreError> {
        self.intercept("index_add", self.inner.index_add(group)).await
    }

    async fn index_remove(&self, group: &GroupKey) -> Result<(), StoreError> {
        self.intercept("index_remove", self.inner.index_remove(group)).await
    }

    async fn remove_expired_tombstones(&self) -> Result<(), StoreError> {
        self.intercept("remove_expired_tombstones", self.inner.remove_expired_tombstones()).await
    }
}

#[async_trait]
impl HealthCheck for FaultyStore {
    async fn ping(&self) -> Result<Timestamp, StoreError> {
        self.intercept("ping", self.inner.ping()).await
    }

    async fn preflight(&self) -> Result<(), StoreError> {
        self.inner.preflight().await
    }

    /// Reports no problems, so that injected faults are the only ones.
    async fn check_access(&self, _: &[GroupKey]) -> Result<AccessCheck, StoreError> {
        Ok(AccessCheck::default())
    }

    fn kind(&self) -> StoreType {
        self.inner.kind()
    }
}

impl GroupStore for FaultyStore {
    fn message_store(&self) -> Option<&dyn MessageStore> {
        self.inner.message_store().map(|_| self as &dyn MessageStore)
    }
}

impl MessageStore for FaultyStore {
    fn round_trip(&self) -> Duration {
        Duration::ZERO
    }
}

#[async_trait]
impl RedisNodes for FaultyStore {
    async fn memory_by_node(&self) -> Result<BTreeMap<String, NodeMemory>, StoreError> {
        self.intercept("memory_by_node", self.inner_messages().memory_by_node()).await
    }

    fn replica_warnings(&self) -> Vec<ReplicaWarning> {
        self.inner_messages().replica_warnings()
    }

    fn masters_without_replicas(&self) -> Vec<String> {
        self.inner_messages().masters_without_replicas()
    }

    async fn missing_replicas(&self) -> BTreeMap<String, Option<ReplicaShortfall>> {
        self.inner_messages().missing_replicas().await
    }

    async fn key_memory(&self, key: &str) -> Result<u64, StoreError> {
        self.intercept("key_memory", self.inner_messages().key_memory(key)).await
    }

    async fn claim_in_database_0(&self) -> Result<Option<String>, StoreError> {
        self.inner_messages().claim_in_database_0().await
    }

    fn node_of(&self, key: &str) -> Option<String> {
        self.inner_messages().node_of(key)
    }

    fn master_count(&self) -> usize {
        self.inner_messages().master_count()
    }
}

/// Implements a trait by passing each call through [`FaultyStore::intercept`] to the store `$inner`.
macro_rules! intercepted {
    ($trait:ident, $inner:ident, $(fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty;)+) => {
        #[async_trait]
        impl $trait for FaultyStore {
            $(async fn $name(&self, $($argument: $type),*) -> $result {
                self.intercept(stringify!($name), self.$inner().$name($($argument),*)).await
            })+
        }
    };
}

intercepted! {
    GroupHistory, inner,
    fn history(group: &GroupKey, before: Option<EntryId>, limit: usize) -> Result<HistoryPage, StoreError>;
}

intercepted! {
    StreamMetadata, inner,
    fn lock_stream(stream_prefix: &str, token: &MutexToken) -> Result<Option<String>, StoreError>;
    fn extend_stream_lock(stream_prefix: &str, token: &MutexToken) -> Result<bool, StoreError>;
    fn unlock_stream(stream_prefix: &str, token: &MutexToken) -> Result<(), StoreError>;
    fn decode_stream_settings() -> Result<rsc_store::DecodedSettings, StoreError>;
    fn stream_settings(prefix: &str) -> Result<Option<StreamSettings>, StoreError>;
    fn set_stream_settings(prefix: &str, settings: Option<&StreamSettings>) -> Result<(), StoreError>;
    fn manifest(prefix: &str) -> Result<Manifest, StoreError>;
    fn add_to_manifest(prefix: &str, additions: &Manifest) -> Result<(), StoreError>;
    fn remove_from_manifest(prefix: &str, shard: u32) -> Result<(), StoreError>;
    fn delete_manifest(prefix: &str) -> Result<(), StoreError>;
}

intercepted! {
    StreamAdmin, inner_messages,
    fn provision(stream_prefix: &str, consumer_group: &str, shards: &ShardSet) -> Result<(), ProvisionError>;
    fn check_provision(
        stream_prefix: &str, consumer_group: &str, shards: &ShardSet
    ) -> Result<(), ProvisionError>;
    fn check_drained(
        stream_prefix: &str, shards: &ShardSet, coordinated: &[String]
    ) -> Result<BTreeMap<u32, DrainStatus>, StoreError>;
    fn shard_times(stream_prefix: &str, shards: &ShardSet) -> Result<BTreeMap<u32, Timestamp>, StoreError>;
    fn delete_shard(
        stream_prefix: &str, shard: u32, coordinated: &[String], hashes: &[String], not_after: Timestamp
    ) -> Result<ShardDeletion, StoreError>;
}

intercepted! {
    StreamData, inner_messages,
    fn trim(scope: &TrimScope, limit: u64, not_after: Option<Timestamp>) -> Result<Trim, StoreError>;
    fn list_delivered(scope: &TrimScope, after: EntryId) -> Result<DeliveredPage, StoreError>;
    fn still_pending(scope: &TrimScope, ids: &[EntryId]) -> Result<Vec<EntryId>, StoreError>;
    fn pending_until(scope: &TrimScope, last: EntryId) -> Result<Option<u64>, StoreError>;
    fn delete_acknowledged(
        scope: &TrimScope, ids: &[EntryId], not_after: Timestamp
    ) -> Result<Option<u64>, StoreError>;
    fn acknowledged_range(key: &str) -> Result<Option<AcknowledgedRange>, StoreError>;
    fn shard_sizes(
        prefixes: &[String], nodes: &BTreeSet<String>, max_shard_count: u32
    ) -> Result<Vec<ShardSize>, StoreError>;
    fn destroy_group(prefix: &str, shard: u32, name: &str, not_after: Timestamp) -> Result<bool, StoreError>;
    fn delete_stream_key(key: &str, hashes: &[String], not_after: Timestamp) -> Result<bool, StoreError>;
    fn time_and_length(key: &str) -> Result<(Timestamp, u64), StoreError>;
    fn preview_stream(key: &str, range: &MessageRange) -> Result<MessagePage, StoreError>;
    fn read_stream(key: &str, range: &MessageRange) -> Result<MessagePage, StoreError>;
    fn append(
        prefix: &str, shard: u32, layout: ShardLayout, messages: &[NewMessage], when_full: WhenFull
    ) -> Result<Appended, StoreError>;
    fn delete_messages(key: &str, ids: &[EntryId]) -> Result<(), StoreError>;
    fn erase(
        key: &str, fence: Option<&str>, ids: &[EntryId], free: &[rsc_store::PendingIn]
    ) -> Result<Vec<rsc_store::PendingIn>, StoreError>;
}

intercepted! {
    StreamReads, inner_messages,
    fn existing_streams(stream_prefix: &str, shards: Range<u32>) -> Result<ShardSet, StoreError>;
    fn is_visible_stream(key: &str) -> Result<bool, StoreError>;
    fn shard_views(
        stream_prefix: &str, consumer_group: &str, shards: &ShardSet, check_backlog: &ShardSet
    ) -> Result<BTreeMap<u32, ShardView>, StoreError>;
    fn sample_shard(
        stream_prefix: &str, shard: u32, groups: &[String], options: SampleOptions
    ) -> Result<ShardSample, StoreError>;
    fn shard_counters(
        stream_prefix: &str, shards: &ShardSet, options: rsc_store::CounterOptions
    ) -> Result<BTreeMap<u32, ShardCounters>, StoreError>;
    fn dead_letter_count(group: &GroupKey) -> Result<Option<u64>, StoreError>;
    fn messages(stream_prefix: &str, shard: u32, range: &MessageRange) -> Result<MessagePage, StoreError>;
    fn search(
        stream_key: &str, filter: &rsc_store::KeyFilter<'_>, range: &MessageRange, max_bytes: usize
    ) -> Result<KeyMatches, StoreError>;
}

intercepted! {
    Cursors, inner_messages,
    fn count(
        group: &GroupKey, shard: u32, range: CountRange, deadline: Instant
    ) -> Result<(u64, bool), StoreError>;
    fn may_move_cursors(group: &GroupKey) -> Result<bool, StoreError>;
    fn move_cursor(
        group: &GroupKey, shard: u32, to: CursorMove, not_after: Timestamp
    ) -> Result<bool, StoreError>;
}

intercepted! {
    Fences, inner_messages,
    fn fences(
        stream_prefix: &str, shards: &ShardSet, raise_to: Option<ShardLayout>, group: Option<&str>
    ) -> Result<BTreeMap<u32, ShardFence>, StoreError>;
    fn fence_epochs(stream_prefix: &str, shards: &ShardSet) -> Result<BTreeMap<u32, u64>, StoreError>;
    fn mark_full(stream_prefix: &str, shards: &ShardSet) -> Result<ShardSet, StoreError>;
    fn full_shards(stream_prefix: &str, shards: &ShardSet) -> Result<ShardSet, StoreError>;
    fn clear_full_marks(
        stream_prefix: &str, shards: &ShardSet, min_age: Duration
    ) -> Result<ShardSet, StoreError>;
    fn scan(group: &GroupKey, shard: u32, request: &ScanRequest) -> Result<ScanReply, StoreError>;
    fn create_fenced(group: &GroupKey, shards: &ShardSet, layout: ShardLayout) -> Result<(), StoreError>;
}

intercepted! {
    PendingMessages, inner_messages,
    fn pending(group: &GroupKey, shard: u32, ids: &[EntryId]) -> Result<ShardPending, StoreError>;
    fn blocked(group: &GroupKey, shard: u32) -> Result<Option<ShardReport>, StoreError>;
    fn key_view(group: &GroupKey, shard: u32, key: &[u8]) -> Result<KeyView, StoreError>;
    fn open_requests(group: &GroupKey, shard: u32) -> Result<Vec<KeyRequest>, StoreError>;
    fn add_requests(
        group: &GroupKey, shard: u32, requests: &[KeyRequest], max_bytes: usize
    ) -> Result<usize, StoreError>;
    fn mailbox(group: &GroupKey, shard: u32) -> Result<Vec<rsc_store::MailboxField>, StoreError>;
    fn edit_mailbox(group: &GroupKey, shard: u32, edits: &[rsc_store::MailboxEdit]) -> Result<bool, StoreError>;
    fn retained(group: &GroupKey, shard: u32) -> Result<RetainedKeys, StoreError>;
    fn remove_expired(group: &GroupKey, shard: u32, expired: &[ExpiredRecord]) -> Result<RetainedKeys, StoreError>;
}
