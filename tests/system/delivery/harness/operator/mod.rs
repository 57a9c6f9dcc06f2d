//! Runs drawn operations on a stream that is in use, and tracks what each group has to handle.
//!
//! Handlers are slow and keys are few, so that two handlers of one key would overlap in the logs.

mod admin;
mod disturbances;
mod traffic;

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::time::sleep;

use self::admin::Admin;
use self::disturbances::Disturber;
use self::traffic::{Position, Traffic};
use super::deployment::Deployment;
use super::group::{Group, OnFailure};
use super::history::Session;
use super::key_history::{GroupHistory, Violation, ViolationKind, check_groups};
use super::publisher::Status;
use super::resizer::{MIN_SHARDS, Resizer};
use super::steps::{Change, Disturbance, Operations, Step};
use rsc_testkit::wait_until;

const INITIAL_SHARDS: u32 = 4;
/// The groups that exist throughout. They come first in [`Operator::groups`].
const PERMANENT_GROUPS: [&str; 2] = ["g", "dead-letters"];
/// A handler outlasts the time that it takes to raise a watermark.
const SLOW_HANDLERS: [&str; 4] = ["--concurrency", "8", "--handler-delay", "250ms"];
/// A new group may have to read the whole stream.
const FAST_HANDLERS: [&str; 4] = ["--concurrency", "8", "--handler-delay", "30ms"];
/// Longer than any run.
const LONG_WINDOW: Duration = Duration::from_hours(24);
const MAX_RECREATED_SHARDS: u32 = 6;
/// Messages count as lost once none of them has been handled for this long.
const MAX_STALL: Duration = Duration::from_secs(40);
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(200);

/// The result of a [`Change`], which decides the messages that the groups have to handle.
enum Effect {
    Resized,
    Sought { group: usize, to: Position, seek_us: u64 },
    GroupCreated { name: String, first: u32 },
    Recreated { first: u32 },
}

pub(crate) struct Operator {
    deployment: Deployment,
    admin: Admin,
    traffic: Traffic,
    resizer: Resizer,
    groups: Vec<Group>,
    /// The groups that were deleted with the stream.
    deleted: Vec<GroupHistory>,
    /// The position at the start of the run and of each step.
    positions: Vec<Position>,
    /// Whether the stream has [`LONG_WINDOW`] between steps.
    has_window: bool,
    /// The first message that neither retention nor the deletion of a shard may have removed.
    first_replayable: u32,
}

impl Operator {
    /// Replaces the stream with one that has the permanent groups, and starts consumers and producers.
    ///
    /// The consumers of those groups also get `arguments`.
    pub(crate) async fn start(
        deployment: Deployment,
        operations: &Operations,
        arguments: &[&str],
        seed: u64,
    ) -> Self {
        let admin = Admin::new(&deployment);
        let [retrying, dead_lettering] = PERMANENT_GROUPS;
        admin.recreate_stream(INITIAL_SHARDS, &PERMANENT_GROUPS).await;
        let has_window = operations.allows(Disturbance::Retention);
        if has_window {
            admin.set_retention(Some(LONG_WINDOW)).await;
        }
        let on_failure =
            if operations.allows(Disturbance::Redrive) { OnFailure::DeadLetter } else { OnFailure::Retry };
        let arguments = [&SLOW_HANDLERS, arguments].concat();
        let mut groups = vec![
            Group::start(&deployment, retrying, 2, OnFailure::Retry, &arguments).await,
            Group::start(&deployment, dead_lettering, 2, on_failure, &arguments).await,
        ];
        for group in &mut groups {
            group.expect_from(0);
            // A Java or Go consumer logs a shard only with its first call.
            let logging = if group.consumers.library_worker.is_some() { 1 } else { group.links.len() };
            let has_started = async || (0..logging).all(|index| !group.shards_of(index).is_empty());
            wait_until("every consumer has a shard", has_started).await;
        }
        let traffic = Traffic::start(&deployment, seed).await;
        let positions = vec![traffic.origin];
        let resizer = Resizer::new(&deployment, seed).await;
        Operator {
            deployment,
            admin,
            traffic,
            resizer,
            groups,
            deleted: Vec::new(),
            positions,
            has_window,
            first_replayable: 0,
        }
    }

