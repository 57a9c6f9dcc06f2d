//! Creates streams and groups (protocol: "Group lifecycle").
//!
//! Creation reserves each metadata key, provisions the shard streams and then activates the groups.
//! It is rolled back on failure. All groups of a stream must have the same shard count, so it runs
//! under the stream mutex. A dry run takes the same path, and stops before the first write.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rsc_actors::Request;
use rsc_actors::error::{Absence, CoordinatorError, InDoubt, Result};
use rsc_actors::storage::catalog::Catalog;
use rsc_actors::storage::index::{IndexEntry, resolve};
use rsc_actors::storage::provision::{check_provision, denied, provision};
use rsc_actors::storage::{Storage, seek};
use rsc_group_core::resize::{migration_to_join, next_epoch};
use rsc_group_core::{Command, Group, KeyOrder, Migration, ShardSet, check_timing};
use rsc_protocol::admin::{CreateGroupRequest, CreateStreamRequest};
use rsc_protocol::controls::{Controls, Position, Seek};
use rsc_protocol::keys::shard_key;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::names::{check_stream_prefix, check_unpadded};
use rsc_protocol::ordering::ShardLayout;
use rsc_protocol::streams::Retention;
use rsc_protocol::{ErrorCode, GroupKey, NameError};
use rsc_store::{MutexToken, ReadResult, StoreError, StreamSettings, report_progress};

use super::controls::check_limits;
use super::reserve::{self, Reservation, Template};
use super::{GroupAdmin, default_retention, durability, former_count, isolation, seek_plan};
use crate::admin::validate::check_request;
use crate::health::blocked;
use crate::metrics;
use crate::stream::groups::known_candidates;
use crate::stream::stream_lock::{self, MutexKeepAlive};
use crate::stream::{absent_groups, layouts};

/// Bounds the work of one request: each group is reserved and provisioned separately.
const MAX_GROUPS_PER_REQUEST: usize = 100;

fn check_shard_count(storage: &Storage, requested: Option<i64>) -> Result<Option<u32>> {
    let Some(requested) = requested else { return Ok(None) };
    let max = storage.settings.max_shard_count;
    match u32::try_from(requested) {
        Ok(count) if (1..=max).contains(&count) => Ok(Some(count)),
        _ => Err(CoordinatorError::invalid(format!(
            "initialShardCount is {requested}: 1 to {max} are allowed"
        ))),
    }
}

fn own_timing(storage: &Storage, lease_ms: Option<u64>, timeout_ms: Option<u64>) -> Result<Controls> {
    check_limits(&storage.settings, lease_ms, timeout_ms)?;
    let controls =
        Controls { member_lease_ttl_ms: lease_ms, rebalance_timeout_ms: timeout_ms, ..Controls::default() };
    check_timing(&controls, &storage.settings.timing).map_err(CoordinatorError::from_validation)?;
    Ok(controls)
}

/// A validated creation request.
#[derive(Debug)]
pub(crate) struct CreatePlan {
    prefix: String,
    groups: Vec<GroupKey>,
    shard_count: Option<u32>,
    timing: Controls,
    start_position: Option<Position>,
    /// The stream must not exist yet.
    new_stream: bool,
    requested_by: String,
    reason: Option<String>,
    dry_run: bool,
}

