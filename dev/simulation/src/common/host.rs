//! The clock and store that production transactions run against.
//!
//! A store call or sleep does nothing itself. It leaves a [`Call`] for the world to pick up, and
//! stays pending until the world provides the result.

use std::future::poll_fn;
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard};
use rsc_actors::manual::Host;
use rsc_group_core::{Command, Context, Decision, Loaded, RoutingState, StoreVersion, Tombstone, Write};
use rsc_protocol::replicas::ReplicatedMaster;
use rsc_protocol::{GroupKey, Timestamp};
use rsc_store::{
    ErrorDetail, GroupIndex, LockResult, MetadataStore, MutexToken, ReadResult, RenewOutcome,
    ReplicaShortfall, StoreError, WriteOutcome,
};
use tokio::time::Instant;

use super::rng::Rng;

/// A store call, named after its script.
#[derive(Debug)]
pub(crate) enum Call {
    LockAndLoad { token: MutexToken, takeover: Option<MutexToken>, cached: Option<StoreVersion> },
    Commit { token: MutexToken, expected: StoreVersion, write: Write },
    RenewLeases { expected: StoreVersion, write: Option<Write>, times: RangeInclusive<Timestamp> },
    ExtendLock { token: MutexToken },
    Unlock { token: MutexToken },
}

/// The operation that a transaction is waiting for.
#[derive(Debug)]
pub(crate) enum Wait {
    Call(Box<Call>),
    /// A sleep of this many milliseconds.
    Sleep(i64),
}

#[derive(Debug)]
pub(crate) enum CallResult {
    Locked(LockResult),
    Committed(WriteOutcome),
    Renewed(RenewOutcome),
    /// Whether the token held the mutex.
    Held(bool),
    /// The call timed out, or the sleep ended.
    TimedOut,
}

/// The inputs and result of an engine call.
#[derive(Debug)]
pub(crate) struct Decided {
    pub(crate) base: Loaded,
    pub(crate) commands: Vec<Command>,
    /// Redis time, as read or estimated by the actor.
    pub(crate) now: Timestamp,
    pub(crate) decision: Decision,
    /// Simulated time of the decision.
    pub(crate) at: i64,
    pub(crate) txn_started_at: i64,
    /// When the actor first read Redis time.
    pub(crate) first_sample: i64,
}

/// The data that the world and the actor exchange. Times are simulated milliseconds.
#[derive(Debug, Default)]
pub(crate) struct Exchange {
    pub(crate) now: i64,
    pub(crate) txn_started_at: i64,
    pub(crate) last_pause: Option<i64>,
    pub(crate) wait: Option<Wait>,
    pub(crate) result: Option<CallResult>,
    pub(crate) decisions: Vec<Decided>,
    /// Engine calls that did not return.
    pub(crate) panics: u32,
    first_sample: Option<i64>,
    tokens: u64,
}

#[derive(Debug)]
pub(crate) struct SimHost {
    /// Unique within a run.
    name: String,
    /// The instant that stands for simulated time 0. Only differences to it matter.
    origin: Instant,
    started_at: i64,
    rng: Mutex<Rng>,
    exchange: Mutex<Exchange>,
}

impl SimHost {
    pub(crate) fn new(name: String, now: i64, rng: Rng) -> Self {
        let exchange = Mutex::new(Exchange { now, ..Exchange::default() });
        Self { name, origin: Instant::now(), started_at: now, rng: Mutex::new(rng), exchange }
    }

    pub(crate) fn exchange(&self) -> MutexGuard<'_, Exchange> {
        self.exchange.lock()
    }

    /// Converts an instant to simulated time, rounding up.
    pub(crate) fn time_of(&self, instant: Instant) -> i64 {
        ceil_millis(instant - self.origin)
    }

    fn instant(&self, at: i64) -> Instant {
        self.origin + Duration::from_millis(at.unsigned_abs())
    }

    async fn wait(&self, wait: Wait) -> CallResult {
        self.exchange().wait = Some(wait);
        poll_fn(|_| self.exchange().result.take().map_or(Poll::Pending, Poll::Ready)).await
    }

    async fn call(&self, call: Call) -> CallResult {
        self.wait(Wait::Call(Box::new(call))).await
    }

    async fn call_mutex(&self, call: Call) -> Result<bool, StoreError> {
        let CallResult::Held(held) = self.call(call).await else { return Err(timeout()) };
        Ok(held)
    }
}

pub(crate) fn ceil_millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(i64::MAX)
}

fn timeout() -> StoreError {
    StoreError::Unavailable(Box::new(ErrorDetail::other("timed out")))
}

fn not_simulated() -> StoreError {
    StoreError::Unexpected("the call is not simulated".to_owned())
}

impl Host for SimHost {
    /// The phases come from the standard hash, which can change with Rust. A seed must keep its schedule.
    fn aligns_long_polls(&self) -> bool {
        false
    }

    fn now(&self) -> Instant {
        self.instant(self.exchange().now)
    }

    fn started(&self) -> Instant {
        self.instant(self.started_at)
    }

