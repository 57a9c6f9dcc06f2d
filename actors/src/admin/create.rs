//! Creates streams and groups (protocol: "Group lifecycle").
//!
//! Creation reserves each metadata key, provisions the shard streams and then activates the groups.
//! It is rolled back on failure. All groups of a stream must have the same shard count, so it runs
//! under the stream mutex.

use std::collections::BTreeSet;
use std::sync::Arc;

use rsc_core::Group;
use rsc_protocol::admin::{CreateGroupRequest, CreateStreamRequest, CreateStreamResponse, GroupResponse};
use rsc_protocol::names::check_stream_prefix;
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_store::MutexToken;

use crate::admin::reserve;
use crate::admin::reserve::Reservation;
use crate::error::CoordinatorError;
use crate::metrics;
use crate::runtime::timeout;
use crate::runtime::timeout::Progress;
use crate::services::Services;
use crate::storage::index::{IndexEntry, resolve};
use crate::storage::provision::{MutexKeepAlive, provision};
use crate::storage::stream_lock;

const MAX_REQUESTED_BY_BYTES: usize = 512;
/// Bounds the work of one request: each group is reserved and provisioned separately.
const MAX_GROUPS_PER_REQUEST: usize = 100;
const MAX_REASON_BYTES: usize = 1_024;

/// Rejects control characters in text that appears in logs and terminals.
fn check_text(field: &str, text: &str) -> Result<(), CoordinatorError> {
    // Callers report blank text with a more specific error.
    let is_blank = text.chars().all(char::is_whitespace);
    match text.chars().find(|character| character.is_control()) {
        Some(control) if !is_blank => Err(CoordinatorError::invalid(format!(
            "{field} contains a control character (U+{:04X}); use plain text on one line",
            u32::from(control)
        ))),
        _ => Ok(()),
    }
}

/// Validates `requestedBy` and a mandatory `reason`.
///
/// `action` completes the hint "state why ...", for example "the group is deleted".
///
/// # Errors
/// `INVALID_REQUEST`.
pub fn check_reason(requested_by: &str, reason: &str, action: &str) -> Result<(), CoordinatorError> {
    check_request(requested_by, Some(reason))?;
    if reason.chars().all(char::is_whitespace) {
        return Err(CoordinatorError::invalid(format!("reason is blank; state why {action}")));
    }
    Ok(())
}

/// Validates `requestedBy` and an optional `reason`.
///
/// # Errors
/// `INVALID_REQUEST`.
pub fn check_request(requested_by: &str, reason: Option<&str>) -> Result<(), CoordinatorError> {
    if requested_by.chars().all(char::is_whitespace) {
        return Err(CoordinatorError::invalid("requestedBy is blank; name the requester"));
    }
    if requested_by.len() > MAX_REQUESTED_BY_BYTES {
        let bytes = requested_by.len();
        return Err(CoordinatorError::invalid(format!(
            "requestedBy has {bytes} bytes: at most {MAX_REQUESTED_BY_BYTES} are allowed"
        )));
    }
    check_text("requestedBy", requested_by)?;
    check_text("reason", reason.unwrap_or_default())?;
    let reason_bytes = reason.map_or(0, str::len);
    if reason_bytes > MAX_REASON_BYTES {
        return Err(CoordinatorError::invalid(format!(
            "reason has {reason_bytes} bytes: at most {MAX_REASON_BYTES} are allowed"
        )));
    }
    Ok(())
}

fn check_shard_count(services: &Services, requested: Option<i64>) -> Result<Option<u32>, CoordinatorError> {
    let Some(requested) = requested else { return Ok(None) };
    let max = services.settings.max_shard_count;
    match u32::try_from(requested) {
        Ok(count) if (1..=max).contains(&count) => Ok(Some(count)),
        _ => Err(CoordinatorError::invalid(format!(
            "initialShardCount is {requested}: 1 to {max} are allowed"
        ))),
    }
}

/// A validated creation request.
#[derive(Debug)]
pub(crate) struct CreatePlan {
    prefix: String,
    groups: Vec<GroupKey>,
    shard_count: Option<u32>,
    /// The stream must not exist yet.
    new_stream: bool,
    requested_by: String,
    reason: Option<String>,
}

impl CreatePlan {
    /// Validates a request to create a stream and its initial groups.
    pub(crate) fn stream(
        services: &Services,
        prefix: &str,
        request: CreateStreamRequest,
    ) -> Result<Self, CoordinatorError> {
        check_stream_prefix(prefix).map_err(|error| CoordinatorError::invalid(error.to_string()))?;
        check_request(&request.requested_by, request.reason.as_deref())?;
        let shard_count = check_shard_count(services, request.initial_shard_count)?;
        let names = request.consumer_groups.unwrap_or_else(|| vec![prefix.to_owned()]);
        if names.is_empty() {
            let message = "consumerGroups is empty; name at least one group, or omit the field to create one named after the stream";
            return Err(CoordinatorError::invalid(message));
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
            let group = GroupKey::new(prefix, name.as_str())
                .map_err(|error| CoordinatorError::invalid(error.to_string()))?;
            if !seen.insert(name.clone()) {
                return Err(CoordinatorError::invalid(format!("consumerGroups names {name} twice")));
            }
            groups.push(group);
        }
        Ok(CreatePlan {
            prefix: prefix.to_owned(),
            groups,
            shard_count,
            new_stream: true,
            requested_by: request.requested_by,
            reason: request.reason,
        })
    }