impl CreatePlan {
    /// Validates a request to create a stream and its initial groups.
    pub(crate) fn stream(
        storage: &Storage,
        prefix: &str,
        request: CreateStreamRequest,
        start_position: Option<Position>,
    ) -> Result<Self> {
        check_stream_prefix(prefix).map_err(CoordinatorError::from_validation)?;
        check_request(&request.requested_by, request.reason.as_deref())?;
        let shard_count = check_shard_count(storage, request.initial_shard_count)?;
        let names = request.consumer_groups.unwrap_or_else(|| vec![prefix.to_owned()]);
        if names.is_empty() {
            let hint = "name at least one group, or omit the field to create one named after the stream";
            return Err(CoordinatorError::invalid("consumerGroups is empty").with_hint(hint));
        }
        if names.len() > MAX_GROUPS_PER_REQUEST {
            let requested = names.len();
            return Err(CoordinatorError::invalid(format!(
                "consumerGroups names {requested} groups: at most {MAX_GROUPS_PER_REQUEST} are allowed in one request"
            )));
        }
        let mut seen = BTreeSet::new();
        let mut groups = Vec::with_capacity(names.len());
        for name in names {
            let group = GroupKey::new(prefix, name.as_str()).map_err(CoordinatorError::from_validation)?;
            group.check_addressable().map_err(CoordinatorError::from_validation)?;
            if !seen.insert(name.clone()) {
                return Err(CoordinatorError::invalid(format!("consumerGroups names {name} twice")));
            }
            groups.push(group);
        }
        Ok(CreatePlan {
            prefix: prefix.to_owned(),
            groups,
            shard_count,
            timing: own_timing(storage, request.member_lease_ttl_ms, request.rebalance_timeout_ms)?,
            start_position,
            new_stream: true,
            requested_by: request.requested_by,
            reason: request.reason,
            dry_run: request.dry_run,
        })
    }

    /// Validates a request to create one group.
    pub(crate) fn group(
        storage: &Storage,
        group: &GroupKey,
        request: CreateGroupRequest,
        start_position: Option<Position>,
    ) -> Result<Self> {
        group.check_addressable().map_err(CoordinatorError::from_validation)?;
        check_request(&request.requested_by, request.reason.as_deref())?;
        let shard_count = check_shard_count(storage, request.initial_shard_count)?;
        Ok(CreatePlan {
            prefix: group.stream_prefix().to_owned(),
            groups: vec![group.clone()],
            shard_count,
            timing: own_timing(storage, request.member_lease_ttl_ms, request.rebalance_timeout_ms)?,
            start_position,
            new_stream: false,
            requested_by: request.requested_by,
            reason: request.reason,
            dry_run: request.dry_run,
        })
    }
}

/// The result of a creation.
pub(crate) struct Created {
    pub(crate) groups: Vec<Group>,
    /// Whether the stream had no group before.
    pub(crate) are_first_groups: bool,
    /// The stream's retention, unless the store has no messages.
    pub(crate) retention: Option<Retention>,
}

/// Executes `plan` in a task that continues if the caller disconnects.
pub(crate) async fn create(admin: &Arc<GroupAdmin>, plan: CreatePlan) -> Result<Created> {
    let task_admin = Arc::clone(admin);
    let in_doubt = if plan.dry_run { None } else { InDoubt::creation(&plan.groups) };
    let operation = async move {
        let result =
            task_admin.locks.locked(&plan.prefix, |token| create_locked(&task_admin, &plan, token)).await;
        if plan.dry_run {
            return result;
        }
        let CreatePlan { prefix, requested_by, reason, .. } = &plan;
        metrics::admin_operation("create", &result);
        match &result {
            Ok(Created { groups, .. }) => {
                let names: Vec<String> = groups.iter().map(|group| group.key.to_string()).collect();
                let shards = groups.first().map_or(0, |group| group.shard_count);
                tracing::info!(groups = ?names, shards, requested_by, reason, "created");
            }
            Err(error) => error.log_admin_failure("create", prefix, requested_by),
        }
        result
    };
    admin.tasks.run_detached(in_doubt, operation).await
}

