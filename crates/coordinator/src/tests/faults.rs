//! A store wrapper that counts, fails and blocks calls.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Range, RangeInclusive};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use rsc_core::{ShardSet, StoreVersion, Tombstone, Write};
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::{GroupKey, Timestamp};
use rsc_store::{
    Cursors, DrainStatus, GroupIndex, GroupStore, HealthCheck, HistoryPage, LockResult, MessagePage,
    MessageRange, MetadataStore, MutexToken, ProvisionError, ReadResult, RenewOutcome, ReplicaShortfall,
    ShardDeletion, ShardView, StoreError, StreamAdmin, StreamData, StreamReads, StreamSettings, WriteOutcome,
};
use tokio::sync::watch;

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

    async fn commit_replicated(
        &self,
        group: &GroupKey,
        token: &MutexToken,
        expected: &StoreVersion,
        write: &Write,
    ) -> (WriteOutcome, Option<ReplicaShortfall>) {
        let mut reported = Some(ReplicaShortfall { required: 1, confirmed: 0 });
        let commit = async {
            let (outcome, shortfall) = self.inner.commit_replicated(group, token, expected, write).await;
            reported = shortfall;
            outcome
        };
        let outcome = self.write("commit_replicated", commit).await;
        // Like the real store, report a shortfall if there was no reply.
        let has_reply = !matches!(outcome, WriteOutcome::Unknown(_) | WriteOutcome::NotApplied(_));
        (outcome, if has_reply { reported } else { Some(ReplicaShortfall { required: 1, confirmed: 0 }) })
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
        tombstone: Option<&Tombstone>,
    ) -> WriteOutcome {
        self.write("delete", self.inner.delete(group, token, expected, tombstone)).await
    }

    async fn read(&self, group: &GroupKey) -> Result<ReadResult, StoreError> {
        self.intercept("read", self.inner.read(group)).await
    }
}

#[async_trait]
impl GroupIndex for FaultyStore {
    async fn index(&self) -> Result<Vec<String>, StoreError> {
        self.intercept("index", self.inner.index()).await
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
}

#[async_trait]
impl StreamAdmin for FaultyStore {
    async fn lock_stream(&self, prefix: &str, token: &MutexToken) -> Result<Option<String>, StoreError> {
        self.intercept("lock_stream", self.inner.lock_stream(prefix, token)).await
    }

    async fn extend_stream_lock(&self, prefix: &str, token: &MutexToken) -> Result<bool, StoreError> {
        self.intercept("extend_stream_lock", self.inner.extend_stream_lock(prefix, token)).await
    }

    async fn unlock_stream(&self, prefix: &str, token: &MutexToken) -> Result<(), StoreError> {
        self.intercept("unlock_stream", self.inner.unlock_stream(prefix, token)).await
    }

    async fn provision(
        &self,
        stream_prefix: &str,
        consumer_group: &str,
        shards: &ShardSet,
    ) -> Result<(), ProvisionError> {
        self.intercept("provision", self.inner.provision(stream_prefix, consumer_group, shards)).await
    }

    async fn check_drained(
        &self,
        stream_prefix: &str,
        shards: &ShardSet,
        coordinated: &[String],
    ) -> Result<BTreeMap<u32, DrainStatus>, StoreError> {
        self.intercept("check_drained", self.inner.check_drained(stream_prefix, shards, coordinated)).await
    }

    async fn shard_times(
        &self,
        stream_prefix: &str,
        shards: &ShardSet,
    ) -> Result<BTreeMap<u32, Timestamp>, StoreError> {
        self.intercept("shard_times", self.inner.shard_times(stream_prefix, shards)).await
    }

    async fn delete_shard(
        &self,
        stream_prefix: &str,
        shard: u32,
        coordinated: &[String],
        not_after: Timestamp,
    ) -> Result<ShardDeletion, StoreError> {
        self.intercept("delete_shard", self.inner.delete_shard(stream_prefix, shard, coordinated, not_after))
            .await
    }
}

impl Cursors for FaultyStore {}

impl rsc_store::PendingMessages for FaultyStore {}

impl rsc_store::Fences for FaultyStore {}

#[async_trait]
impl HealthCheck for FaultyStore {
    async fn ping(&self) -> Result<Timestamp, StoreError> {
        self.intercept("ping", self.inner.ping()).await
    }

    fn kind(&self) -> &'static str {
        self.inner.kind()
    }
}

#[async_trait]
impl StreamData for FaultyStore {
    async fn all_stream_settings(&self) -> Result<BTreeMap<String, StreamSettings>, StoreError> {
        self.inner.all_stream_settings().await
    }

    async fn set_stream_settings(
        &self,
        prefix: &str,
        settings: Option<&StreamSettings>,
    ) -> Result<(), StoreError> {
        self.intercept("set_stream_settings", self.inner.set_stream_settings(prefix, settings)).await
    }
}

#[async_trait]
impl StreamReads for FaultyStore {
    async fn shard_views(
        &self,
        stream_prefix: &str,
        consumer_group: &str,
        shards: &ShardSet,
        unrouted: &ShardSet,
    ) -> Result<BTreeMap<u32, ShardView>, StoreError> {
        let views = self.inner.shard_views(stream_prefix, consumer_group, shards, unrouted);
        self.intercept("shard_views", views).await
    }

    async fn existing_streams(
        &self,
        stream_prefix: &str,
        shards: Range<u32>,
    ) -> Result<ShardSet, StoreError> {
        self.intercept("existing_streams", self.inner.existing_streams(stream_prefix, shards)).await
    }

    async fn messages(
        &self,
        stream_prefix: &str,
        shard: u32,
        range: &MessageRange,
    ) -> Result<MessagePage, StoreError> {
        self.intercept("messages", self.inner.messages(stream_prefix, shard, range)).await
    }

    async fn history(
        &self,
        group: &GroupKey,
        before: Option<EntryId>,
        limit: usize,
    ) -> Result<HistoryPage, StoreError> {
        self.intercept("history", self.inner.history(group, before, limit)).await
    }
}
