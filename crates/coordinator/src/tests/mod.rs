//! In-process coordinator tests. They also cover the actors, which need a created group.
//!
//! A test runs [`with_paused_clock`] on the memory store. If it needs Redis or races between threads,
//! it runs [`with_real_clock`]. Its coordinator starts no periodic job: a test that needs a pass calls
//! `run_once`.

mod admin;
mod ext;
mod faults;
mod group;
mod jobs;
mod memory;
mod metrics;
mod query;
mod supervisor;

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rsc_actors::runtime::Job;
use rsc_actors::{Registry, TestHooks};
use rsc_group_core::{Command, Group, Loaded};
use rsc_protocol::admin::{CreateGroupRequest, CreateStreamRequest, DeleteGroupRequest, GroupResponse};
use rsc_protocol::instance::ActorState;
use rsc_protocol::keys::Keys;
use rsc_protocol::resize::ScaleRequest;
use rsc_protocol::{GroupKey, HeartbeatResponse};
use rsc_store::memory::Content;
use rsc_store::{GroupStore, MemoryStore, MetadataStore, ReadResult};
use rsc_testkit::{MemberState, RedisServer};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use self::ext::{MemberExt, RedisServerExt};
use self::faults::{Fault, FaultyStore};
use crate::{Coordinator, CoordinatorError, CoordinatorSettings, Jobs, Threads};

/// Generous, so that tests pass on a loaded machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(100);

type DecisionHook = Box<dyn Fn(&[Command]) + Send + Sync>;
type TxnHook = Box<dyn Fn(&[&Command]) + Send + Sync>;

/// Callbacks that let tests inject panics and delays into the actors.
#[derive(Default)]
pub(crate) struct Hooks {
    before_decision: Mutex<Option<DecisionHook>>,
    before_txn: Mutex<Option<TxnHook>>,
}

impl TestHooks for Hooks {
    fn before_decision(&self, commands: &[Command]) {
        let hook = self.before_decision.lock();
        if let Some(hook) = &*hook {
            hook(commands);
        }
    }

    fn before_txn(&self, commands: &[&Command]) {
        let hook = self.before_txn.lock();
        if let Some(hook) = &*hook {
            hook(commands);
        }
    }

    fn on_cache_mismatch(&self, cached: &Loaded, stored: &Loaded) {
        assert_eq!(cached, stored, "cache differs from stored metadata");
    }
}

impl Hooks {
    fn set_before_decision(&self, hook: impl Fn(&[Command]) + Send + Sync + 'static) {
        *self.before_decision.lock() = Some(Box::new(hook));
    }

    fn set_before_txn(&self, hook: impl Fn(&[&Command]) + Send + Sync + 'static) {
        *self.before_txn.lock() = Some(Box::new(hook));
    }
}

thread_local! {
    /// Where [`start`] runs the coordinators of the current test.
    static THREADS: Cell<Threads> = const { Cell::new(Threads::Dedicated) };
}

/// Runs a test and its coordinators on one thread. The clock moves only when all tasks wait, and then
/// jumps to the next timer.
pub(crate) fn with_paused_clock<T>(test: impl Future<Output = T>) -> T {
    // Without an I/O driver, so that a socket fails instead of letting timeouts pass while it waits.
    let runtime =
        || tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    THREADS.set(Threads::Current);
    run(actix::System::with_tokio_rt(runtime), test)
}

/// Runs a test whose coordinators have their own threads.
pub(crate) fn with_real_clock<T>(test: impl Future<Output = T>) -> T {
    THREADS.set(Threads::Dedicated);
    run(actix::System::new(), test)
}

/// Runs a test and ends its arbiters afterwards.
///
/// The time limit also applies to a paused clock, so that no test passes because a long lease ran out.
fn run<T>(system: actix::SystemRunner, test: impl Future<Output = T>) -> T {
    let result = system.block_on(async { tokio::time::timeout(Duration::from_mins(2), test).await });
    actix::System::current().stop();
    system.run().unwrap();
    result.expect("the test timed out")
}

/// The TTL of the stores' mutexes, which a slow transaction must not outlast.
const MUTEX_TTL: Duration = Duration::from_secs(20);

/// Settings with a lease of two seconds. On the real clock, only tests in a `real_time`
/// module may rely on them.
pub(crate) fn settings(instance_id: &str) -> CoordinatorSettings {
    CoordinatorSettings {
        timing: rsc_group_core::Settings {
            heartbeat_interval_ms: 100,
            member_lease_ttl_ms: 2_000,
            rebalance_timeout_ms: 4_000,
            stale_member_retention_ms: 60_000,
            ..rsc_group_core::Settings::default()
        },
        tick_interval: Duration::from_millis(50),
        mutex_ttl: Duration::from_secs(1),
        mutex_acquire_timeout: Duration::from_secs(2),
        allow_data_loss: true,
        ..CoordinatorSettings::new(instance_id)
    }
}

/// Settings with a lease that outlasts any test, and timeouts that a slow machine does not reach.
pub(crate) fn long_lease(instance_id: &str) -> CoordinatorSettings {
    let mut settings = settings(instance_id);
    settings.timing.member_lease_ttl_ms = 600_000;
    settings.timing.rebalance_timeout_ms = 600_000;
    settings.mutex_ttl = MUTEX_TTL;
    settings.mutex_acquire_timeout = MUTEX_TTL * 2;
    settings
}

pub(crate) fn memory_store() -> Arc<MemoryStore> {
    Arc::new(MemoryStore::new(Keys::default(), MUTEX_TTL))
}

/// A memory store whose mutexes outlast any test.
pub(crate) fn long_mutex_store() -> Arc<MemoryStore> {
    Arc::new(MemoryStore::new(Keys::default(), Duration::from_mins(10)))
}