async fn create_locked(admin: &GroupAdmin, plan: &CreatePlan, stream_token: MutexToken) -> Result<Created> {
    let failed = |error| CoordinatorError::store_logged(&error, "access a stream's settings", &plan.prefix);
    let (stored, others) = tokio::join!(
        admin.storage.store.stream_settings(&plan.prefix),
        existing_groups(&admin.catalog, plan)
    );
    let stored = match stored {
        Ok(stored) => stored,
        // Retention and deletion cannot run either while the key has another type.
        Err(StoreError::Rejected(error)) if error.code == "WRONGTYPE" => Some(StreamSettings::default()),
        // A deployment that repeats its creation must still learn that the group exists.
        Err(error) => return Err(others.err().unwrap_or_else(|| failed(error))),
    };
    let mut settings = stored.clone().unwrap_or_default();
    if settings.deletion.is_some() {
        return Err(CoordinatorError::deleting(&plan.prefix));
    }
    let others = others?;
    let migration = migration_to_join(&others).map_err(|phase| {
        let message = format!("stream {} cannot gain a group while {phase}", plan.prefix);
        CoordinatorError::new(ErrorCode::ActiveMigrationExists, message).with_retry_hint()
    })?;
    let shard_count = match others.first() {
        Some(other) => other.shard_count,
        None => Box::pin(check_first_groups(&admin.storage, plan)).await?,
    };
    let is_new_stream = async {
        let has_no_settings = stored.as_ref().is_none_or(|stored| stored.only_pending);
        Ok::<_, CoordinatorError>(
            others.is_empty()
                && has_no_settings
                && default_retention::has_only_new_keys(&admin.storage, &plan.groups, shard_count).await?,
        )
    };
    let (ordering, is_new_stream) =
        tokio::join!(Box::pin(initial_ordering(&admin.storage, plan, &others, shard_count)), is_new_stream);
    let ordering = ordering?;
    let is_new_stream = is_new_stream?;
    // A store without messages keeps nothing of a stream but its groups.
    let is_new_prefix = is_new_stream || (others.is_empty() && admin.storage.store.message_store().is_none());
    check_new_names(plan, is_new_prefix).map_err(CoordinatorError::from_validation)?;
    let seek = initial_seek(&admin.storage, plan, shard_count, &ordering, migration.as_ref()).await?;
    let controls = Controls { seek, ..plan.timing.clone() };
    let template = Template { shard_count, controls, ordering, migration };
    if is_new_stream {
        settings = settings.with_retention(Retention::OF_NEW_STREAM);
    }
    let retention = admin.storage.store.message_store().map(|_| settings.retention());
    let are_first_groups = others.is_empty();
    if plan.dry_run {
        return Ok(Created {
            groups: preview(admin, plan, &template, &others).await?,
            are_first_groups,
            retention,
        });
    }
    if settings.retention_window_ms.is_some() {
        // A running retention pass has already read the index, and finds the new groups here.
        let keys = others.iter().map(|group| &group.key).chain(&plan.groups);
        settings.groups = keys.map(|key| key.consumer_group().to_owned()).collect();
        stream_lock::renew(&admin.storage, &plan.prefix, &stream_token).await?;
        admin.storage.store.set_stream_settings(&plan.prefix, Some(&settings)).await.map_err(failed)?;
    }
    let reservations = match reserve_and_provision(admin, plan, &stream_token, &template, &others).await {
        Ok(reservations) => reservations,
        Err(error) => {
            if is_new_stream && error.in_doubt().is_none() {
                restore_settings(&admin.storage, &plan.prefix, &stream_token, stored.as_ref()).await;
            }
            return Err(error);
        }
    };
    Ok(Created { groups: activate_all(admin, plan, reservations).await?, are_first_groups, retention })
}

/// Checks that a stream without groups may get those of `plan`, and returns their shard count.
async fn check_first_groups(storage: &Storage, plan: &CreatePlan) -> Result<u32> {
    let group = plan.groups.first().ok_or_else(CoordinatorError::internal)?;
    let shard_count = former_count::shard_count_of_first(storage, group, plan.shard_count).await?;
    isolation::ensure_isolated(storage, group, shard_count).await?;
    durability::ensure_durable(storage, group, shard_count).await?;
    Ok(shard_count)
}

/// Checks only the names that `plan` adds, so that an existing stream with any name can gain a group.
fn check_new_names(plan: &CreatePlan, is_new_prefix: bool) -> std::result::Result<(), NameError> {
    if is_new_prefix {
        check_unpadded("streamPrefix", &plan.prefix)?;
    }
    plan.groups.iter().try_for_each(|group| check_unpadded("consumerGroup", group.consumer_group()))
}

