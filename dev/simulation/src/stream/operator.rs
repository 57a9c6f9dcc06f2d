//! Simulated operator requests: scale, roll back, seek and create a group.

use std::collections::VecDeque;

use rsc_group_core::resize::{self, Action, Plan};
use rsc_group_core::{
    Command, ControlChange, Group, KeyOrder, Layouts, Migration, MigrationSpec, MigrationStep, ShardSet,
};
use rsc_protocol::Timestamp;
use rsc_protocol::controls::{Position, Seek};
use rsc_protocol::resize::{MigrationState, Retire, RollbackNote};

use super::coordinators::Sender;
use super::fences::entry_id;
use super::plan::StreamModelMutant;
use super::world::{Event, GROUPS, MAX_SHARDS, StreamWorld};
use crate::common::actor::ActorWorld;

#[derive(Clone, Debug)]
pub(crate) enum Request {
    Scale {
        target: u32,
        retire: Retire,
        /// The earliest finish time, in milliseconds from now.
        deprecated_after: Option<i64>,
    },
    Rollback,
    /// Creates the last group in [`GROUPS`].
    CreateGroup,
}

pub(crate) fn rollback_note(now: i64) -> RollbackNote {
    RollbackNote {
        requested_by: "operator".to_owned(),
        reason: "simulated".to_owned(),
        requested_at: Timestamp::from_millis(now),
    }
}

pub(crate) fn migration_id(actions: &VecDeque<Action>) -> String {
    actions
        .iter()
        .find_map(|actions| match actions {
            Action::Step { resharding_id, .. } => Some(resharding_id.clone()),
            _ => None,
        })
        .unwrap_or_default()
}

impl StreamWorld {
    /// Sends a random request to a random coordinator and schedules the next one.
    pub(crate) fn operate(&mut self) {
        if !self.faults_enabled {
            return;
        }
        if self.rng.chance(0.15) {
            self.request_seek();
        }
        let request = match self.rng.between(0, 20) {
            0..=1 => Request::Rollback,
            5 if !self.groups[GROUPS.len() - 1].exists => Request::CreateGroup,
            _ => {
                let target = u32::try_from(self.rng.between(0, MAX_SHARDS.into())).unwrap_or(0);
                let deletes = self.params.has_static_producer || self.rng.chance(0.5);
                let retire = if deletes { Retire::Delete } else { Retire::Keep };
                let latest = self.params.timing.lease * 2;
                let deprecated_after = self.rng.chance(0.15).then(|| self.rng.between(1, latest));
                Request::Scale { target, retire, deprecated_after }
            }
        };
        let creates = matches!(request, Request::Scale { .. }) && self.rng.chance(0.25);
        self.request(request);
        if creates {
            // Race a group creation against the migration.
            let soon = self.now + self.rng.between(0, 200);
            self.schedule(soon, Event::CreateGroup);
        }
        let pause = self.rng.between(1, 2 * self.params.timing.lease);
        self.schedule(self.now + pause, Event::Operate);
    }

    /// Scales to the maximum, which recreates recently deleted shards.
    pub(crate) fn scale_out(&mut self) {
        if self.faults_enabled {
            self.request(Request::Scale {
                target: MAX_SHARDS,
                retire: Retire::Delete,
                deprecated_after: None,
            });
        }
    }

    /// Seeks all shards of a group to the start, or to a random time in the past.
    fn request_seek(&mut self) {
        let group = self.rng.below(GROUPS.len());
        let index = self.rng.below(self.coordinators.len());
        let Some(stored) = self.groups[group].redis.stored.clone() else { return };
        if stored.group.provisioning_pending {
            return;
        }
        let id = self.rng.between(0, self.streams.last_id.cast_signed()).cast_unsigned();
        let to = if self.rng.chance(0.5) { Position::Earliest } else { Position::Id(entry_id(id)) };
        let cursor = to.cursor(entry_id(self.streams.last_id));
        let shards = self.seekable_shards(group, &stored.group).minus(stored.group.shards_being_deleted());
        let cursors = shards.iter().map(|shard| (shard, cursor)).collect();
        self.log(|world| {
            format!("operator request to coordinator {index}: seek {} to {to}", world.name(group))
        });
        let seek =
            Seek { seek_id: format!("s{}", self.rpc_count), to, cursors, moved_at: None, cancelled: false };
        let command = Command::Control(Box::new(ControlChange::StartSeek(seek)));
        self.submit(self.actor_id(index, group), Sender::Detached, command);
    }

    /// Returns the group's read set, and the removed shards that still have the group.
    pub(crate) fn seekable_shards(&self, group: usize, stored: &Group) -> ShardSet {
        let kept = self.streams.kept_shards(std::slice::from_ref(stored), stored.shard_count);
        kept.iter()
            .filter(|shard| self.streams.has_group(*shard, group))
            .chain(stored.read_set().iter())
            .collect()
    }

    /// Returns the state of a group that is added to `others`, of which `first` is one.
    pub(crate) fn new_ordering(&self, first: &Group, others: &[Group]) -> KeyOrder {
        let states = others.iter().map(|group| &group.ordering);
        let newest = states.max_by_key(|ordering| ordering.layout.epoch).unwrap_or(&first.ordering);
        let replaying = self.streams.kept_shards(others, newest.layout.shard_count);
        let first_epoch = newest.first_epoch;
        let earlier_layouts = newest.earlier_layouts.clone();
        KeyOrder {
            earlier_layouts,
            watermark: first_epoch,
            first_epoch,
            replaying,
            ..KeyOrder::starting_at(newest.layout)
        }
    }