pub(crate) fn start(settings: CoordinatorSettings, store: &Arc<impl GroupStore>) -> Coordinator {
    Coordinator::start_with(settings, store.clone(), THREADS.get(), Jobs::Manual)
}

pub(crate) fn start_with_jobs(settings: CoordinatorSettings, store: &Arc<impl GroupStore>) -> Coordinator {
    Coordinator::start_with(settings, store.clone(), THREADS.get(), Jobs::Periodic)
}

/// Makes another instance hold the mutex `key` of the memory store.
pub(crate) fn hold_mutex(store: &MemoryStore, key: &str) {
    store.edit(|keyspace| keyspace.set(key, Content::Text(b"another:token".to_vec())));
}

pub(crate) fn release_mutex(store: &MemoryStore, key: &str) {
    store.edit(|keyspace| keyspace.remove(key));
}

/// Counts the live members of `orders` in the store. Unlike a query, this wakes no actor.
pub(crate) async fn live_members_in(store: &MemoryStore) -> usize {
    let ReadResult::Metadata { fields, .. } = store.read(&orders()).await.unwrap() else {
        panic!("the group has no metadata");
    };
    rsc_group_core::load(&orders(), &fields, &rsc_group_core::Settings::default())
        .unwrap()
        .group
        .live_members()
        .count()
}

pub(crate) fn key(prefix: &str, group: &str) -> GroupKey {
    GroupKey::new(prefix, group).unwrap()
}

pub(crate) fn orders() -> GroupKey {
    key("orders", "billing")
}

pub(crate) fn group_request(shards: Option<i64>) -> CreateGroupRequest {
    CreateGroupRequest { initial_shard_count: shards, requested_by: "test".into(), ..Default::default() }
}

pub(crate) fn stream_request(shards: Option<i64>, groups: &[&str]) -> CreateStreamRequest {
    CreateStreamRequest {
        initial_shard_count: shards,
        requested_by: "test".into(),
        reason: Some("a test".into()),
        consumer_groups: Some(groups.iter().map(|name| (*name).to_owned()).collect()),
        ..Default::default()
    }
}

pub(crate) fn delete_request(force: bool) -> DeleteGroupRequest {
    DeleteGroupRequest {
        requested_by: "test".into(),
        reason: "a test".into(),
        force,
        from_redis: false,
        plan: None,
        dry_run: false,
    }
}

/// Creates a group whose actor runs no transaction until it receives a request.
pub(crate) async fn create(coordinator: &Coordinator, group: &GroupKey, shards: u32) {
    coordinator.groups().create(group, group_request(Some(i64::from(shards)))).await.unwrap();
}

pub(crate) fn without_warnings(response: GroupResponse) -> GroupResponse {
    GroupResponse { warnings: Vec::new(), ..response }
}

pub(crate) fn code<T: std::fmt::Debug>(result: Result<T, CoordinatorError>) -> &'static str {
    result.expect_err("expected an error").code.as_str()
}

/// Waits until `condition` holds.
pub(crate) async fn eventually(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition().await {
        assert!(Instant::now() < deadline, "timed out waiting until: {description}");
        sleep(Duration::from_millis(5)).await;
    }
}

/// Reads the group's metadata and checks its invariants.
pub(crate) async fn stored_group(coordinator: &Coordinator, group: &GroupKey) -> Group {
    let group = coordinator.queries().metadata(group).await.unwrap();
    assert_eq!(group.validate(), [], "invariant violations");
    group
}

/// Waits until the actor has no running transaction and an empty inbox.
pub(crate) async fn wait_until_idle(coordinator: &Coordinator, group: &GroupKey) {
    eventually("the actor is idle", || async {
        let status = coordinator.queries().actor(group).await.unwrap();
        status.state != ActorState::InTransaction && status.inbox_depth == 0
    })
    .await;
}

pub(crate) fn scale_request(count: i64) -> ScaleRequest {
    ScaleRequest {
        target_shard_count: count,
        requested_by: "test".into(),
        reason: "a test".into(),
        deprecated_after: None,
        retire: None,
        reject_if_blocked: false,
        plan: None,
        dry_run: false,
    }
}

/// Waits until the inbox of the `orders` group holds `depth` requests.
pub(crate) async fn wait_until_queued(coordinator: &Coordinator, depth: usize) {
    let is_queued = async || coordinator.queries().actor(&orders()).await.unwrap().inbox_depth == depth;
    eventually(&format!("{depth} requests are queued"), is_queued).await;
}

/// Joins a new member to the `orders` group in the background.
pub(crate) fn spawn_join(
    coordinator: &Coordinator,
    id: &str,
) -> JoinHandle<Result<HeartbeatResponse, CoordinatorError>> {
    let coordinator = coordinator.clone();
    let mut member = MemberState::new(id);
    actix::spawn(async move { member.heartbeat(&coordinator, &orders()).await })
}

/// Creates the `orders` group in the background.
pub(crate) fn spawn_create(
    coordinator: &Coordinator,
    shards: i64,
) -> JoinHandle<Result<GroupResponse, CoordinatorError>> {
    let coordinator = coordinator.clone();
    actix::spawn(async move { coordinator.groups().create(&orders(), group_request(Some(shards))).await })
}

impl crate::Coordinator {
    fn registry(&self) -> &Registry {
        &self.actors.catalog().registry
    }

    /// Runs one pass of the index refresh.
    async fn refresh_index(&self) {
        self.actors.index_refresh().run_once().await;
    }

    /// Summarizes all groups.
    async fn all_groups(&self) -> Result<crate::GroupList, CoordinatorError> {
        self.queries().list(&crate::GroupQuery::default(), &|_| true, |group| group.summary).await
    }
}