/// Takes default retention back from a stream that was not created. If this fails, the stream is
/// listed without groups until it is created or deleted.
async fn restore_settings(
    storage: &Storage,
    prefix: &str,
    token: &MutexToken,
    before: Option<&StreamSettings>,
) {
    if stream_lock::renew(storage, prefix, token).await.is_ok()
        && let Err(error) = storage.store.set_stream_settings(prefix, before).await
    {
        tracing::warn!(prefix, %error, "failed to remove the settings of a stream that was not created");
    }
}

/// Reserves the metadata keys and creates the shards. Rolls back on failure.
async fn reserve_and_provision(
    admin: &GroupAdmin,
    plan: &CreatePlan,
    stream_token: &MutexToken,
    template: &Template,
    others: &[Group],
) -> Result<Vec<Reservation>> {
    let mut reservations: Vec<Reservation> = Vec::with_capacity(plan.groups.len());
    for group in &plan.groups {
        // The shard count is valid only while the stream mutex is still held.
        let result = match stream_lock::renew(&admin.storage, &plan.prefix, stream_token).await {
            Ok(()) => reserve::reserve(admin, group, template, others).await,
            Err(error) => Err(error),
        };
        match result {
            Ok(reservation) => reservations.push(reservation),
            Err(error) => return Err(reserve::roll_back(admin, reservations, error).await),
        }
    }
    let mutexes = MutexKeepAlive {
        stream: (&plan.prefix, stream_token),
        groups: reservations
            .iter()
            .map(|reservation| (reservation.group.key.clone(), reservation.token.clone()))
            .collect(),
    };
    let provisioned = mutexes.run(&admin.storage, provision_all(&admin.storage, &reservations, others)).await;
    if let Err(error) = provisioned {
        return Err(reserve::roll_back(admin, reservations, error).await);
    }
    Ok(reservations)
}

/// Admits members to the reserved groups, whose streams exist.
async fn activate_all(
    admin: &GroupAdmin,
    plan: &CreatePlan,
    reservations: Vec<Reservation>,
) -> Result<Vec<Group>> {
    let mut created = Vec::with_capacity(reservations.len());
    let mut failed = None;
    for reservation in reservations {
        // No rollback from here on: the streams exist, so the group actor can finish the creation.
        match reserve::activate(admin, reservation).await {
            Ok(group) => created.push(group),
            Err(error) => failed = Some(error),
        }
    }
    for group in &created {
        move_to_start_position(admin, group).await;
    }
    match failed {
        None => Ok(created),
        // Some of the other groups may have been created.
        Some(error) if plan.groups.len() > 1 => Err(error.with_in_doubt(InDoubt::creation(&plan.groups))),
        Some(error) => Err(error),
    }
}

/// Returns the seek that moves the new groups to the requested start position, if there is one.
async fn initial_seek(
    storage: &Storage,
    plan: &CreatePlan,
    shard_count: u32,
    ordering: &KeyOrder,
    migration: Option<&Migration>,
) -> Result<Option<Seek>> {
    let (Some(position), Some(first_group)) = (plan.start_position, plan.groups.first()) else {
        return Ok(None);
    };
    let mut shards = ShardSet::from(0..shard_count);
    shards.extend(ordering.replaying.iter());
    shards.extend(migration.iter().flat_map(|migration| migration.draining().iter()));
    let mut seek = seek_plan::unresolved(position, &shards);
    let streams = seek_plan::resolve(storage, first_group, &mut seek).await?;
    for group in &plan.groups {
        check_no_read_position(storage, group, &streams).await?;
        report_progress();
    }
    Ok(Some(seek))
}