    /// Runs the operations of a step at the same time, and waits until all have finished.
    pub(crate) async fn run(&mut self, step: &Step) {
        let mut rng = StdRng::seed_from_u64(step.seed);
        let group = rng.random_range(0..self.groups.len());
        let recent = self.positions[self.positions.len() - 1];
        let now = self.traffic.position();
        self.positions.push(now);
        // These changes may discard earlier messages, which would hide their loss.
        match step.change {
            Change::Seek => self.catch_up(recent.sequence).await,
            Change::Recreate => self.catch_up(now.sequence).await,
            Change::Resize | Change::NewGroup => {}
        }
        self.admin.note(format_args!("step: {:?} with {:?}", step.change, step.disturbances));

        let Operator { deployment, admin, traffic, resizer, groups, positions, .. } = self;
        let is_resize = step.change == Change::Resize;
        let disturber = Disturber { admin, groups, shard_count: resizer.shard_count(), is_resize };
        let disturbing = join_all(step.disturbances.iter().map(|disturbance| {
            disturber.run(*disturbance, deployment.resize_request.subscribe(), rng.random())
        }));
        // A redriven message can overtake its key's backlog only if no newer message waits before it.
        let is_quiet = is_resize && step.disturbances.contains(&Disturbance::Redrive);
        let publishing = traffic.run(deployment.resize_request.subscribe(), is_quiet, rng.random());
        let changing = async {
            sleep(Duration::from_millis(rng.random_range(0..400))).await;
            // As during a resize, this starts the messages and disturbances that wait for the change.
            let announce = |request| deployment.resize_request.send_replace(request);
            match step.change {
                Change::Resize => {
                    let earlier = resizer.resizes.len();
                    resizer.migrate().await;
                    let kinds = &resizer.resizes.kinds()[earlier..];
                    admin.note(format_args!("finished {kinds:?} at {} shards", resizer.shard_count()));
                    Effect::Resized
                }
                Change::Seek => {
                    admin.seek(&groups[group].name, recent.at_ms).await;
                    announce(None);
                    let seek_us = admin.wait_for_cursors(&groups[group].name).await;
                    Effect::Sought { group, to: recent, seek_us }
                }
                Change::NewGroup => {
                    let name = format!("new{}", positions.len());
                    let start = rng.random_bool(0.5).then_some(recent);
                    admin.create_group(&name, start.map(|position| position.at_ms)).await;
                    announce(None);
                    Effect::GroupCreated { name, first: start.map_or(0, |position| position.sequence) }
                }
                Change::Recreate => {
                    let count = rng.random_range(MIN_SHARDS..MAX_RECREATED_SHARDS);
                    let count = if count == resizer.shard_count() { MAX_RECREATED_SHARDS } else { count };
                    admin.recreate_stream(count, &PERMANENT_GROUPS).await;
                    let first = traffic.position().sequence;
                    announce(None);
                    resizer.reload_routing().await;
                    Effect::Recreated { first }
                }
            }
        };
        let (effect, ..) = tokio::join!(changing, disturbing, publishing);

        self.restore_window(step).await;
        self.apply(effect).await;
        for group in &mut self.groups {
            group.consumers.assert_all_running();
            self.admin.wait_until_settled(&group.name).await;
        }
        // A removed shard can be deleted until the last group has finished the migration.
        if step.change == Change::Resize && !self.has_window {
            self.first_replayable = self.traffic.position().sequence;
        }
    }

    async fn restore_window(&mut self, step: &Step) {
        let is_replaced = step.disturbances.contains(&Disturbance::Retention);
        if self.has_window && (is_replaced || step.change == Change::Recreate) {
            self.admin.set_retention(Some(LONG_WINDOW)).await;
        }
        if is_replaced {
            self.first_replayable = self.traffic.position().sequence;
        }
    }

    async fn apply(&mut self, effect: Effect) {
        match effect {
            Effect::Resized => {}
            Effect::Sought { group, to, seek_us } => {
                self.groups[group].expect_replay(to.sequence.max(self.first_replayable), seek_us);
            }
            Effect::GroupCreated { name, first } => {
                let mut group =
                    Group::start(&self.deployment, &name, 1, OnFailure::Retry, &FAST_HANDLERS).await;
                group.expect_from(self.traffic.position().sequence);
                group.expect_replay(first.max(self.first_replayable), self.admin.start_us);
                self.groups.push(group);
            }
            Effect::Recreated { first } => {
                self.first_replayable = self.first_replayable.max(first);
                for group in self.groups.split_off(PERMANENT_GROUPS.len()) {
                    self.deleted.push(group.end().await);
                }
                for group in &mut self.groups {
                    group.expect_from(first);
                }
            }
        }
    }

    /// Redrives dead letters until every group has handled the messages below `end`, or lost them.
    async fn catch_up(&mut self, end: u32) {
        let mut fewest = usize::MAX;
        let mut progress_at = Instant::now();
        loop {
            let published = self.traffic.published();
            let unhandled: usize =
                self.groups.iter().map(|group| group.unhandled(&published, end).len()).sum();
            if unhandled < fewest {
                fewest = unhandled;
                progress_at = Instant::now();
            }
            if unhandled == 0 || progress_at.elapsed() > MAX_STALL {
                self.groups.iter_mut().for_each(|group| group.close_until(&published, end));
                return;
            }
            self.admin.redrive(&self.groups).await;
            sleep(CATCH_UP_INTERVAL).await;
        }
    }

    /// Waits for the remaining messages, stops everything and returns the violations.
    pub(crate) async fn end(mut self) -> Vec<Violation> {
        self.traffic.stop().await;
        self.catch_up(self.traffic.position().sequence).await;
        let published = self.traffic.published();
        let mut histories = self.deleted;
        for group in self.groups {
            histories.push(group.end().await);
        }
        let sessions = || histories.iter().flat_map(|history| &history.sessions);
        let calls: usize = sessions().map(|session| session.calls.len()).sum();
        let losses = sessions().filter(|session| session.is_lost()).count();
        let confirmed = published.count(Status::Confirmed);
        let resizes = self.resizer.resizes.len();
        let retained: usize = sessions().map(Session::retained_calls).sum();
        self.admin.note(format_args!(
            "{confirmed} confirmed messages, {calls} handler calls of which {retained} were retained, \
             {resizes} resizes, {losses} lost shards"
        ));

        let mut violations = check_groups(&histories, &published, self.admin.start_us);
        let violation = |details| Violation { kind: ViolationKind::InvalidLog, details };
        violations.extend(self.deployment.coordinators.log_errors().into_iter().map(violation));
        violations
    }
}

/// Waits until the step's change has taken effect. `request` was subscribed before it started.
async fn change_applied(request: &mut watch::Receiver<Option<usize>>) {
    request.changed().await.unwrap();
    request.wait_for(Option::is_none).await.unwrap();
}