    /// Validates a request to create one group.
    pub(crate) fn group(
        services: &Services,
        group: &GroupKey,
        request: CreateGroupRequest,
    ) -> Result<Self, CoordinatorError> {
        check_request(&request.requested_by, request.reason.as_deref())?;
        let shard_count = check_shard_count(services, request.initial_shard_count)?;
        Ok(CreatePlan {
            prefix: group.stream_prefix().to_owned(),
            groups: vec![group.clone()],
            shard_count,
            new_stream: false,
            requested_by: request.requested_by,
            reason: request.reason,
        })
    }
}

/// Executes `plan` in a task that continues if the caller disconnects.
pub(crate) async fn create(
    services: &Arc<Services>,
    plan: CreatePlan,
) -> Result<Vec<Group>, CoordinatorError> {
    let Some(running) = services.shutdown.enter() else { return Err(CoordinatorError::terminating()) };
    let (reply, answer) = tokio::sync::oneshot::channel();
    let task = Arc::clone(services);
    let in_doubt = timeout::creation(&plan.prefix, &plan.groups);
    let progress = Progress::new();
    let reported = progress.clone();
    services.arbiters.spawn(async move {
        let result = reported.of(lock_and_create(&task, &plan)).await;
        metrics::lifecycle("create", result.as_ref().map_or_else(metrics::error_outcome, |_| "done"));
        match &result {
            Ok(groups) => {
                let names: Vec<String> = groups.iter().map(|group| group.key.to_string()).collect();
                let shards = groups.first().map_or(0, |group| group.shard_count);
                tracing::info!(groups = ?names, shards, requested_by = plan.requested_by, reason = plan.reason, "created");
            }
            Err(error) => {
                let (prefix, requested_by, code) = (&plan.prefix, &plan.requested_by, error.code.as_str());
                match &error.in_doubt {
                    None => tracing::info!(prefix, requested_by, code, reason = error.message, "creation failed"),
                    Some(_) => {
                        tracing::warn!(prefix, requested_by, code, reason = error.text(), "outcome of creation unknown");
                    }
                }
            }
        }
        let _caller_gone = reply.send(result);
        drop(running);
    });
    timeout::answered(services.lease(), &progress, answer, Some(&in_doubt)).await
}

pub(crate) fn stream_response(prefix: &str, groups: &[Group]) -> CreateStreamResponse {
    CreateStreamResponse {
        stream_prefix: prefix.to_owned(),
        shard_count: groups.first().map_or(0, |group| group.shard_count),
        metadata_version: groups.iter().map(|group| group.metadata_version).max().unwrap_or(0),
        consumer_groups: groups.iter().map(|group| group.key.consumer_group().to_owned()).collect(),
    }
}

pub(crate) fn group_response(groups: &[Group]) -> Result<GroupResponse, CoordinatorError> {
    groups.first().map(Group::response).ok_or_else(CoordinatorError::internal)
}

async fn lock_and_create(
    services: &Arc<Services>,
    plan: &CreatePlan,
) -> Result<Vec<Group>, CoordinatorError> {
    let token = stream_lock::lock(services, &plan.prefix).await?;
    let result = create_locked(services, plan, &token).await;
    stream_lock::unlock(services, &plan.prefix, token).await;
    result
}