/// Returns the groups that would be created, or the error of the first write that would fail.
async fn preview(
    admin: &GroupAdmin,
    plan: &CreatePlan,
    template: &Template,
    others: &[Group],
) -> Result<Vec<Group>> {
    let mut groups = Vec::with_capacity(plan.groups.len());
    for key in &plan.groups {
        groups.push(reserve::preview(admin, key, template, others).await?);
        report_progress();
    }
    blocked::ensure_free_memory(&admin.health).await?;
    // The groups share their shards, so one check covers all of them.
    if let Some(first) = groups.first() {
        check_provision(&admin.storage, &first.key, &first.read_set().to_set()).await?;
    }
    Ok(groups)
}

/// Returns a new group's layout and watermark (protocol: "Key order").
async fn initial_ordering(
    storage: &Storage,
    plan: &CreatePlan,
    others: &[Group],
    shard_count: u32,
) -> Result<KeyOrder> {
    let prefix = &plan.prefix;
    let existing = others.iter().map(|group| group.ordering.layout).max_by_key(|layout| layout.epoch);
    let epochs = async {
        match existing {
            Some(layout) => {
                Ok((layout, others.iter().map(|group| group.ordering.first_epoch).min().unwrap_or(0)))
            }
            None => first_layout(storage, plan, shard_count).await,
        }
    };
    let (epochs, replaying) =
        tokio::join!(epochs, layouts::replayable_shards(storage, prefix, others, shard_count));
    let (layout, first_epoch) = epochs?;
    let replaying = replaying?;
    let histories = others.iter().map(|group| &group.ordering.earlier_layouts);
    let earlier_layouts = histories.max_by_key(|history| history.len()).cloned().unwrap_or_default();
    Ok(KeyOrder {
        earlier_layouts,
        watermark: first_epoch,
        first_epoch,
        replaying,
        ..KeyOrder::starting_at(layout)
    })
}

/// Returns the layout of a stream that has no groups, and the epoch at which a new group starts.
async fn first_layout(storage: &Storage, plan: &CreatePlan, shard_count: u32) -> Result<(ShardLayout, u64)> {
    let prefix = &plan.prefix;
    let fences = match storage.store.message_store() {
        Some(messages) => messages.fences(prefix, &ShardSet::from(0..shard_count), None, None).await,
        // No earlier stream can have left a fence.
        None => Ok(BTreeMap::new()),
    };
    let fences = fences.map_err(|cause| match plan.groups.first() {
        Some(group) if cause.is_permission_denied() => denied(storage, group, &cause),
        _ => CoordinatorError::store_logged(&cause, "read a shard fence", prefix),
    })?;
    let epoch = next_epoch(&[], &fences, storage.redis_time(prefix).await?);
    // Shard fences that outlived the stream's groups still order its messages.
    let has_history = fences.values().any(|fence| fence.layout.is_some());
    let layout = ShardLayout { epoch, shard_count, previous_shard_count: shard_count };
    Ok((layout, if has_history { 0 } else { epoch }))
}

/// Rejects a start position that would move the cursor of an existing Redis consumer group.
///
/// A creation that was rolled back leaves consumer groups at ID 0, which must not block its retry.
/// Those have a backlog of their own only if a tombstone shows that the group has existed.
async fn check_no_read_position(storage: &Storage, group: &GroupKey, streams: &seek::Streams) -> Result<()> {
    let failed = |error| CoordinatorError::store_logged(&error, "create a group", &group.hash_tag());
    let was_deleted = matches!(
        storage.store.read(group).await.map_err(failed)?,
        ReadResult::Missing { tombstone: Some(tombstone), .. }
            if tombstone.belongs_to(group) && Absence::of(&tombstone) == Absence::Deleted
    );
    let prefix = group.stream_prefix();
    let name = group.consumer_group();
    for (shard, stream) in streams {
        let existing = stream.groups.iter().find(|view| view.consumer_group == name);
        if existing.is_some_and(|view| view.cursor > EntryId::MIN || (was_deleted && stream.length > 0)) {
            let key = shard_key(prefix, *shard);
            let message =
                format!("startPosition is not allowed: Redis already has consumer group {name} on {key}");
            return Err(CoordinatorError::invalid(message)
                .with_hint("create the group without a start position, then use rsc seek"));
        }
    }
    Ok(())
}