    fn last_pause(&self, _: usize, _: Duration) -> Option<Instant> {
        self.exchange().last_pause.map(|at| self.instant(at))
    }

    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Future<Output = ()> + '_>> {
        Box::pin(async move { drop(self.wait(Wait::Sleep(ceil_millis(duration))).await) })
    }

    fn random(&self) -> f64 {
        self.rng.lock().fraction()
    }

    fn new_metadata_token(&self) -> String {
        let mut exchange = self.exchange();
        exchange.tokens += 1;
        format!("t{}.{}", self.name, exchange.tokens)
    }

    fn before_decision(&self, _: &[Command]) {
        self.exchange().panics += 1;
    }

    fn after_decision(&self, base: &Loaded, commands: &[Command], context: &Context, decision: &Decision) {
        let exchange = &mut *self.exchange();
        exchange.panics -= 1;
        exchange.decisions.push(Decided {
            base: base.clone(),
            commands: commands.to_vec(),
            now: context.now,
            decision: decision.clone(),
            at: exchange.now,
            txn_started_at: exchange.txn_started_at,
            first_sample: exchange.first_sample.unwrap_or(exchange.now),
        });
    }
}

#[async_trait]
impl MetadataStore for SimHost {
    async fn lock_and_load(
        &self,
        _: &GroupKey,
        token: &MutexToken,
        takeover: Option<&MutexToken>,
        cached: Option<&StoreVersion>,
    ) -> Result<LockResult, StoreError> {
        let call =
            Call::LockAndLoad { token: token.clone(), takeover: takeover.cloned(), cached: cached.cloned() };
        let CallResult::Locked(result) = self.call(call).await else { return Err(timeout()) };
        if !matches!(result, LockResult::Busy { .. }) {
            let exchange = &mut *self.exchange();
            exchange.first_sample.get_or_insert(exchange.now);
        }
        Ok(result)
    }

    async fn commit(
        &self,
        _: &GroupKey,
        token: &MutexToken,
        expected: &StoreVersion,
        write: &Write,
    ) -> WriteOutcome {
        let call = Call::Commit { token: token.clone(), expected: expected.clone(), write: write.clone() };
        let CallResult::Committed(outcome) = self.call(call).await else {
            return WriteOutcome::Unknown(timeout());
        };
        outcome
    }

    async fn try_renew_leases(
        &self,
        _: &GroupKey,
        expected: &StoreVersion,
        write: Option<&Write>,
        times: RangeInclusive<Timestamp>,
    ) -> RenewOutcome {
        let call = Call::RenewLeases { expected: expected.clone(), write: write.cloned(), times };
        let CallResult::Renewed(outcome) = self.call(call).await else {
            return RenewOutcome::Unknown(timeout());
        };
        outcome
    }

    fn supports_fast_path(&self) -> bool {
        true
    }

    fn is_replicated(&self, _: &GroupKey) -> bool {
        false
    }

    async fn replicas_confirm(&self, _: &GroupKey, _: Duration) -> bool {
        true
    }

    fn replicated_masters(&self) -> Vec<ReplicatedMaster> {
        Vec::new()
    }

    async fn commit_replicated(
        &self,
        _: &GroupKey,
        _: &MutexToken,
        _: &StoreVersion,
        _: &Write,
        _: Duration,
    ) -> (WriteOutcome, Option<ReplicaShortfall>) {
        (WriteOutcome::NotApplied(not_simulated()), None)
    }

    async fn unlock(&self, _: &GroupKey, token: &MutexToken) -> Result<(), StoreError> {
        self.call_mutex(Call::Unlock { token: token.clone() }).await.map(drop)
    }

    async fn extend_lock(&self, _: &GroupKey, token: &MutexToken) -> Result<bool, StoreError> {
        self.call_mutex(Call::ExtendLock { token: token.clone() }).await
    }

    async fn create(&self, _: &GroupKey, _: &MutexToken, _: Option<&Tombstone>, _: &Write) -> WriteOutcome {
        WriteOutcome::NotApplied(not_simulated())
    }

    async fn delete(
        &self,
        _: &GroupKey,
        _: &MutexToken,
        _: Option<&StoreVersion>,
        _: &Tombstone,
    ) -> WriteOutcome {
        WriteOutcome::NotApplied(not_simulated())
    }

    /// Only debug builds read, to verify the cache. Failing at once gives a seed the same meaning
    /// in every build.
    async fn read(&self, _: &GroupKey) -> Result<ReadResult, StoreError> {
        Err(not_simulated())
    }

    async fn read_version(&self, _: &GroupKey) -> Result<Option<StoreVersion>, StoreError> {
        Err(not_simulated())
    }

    async fn read_routing(&self, _: &GroupKey) -> Result<Option<RoutingState>, StoreError> {
        Err(not_simulated())
    }
}

/// Groups are never deleted, so a missing key always means data loss.
#[async_trait]
impl GroupIndex for SimHost {
    async fn index_contains(&self, _: &GroupKey) -> Result<bool, StoreError> {
        Ok(true)
    }

    async fn index(&self) -> Result<Vec<String>, StoreError> {
        Err(not_simulated())
    }

    async fn stream_index(&self, _: &str) -> Result<Vec<GroupKey>, StoreError> {
        Err(not_simulated())
    }

    async fn index_add(&self, _: &GroupKey) -> Result<(), StoreError> {
        Err(not_simulated())
    }

    async fn remove_expired_tombstones(&self) -> Result<(), StoreError> {
        Err(not_simulated())
    }

    async fn index_remove(&self, _: &GroupKey) -> Result<(), StoreError> {
        Err(not_simulated())
    }
}