async fn create_locked(
    services: &Arc<Services>,
    plan: &CreatePlan,
    stream_token: &MutexToken,
) -> Result<Vec<Group>, CoordinatorError> {
    let shard_count = resolve_shard_count(services, plan).await?;
    let mut reservations: Vec<Reservation> = Vec::with_capacity(plan.groups.len());
    for group in &plan.groups {
        // The shard count is valid only while the stream mutex is still held.
        let result = match services.store.extend_stream_lock(&plan.prefix, stream_token).await {
            Ok(true) => reserve::reserve(services, group, shard_count).await,
            Ok(false) => Err(CoordinatorError::new(
                ErrorCode::MutexUnavailable,
                format!("the lock of stream {} was lost: try again", plan.prefix),
            )),
            Err(error) => {
                Err(CoordinatorError::store_logged(&error, "renew the lock of a stream", &plan.prefix))
            }
        };
        match result {
            Ok(reservation) => reservations.push(reservation),
            Err(error) => return Err(reserve::roll_back(services, reservations, error).await),
        }
    }
    let mutexes = MutexKeepAlive {
        stream: (&plan.prefix, stream_token),
        groups: reservations
            .iter()
            .map(|reservation| (reservation.group.key.clone(), reservation.token.clone()))
            .collect(),
    };
    let provisioned = mutexes.run(services, provision_all(services, &reservations)).await;
    if let Err(error) = provisioned {
        return Err(reserve::roll_back(services, reservations, error).await);
    }
    let mut created = Vec::with_capacity(reservations.len());
    let mut failed = None;
    for reservation in reservations {
        // No rollback from here on: the streams exist, so the group actor can finish the creation.
        match reserve::activate(services, reservation).await {
            Ok(group) => created.push(group),
            Err(error) => failed = Some(error),
        }
    }
    match failed {
        None => Ok(created),
        // Some of the other groups may have been created.
        Some(error) if plan.groups.len() > 1 => {
            Err(CoordinatorError { in_doubt: Some(timeout::creation(&plan.prefix, &plan.groups)), ..error })
        }
        Some(error) => Err(error),
    }
}

async fn provision_all(services: &Services, reservations: &[Reservation]) -> Result<(), CoordinatorError> {
    for reservation in reservations {
        provision(services, &reservation.group.key, &reservation.group.read_set().to_set()).await?;
        timeout::report_progress();
    }
    Ok(())
}

/// Returns the shard count of the stream's existing groups, else the requested count, else the
/// default.
///
/// Fails if an existing group prevents the creation.
async fn resolve_shard_count(services: &Services, plan: &CreatePlan) -> Result<u32, CoordinatorError> {
    let mut count = None;
    let failed = |error| CoordinatorError::store_logged(&error, "read a stream's groups", &plan.prefix);
    for candidates in stream_lock::candidates_for_stream(services, &plan.prefix).await.map_err(failed)? {
        let is_requested = candidates.iter().any(|group| plan.groups.contains(group));
        let entry = resolve(services, candidates).await.map_err(failed)?;
        timeout::report_progress();
        match entry {
            IndexEntry::Group { group, .. } if group.stream_prefix() != plan.prefix => {}
            IndexEntry::Group { group, loaded, .. } => {
                let found = required_shard_count(plan, &group, &loaded.group)?;
                if count.is_some_and(|count| count != found) {
                    let message = format!(
                        "the groups of stream {} have different shard counts after Redis lost writes and are being repaired; try again",
                        plan.prefix
                    );
                    return Err(CoordinatorError::new(ErrorCode::ActiveMigrationExists, message));
                }
                count = Some(found);
            }
            IndexEntry::Deleted { .. } | IndexEntry::InvalidKey => {}
            // Reserving the key reports the problem.
            IndexEntry::Missing { .. } | IndexEntry::Corrupt { .. } if is_requested => {}
            IndexEntry::Missing { candidates } => {
                let other = candidates.into_iter().find(|group| group.stream_prefix() == plan.prefix);
                return Err(
                    other.map_or_else(CoordinatorError::internal, |group| CoordinatorError::missing(&group))
                );
            }
            IndexEntry::Corrupt { group, cause: action } => {
                return Err(CoordinatorError::corrupt(&group, &action));
            }
        }
    }
    let default = services.settings.default_shard_count;
    Ok(count.or(plan.shard_count).unwrap_or(default))
}

/// Returns the shard count of `existing`, or the reason why it conflicts with `plan`.
fn required_shard_count(
    plan: &CreatePlan,
    group: &GroupKey,
    existing: &Group,
) -> Result<u32, CoordinatorError> {
    let reject = |code, message| Err(CoordinatorError::new(code, message));
    if plan.new_stream {
        let message = format!("stream {} already exists with group {group}", plan.prefix);
        return reject(ErrorCode::StreamPrefixAlreadyExists, message);
    }
    if plan.groups.contains(group) {
        return reject(ErrorCode::GroupAlreadyExists, format!("group {group} already exists"));
    }
    if let Some(migration) = &existing.active_resharding_id {
        let message =
            format!("migration {migration} of stream {} is running; wait for it to finish", plan.prefix);
        return reject(ErrorCode::ActiveMigrationExists, message);
    }
    if existing.metadata_correction.is_some() {
        let message = format!("the metadata of group {group} is being corrected; try again later");
        return reject(ErrorCode::MetadataSyncInProgress, message);
    }
    if let Some(requested) = plan.shard_count
        && requested != existing.shard_count
    {
        let message = format!(
            "stream {} has {}, but initialShardCount is {requested}; omit initialShardCount to use the stream's count",
            plan.prefix,
            rsc_protocol::pluralize(existing.shard_count, "shard")
        );
        return reject(ErrorCode::ShardCountMismatch, message);
    }
    Ok(existing.shard_count)
}