    fn request(&mut self, request: Request) {
        let index = self.rng.below(self.coordinators.len());
        if self.coordinators[index].alive {
            self.log(|_| format!("operator request to coordinator {index}: {request:?}"));
            self.coordinators[index].driver.requests.push_back(request);
            if matches!(self.coordinators[index].driver.phase, super::driver::Phase::Idle) {
                self.schedule_drive(index, 1);
            }
        }
    }

    pub(crate) fn request_group(&mut self) {
        let group = GROUPS.len() - 1;
        if !self.faults_enabled || self.groups[group].exists {
            return;
        }
        if self.plan.has_mutant(StreamModelMutant::GroupCreatedDuringMigration)
            && let Some(first) = self.groups[0].redis.stored.clone()
        {
            let count = first.group.shard_count;
            self.log(|_| "a group is created without checking for migrations".to_owned());
            self.create_group(
                group,
                count,
                self.new_ordering(&first.group, std::slice::from_ref(&first.group)),
                None,
            );
            (0..count).for_each(|shard| self.streams.create_group(shard, group));
            let index = self.rng.below(self.coordinators.len());
            self.submit(self.actor_id(index, group), Sender::Detached, Command::Provisioned);
        } else {
            self.request(Request::CreateGroup);
        }
    }

    /// Returns the actions for a request, or the reason it is rejected.
    pub(crate) fn plan_request(
        &mut self,
        request: &Request,
        groups: &[Group],
        now: i64,
        next: &Plan,
    ) -> Result<Vec<Action>, &'static str> {
        let running = groups.iter().filter_map(Group::active_migration);
        let running =
            running.max_by_key(|migration| (migration.created_at, migration.resharding_id.as_str()));
        let in_correction = groups.iter().any(|group| group.metadata_correction.is_some());
        match request {
            &Request::Scale { target, retire, deprecated_after } => {
                let Some(first) = groups.first() else { return Err("there is no group") };
                let is_replaced = next.actions.iter().all(|action| matches!(action, Action::CheckDrained(_)))
                    && resize::can_replace_migration(
                        groups,
                        Timestamp::from_millis(now),
                        &self.params.timing.core,
                    );
                if let Some(running) = running.filter(|_| !is_replaced) {
                    let same = running.to_shard_count == target && !running.state.is_rollback();
                    return if same { Ok(next.actions.clone()) } else { Err("another migration is running") };
                }
                if in_correction {
                    return Err("a metadata correction is running");
                }
                if !next.is_settled() && !is_replaced {
                    return Err("the groups' shard counts are being reconciled");
                }
                if groups.iter().any(|group| group.unmoved_seek().is_some()) {
                    return Err("a seek is running");
                }
                if groups.iter().any(|group| group.provisioning_pending) {
                    return Err("a group is being created");
                }
                if first.shard_count == target {
                    return Err("the count is unchanged");
                }
                self.counts.scales += 1;
                self.counts.replaced += u64::from(is_replaced);
                let epoch = resize::next_epoch(
                    groups,
                    &self.streams.fences(&[0].into()),
                    Timestamp::from_millis(now),
                );
                let layouts = Layouts::new(first.shard_count, target, epoch);
                let spec = MigrationSpec {
                    resharding_id: format!("m{}", self.rpc_count),
                    from_shard_count: first.shard_count,
                    to_shard_count: target,
                    created_at: resize::creation_time(groups, Timestamp::from_millis(now)),
                    requested_by: "operator".to_owned(),
                    reason: "simulated".to_owned(),
                    deprecated_after: deprecated_after.map(|after| Timestamp::from_millis(now + after)),
                    retire,
                    repairs: false,
                    layouts,
                };
                let prepare = |group: &Group| Action::Step {
                    group: group.key.clone(),
                    resharding_id: spec.resharding_id.clone(),
                    step: MigrationStep::prepare(&spec, groups, false),
                };
                Ok(groups.iter().map(prepare).collect())
            }
            Request::Rollback => {
                let Some(running) = running else { return Err("no migration is running") };
                if in_correction {
                    return Err("a metadata correction is running");
                }
                if self.params.has_static_producer && running.state == MigrationState::Preparing {
                    // The prepared shards would remain, and the static producer could write to
                    // them.
                    return Err("unsafe with a static producer");
                }
                let id = running.resharding_id.clone();
                let max_count = running.from_shard_count.max(running.to_shard_count);
                let migrations = || groups.iter().filter_map(|group| Some((group, group.migration(&id)?)));
                let too_far = |migration: &Migration| {
                    migration.state == MigrationState::Deprecated || migration.deleting || migration.repairs
                };
                if migrations().any(|(_, migration)| too_far(migration)) {
                    return Err("too late to roll back");
                }
                if migrations().any(|(_, migration)| migration.state.is_rollback()) {
                    return Ok(next.actions.clone());
                }
                let was_activated = migrations().any(|(_, migration)| migration.activated_at.is_some());
                let Some((first, _)) = migrations().next() else { return Err("no migration is running") };
                let step = MigrationStep::Rollback {
                    note: Box::new(rollback_note(now)),
                    published: was_activated,
                    catch_up: false,
                };
                let step = Action::Step { group: first.key.clone(), resharding_id: id.clone(), step };
                let create = Action::Provision { group: first.key.clone(), shards: (0..max_count).collect() };
                Ok(if was_activated { vec![create, step] } else { vec![step] })
            }
            Request::CreateGroup => {
                let is_free = match resize::migration_to_join(groups) {
                    Ok(Some(_)) => !in_correction,
                    Ok(None) => next.is_settled(),
                    Err(_) => false,
                };
                let group = GROUPS.len() - 1;
                if self.groups[group].exists || !is_free {
                    return Err("the shard count is changing, or keys are being deleted");
                }
                if groups.is_empty() { Err("there is no group") } else { Ok(Vec::new()) }
            }
        }
    }
}