/// Moves a new group's cursors before the response. If this fails, its actor does it.
async fn move_to_start_position(admin: &GroupAdmin, group: &Group) {
    if let Some(start) = group.ready_seek()
        && let Ok(Some(moved)) = seek::advance(&admin.storage, &group.key, start.clone()).await
    {
        let _ = admin.actors.submit(&group.key, Request::Command(Command::Control(Box::new(moved)))).await;
    } else if group.controls.seek.is_some() {
        admin.catalog.registry.request_tick(&group.key);
    }
}

async fn provision_all(storage: &Storage, reservations: &[Reservation], others: &[Group]) -> Result<()> {
    for (position, Reservation { group, .. }) in reservations.iter().enumerate() {
        // The groups share their shards, so the first one raises all shard fences.
        let layout = (position == 0).then_some(group.ordering.layout);
        provision(storage, &group.key, &group.read_set().to_set(), layout).await?;
        report_progress();
    }
    // Only the stream's first groups choose its shard count, which can be higher than it once was.
    let Some(Reservation { group, .. }) = reservations.first().filter(|_| others.is_empty()) else {
        return Ok(());
    };
    let names: Vec<String> =
        reservations.iter().map(|reservation| reservation.group.key.consumer_group().to_owned()).collect();
    let shards = ShardSet::from(0..group.shard_count);
    absent_groups::extend_deleted(storage, group.key.stream_prefix(), &names, &shards).await
}

/// Returns the stream's existing groups, which all have the same shard count.
///
/// Fails if an existing group prevents the creation.
async fn existing_groups(catalog: &Catalog, plan: &CreatePlan) -> Result<Vec<Group>> {
    let mut existing: Vec<Group> = Vec::new();
    let failed = |error| CoordinatorError::store_logged(&error, "read a stream's groups", &plan.prefix);
    for candidates in known_candidates(catalog, &plan.prefix).await.map_err(failed)? {
        let is_requested = candidates.iter().any(|group| plan.groups.contains(group));
        let entry = resolve(&catalog.storage, candidates).await.map_err(failed)?;
        report_progress();
        // Reserving the key reports the problem.
        if is_requested && matches!(entry, IndexEntry::Missing { .. } | IndexEntry::Corrupt { .. }) {
            continue;
        }
        let Some(group) = entry.into_group_of(&plan.prefix)? else { continue };
        check_compatible(plan, &group)?;
        if existing.first().is_some_and(|first| first.shard_count != group.shard_count) {
            let message = format!(
                "the groups of stream {} have different shard counts and are being repaired",
                plan.prefix
            );
            return Err(CoordinatorError::new(ErrorCode::ActiveMigrationExists, message).with_retry_hint());
        }
        existing.push(group);
    }
    Ok(existing)
}

/// Fails if `existing` conflicts with `plan`.
fn check_compatible(plan: &CreatePlan, existing: &Group) -> Result<()> {
    let group = &existing.key;
    if plan.new_stream {
        let message = format!("stream {} already exists with group {group}", plan.prefix);
        return Err(CoordinatorError::new(ErrorCode::StreamPrefixAlreadyExists, message));
    }
    if plan.groups.contains(group) {
        return Err(CoordinatorError::already_exists(group));
    }
    if existing.metadata_correction.is_some() {
        return Err(CoordinatorError::in_correction(group));
    }
    if let Some(requested) = plan.shard_count
        && requested != existing.shard_count
    {
        let message = format!(
            "stream {} has {}, but initialShardCount is {requested}",
            plan.prefix,
            rsc_protocol::pluralize(existing.shard_count, "shard")
        );
        return Err(CoordinatorError::new(ErrorCode::ShardCountMismatch, message)
            .with_hint("omit initialShardCount (--shards) to use the stream's count"));
    }
    Ok(())
}
