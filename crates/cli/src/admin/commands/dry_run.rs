//! Client-side `--dry-run` for `create`, `delete`, `rollback` and `evict`.
//!
//! These endpoints have no dry-run mode, so the outcome is predicted from the monitoring API.

use std::collections::BTreeSet;

use rsc_protocol::admin::GroupResponse;
use rsc_protocol::auth::SessionResponse;
use rsc_protocol::diagnostics::{Assignments, Members, Reason};
use rsc_protocol::instance::{Compatibility, Health};
use rsc_protocol::keys::candidates;
use rsc_protocol::resharding::{MigrationKind, MigrationResponse, MigrationState};
use rsc_protocol::{ErrorCode, GroupKey, pluralize};
use serde_json::json;

use super::migrations::predicted_blockers;
use super::status::{find_member, has_metadata, warning_suffix};
use crate::admin::api::client::{Client, monitoring_path};
use crate::admin::error::{CommandError, CommandResult, Exit, api_error};
use crate::admin::output::format::{duration, escaped, migration_state, mode, wire_name};
use crate::admin::output::screen::Screen;

pub(crate) const WOULD_BE_REJECTED: &str = "the request would be rejected";
/// The coordinator's limit per create request.
const MAX_GROUPS: usize = 100;

/// The predicted outcome of a request.
pub(crate) enum Plan {
    /// Describes the effect.
    Accepted(String),
    Rejected(CommandError),
}

impl Plan {
    fn rejected(code: ErrorCode, message: &str) -> Self {
        Plan::Rejected(api_error(code, message))
    }

    /// Prints the plan and returns the predicted error, if any.
    fn print(self, screen: &Screen) -> CommandResult {
        let (text, errors) = match &self {
            Plan::Accepted(text) => (text.as_str(), Vec::new()),
            Plan::Rejected(reason) => (WOULD_BE_REJECTED, vec![&reason.message]),
        };
        if screen.is_json() {
            screen.json(&json!({"dryRun": true, "plan": text, "refusals": errors}).to_string())?;
        } else {
            screen.print(&escaped(&format!("dry run, nothing was changed: {text}")))?;
        }
        match self {
            Plan::Accepted(_) => Ok(()),
            Plan::Rejected(reason) => Err(would_be_rejected(reason)),
        }
    }
}

/// Marks `error` as the prediction of a dry run, keeping its exit code.
pub(crate) fn would_be_rejected(error: CommandError) -> CommandError {
    CommandError { message: format!("{WOULD_BE_REJECTED}: {error}"), ..error }
}

/// Prints a dry run's result. Unusable metadata or a read-only store counts as a rejection.
pub(crate) fn show(screen: &Screen, plan: CommandResult<Plan>) -> CommandResult {
    match plan {
        Err(error) if is_metadata_unusable(error.code) || is_blocked(error.code) => {
            Plan::Rejected(error).print(screen)
        }
        plan => plan?.print(screen),
    }
}

fn is_metadata_unusable(code: Option<ErrorCode>) -> bool {
    matches!(code, Some(ErrorCode::GroupMetadataMissing | ErrorCode::GroupMetadataCorrupt))
}

fn is_blocked(code: Option<ErrorCode>) -> bool {
    matches!(code, Some(ErrorCode::RedisUnavailable | ErrorCode::MutexUnavailable))
}

/// The audit fields of a request.
pub(crate) struct Requester<'a> {
    pub(crate) requested_by: &'a str,
    pub(crate) reason: Option<&'a str>,
    /// Names the action in validation errors. `None` if the reason is optional.
    pub(crate) action: Option<&'a str>,
}

/// Checks permissions, audit fields and store health as the coordinator would, then awaits `plan`.
pub(crate) async fn preflight(
    client: &Client,
    requester: &Requester<'_>,
    plan: impl Future<Output = CommandResult<Plan>>,
) -> CommandResult<Plan> {
    check_permissions(client).await?;
    check_requester(requester).map_err(|message| api_error(ErrorCode::InvalidRequest, &message))?;
    let health: Health = client.fetch(&["monitoring", "health"]).await?;
    if let Some(message) = health.store.no_writes {
        return Ok(Plan::rejected(
            ErrorCode::RedisUnavailable,
            &format!("the store is rejecting writes: {message}"),
        ));
    }
    plan.await
}

/// Checks the audit fields against the coordinator's limits.
fn check_requester(requester: &Requester<'_>) -> Result<(), String> {
    let reason = requester.reason.unwrap_or_default();
    if requester.requested_by.trim().is_empty() {
        return Err("requestedBy is blank; name the requester".to_owned());
    }
    if let Some(action) = requester.action.filter(|_| reason.trim().is_empty()) {
        return Err(format!("reason is blank; state why {action}"));
    }
    for (field, text, limit) in [("requestedBy", requester.requested_by, 512), ("reason", reason, 1_024)] {
        if text.len() > limit {
            return Err(format!("{field} has {} bytes: at most {limit} are allowed", text.len()));
        }
        if !text.trim().is_empty() && text.chars().any(char::is_control) {
            return Err(format!("{field} contains a control character; use plain text on one line"));
        }
    }
    Ok(())
}

/// Checks for write permission, since building a plan only requires read permission.
async fn check_permissions(client: &Client) -> CommandResult {
    let session: SessionResponse = client.fetch(&["monitoring", "session"]).await?;
    if session.roles.iter().any(|role| role == "ADMIN" || role == "WRITE") {
        return Ok(());
    }
    let (user, roles) = (session.user.unwrap_or_default(), session.roles.join(", "));
    let message = format!(
        "user {user:?} has {roles}, but this operation requires one of ADMIN, WRITE (security.users)"
    );
    Err(api_error(ErrorCode::Forbidden, &message))
}

/// Arguments of `rsc create`.
pub(crate) struct Creation<'a> {
    pub(crate) stream: &'a str,
    /// A single group to add to a possibly existing stream.
    pub(crate) group: Option<&'a str>,
    /// The groups of a new stream.
    pub(crate) groups: &'a [String],
    pub(crate) shards: Option<i64>,
    pub(crate) ordered: Option<bool>,
}

pub(crate) async fn plan_creation(client: &Client, creation: &Creation<'_>) -> CommandResult<Plan> {
    let stream = creation.stream;
    let names: Vec<&str> = match creation.group {
        Some(group) => vec![group],
        None if creation.groups.is_empty() => vec![stream],
        None => creation.groups.iter().map(String::as_str).collect(),
    };
    let invalid = |reason: String| CommandError::usage(format!("INVALID_REQUEST: {reason}"));
    if names.len() > MAX_GROUPS {
        let count = names.len();
        return Err(invalid(format!(
            "--group names {count} groups: at most {MAX_GROUPS} are allowed per request"
        )));
    }
    let mut seen = BTreeSet::new();
    for name in &names {
        GroupKey::new(stream, *name).map_err(|error| invalid(error.to_string()))?;
        if !seen.insert(name) {
            return Err(invalid(format!("--group names {name} twice")));
        }
    }
    let limits: Compatibility = client.fetch(&["monitoring", "compatibility"]).await?;
    let requested_count = match creation.shards {
        None => None,
        Some(count) => {
            let max = limits.max_shard_count;
            let valid = u64::try_from(count).ok().filter(|count| (1..=u64::from(max)).contains(count));
            let rejection = || invalid(format!("--shards is {count}: 1 to {max} are allowed"));
            Some(valid.ok_or_else(rejection)?)
        }
    };
    let list = client.groups(None).await?;
    // The list omits a stream that the user may not access, whereas this request is rejected.
    if let Some(name) = names.first()
        && let Err(error) = client.fetch::<GroupResponse>(&monitoring_path(stream, name, &[])).await
        && error.exit != Exit::NotFound
    {
        return Err(error);
    }
    // `a:b` and `c` have the same key as `a` and `b:c`.
    let key = |stream: &str, group: &str| format!("{stream}:{group}");
    let has_key_of = |existing: &&GroupResponse, name: &&str| {
        existing.stream_prefix != stream
            && key(&existing.stream_prefix, &existing.consumer_group) == key(stream, name)
    };
    if let Some(other) =
        list.groups.iter().find(|existing| names.iter().any(|name| has_key_of(existing, name)))
    {
        let (stream, group) = (&other.stream_prefix, &other.consumer_group);
        let message =
            format!("the Redis key collides with group {group} of stream {stream}: choose another name");
        return Ok(Plan::rejected(ErrorCode::GroupKeyCollision, &message));
    }
    let mut existing: Vec<GroupResponse> =
        list.groups.into_iter().filter(|group| group.stream_prefix == stream).collect();
    // An index entry without metadata may be a deleted group or lost data; query each one.
    for pair in
        list.missing.iter().flat_map(|entry| candidates(entry)).filter(|it| it.stream_prefix() == stream)
    {
        match client.fetch(&monitoring_path(stream, pair.consumer_group(), &[])).await {
            Ok(group) => existing.push(group),
            Err(error) if error.exit == Exit::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    if let Some(rejection) = creation_conflict(&existing, creation, &names) {
        return Ok(rejection);
    }
    let health: Health = client.fetch(&["monitoring", "health"]).await?;
    if let Some(message) = health.store.out_of_memory {
        return Ok(Plan::rejected(ErrorCode::RedisUnavailable, &message));
    }
    let count = existing.first().map(|group| u64::from(group.shard_count)).or(requested_count);
    let count = pluralize(count.unwrap_or(limits.default_shard_count.into()), "shard");
    Ok(Plan::Accepted(match creation.group {
        Some(group) => format!("group {stream}/{group} would be created with {count}"),
        None => {
            let groups = names.join(", ");
            format!("stream {stream} would be created with {count} and the groups {groups}")
        }
    }))
}

/// Predicts a conflict with the stream's existing groups.
fn creation_conflict(existing: &[GroupResponse], creation: &Creation<'_>, names: &[&str]) -> Option<Plan> {
    let name = |group: &GroupResponse| format!("{}/{}", group.stream_prefix, group.consumer_group);
    // Groups share the shard count, so all of their metadata must be readable.
    if let Some(group) = existing.iter().find(|group| is_metadata_unusable(group.error_code)) {
        let (code, message) = (group.error_code?, group.message.clone().unwrap_or_else(|| name(group)));
        return Some(Plan::rejected(code, &message));
    }
    for group in existing {
        let (code, message) = if creation.group.is_none() {
            let message = format!("stream {} already exists with group {}", creation.stream, name(group));
            (ErrorCode::StreamPrefixAlreadyExists, message)
        } else if names.contains(&group.consumer_group.as_str()) {
            (ErrorCode::GroupAlreadyExists, format!("group {} already exists", name(group)))
        } else if let Some(running) = &group.active_migration {
            (
                ErrorCode::ActiveMigrationExists,
                format!("migration {running} is running: wait for it to complete"),
            )
        } else if group.metadata_sync_in_progress {
            let message =
                format!("the metadata of group {} is being corrected: try again later", name(group));
            (ErrorCode::MetadataSyncInProgress, message)
        } else if creation.shards.is_some_and(|count| count != i64::from(group.shard_count)) {
            let count = pluralize(group.shard_count, "shard");
            (ErrorCode::ShardCountMismatch, format!("the stream has {count}: omit --shards"))
        } else if creation.ordered.is_some_and(|ordered| ordered != group.ordered) {
            (ErrorCode::InvalidRequest, format!("the stream is {}: omit --ordered", mode(group.ordered)))
        } else {
            continue;
        };
        return Some(Plan::rejected(code, &message));
    }
    None
}

pub(crate) async fn plan_deletion(
    client: &Client,
    stream: &str,
    group: &str,
    is_forced: bool,
) -> CommandResult<Plan> {
    // This endpoint also succeeds for corrupt metadata and reports it in `error_code`.
    let existing: GroupResponse = client.fetch(&monitoring_path(stream, group, &[])).await?;
    Ok(predict_deletion(&existing, is_forced))
}

fn predict_deletion(existing: &GroupResponse, is_forced: bool) -> Plan {
    if let Some(rejection) = deletion_conflict(existing, is_forced) {
        return rejection;
    }
    let details = if has_metadata(existing) {
        let live = u64::try_from(existing.live_members).unwrap_or(u64::MAX);
        let (shards, members) = (pluralize(existing.shard_count, "shard"), pluralize(live, "live member"));
        format!("{}, {shards}, {members}", wire_name(existing.state))
    } else {
        "state, shards and members unknown".to_owned()
    };
    let backlog = existing.flow.as_ref().and_then(|flow| flow.total).filter(|total| total.unacked() > 0);
    let backlog = backlog.map(|total| format!(", leaving {}", total.describe())).unwrap_or_default();
    Plan::Accepted(format!(
        "group {}/{} ({details}) would be deleted{backlog}; messages would be kept. {CONSUMER_GROUP_KEPT_NOTE}",
        existing.stream_prefix, existing.consumer_group
    ))
}

pub(crate) const CONSUMER_GROUP_KEPT_NOTE: &str = "The Redis consumer group remains on every shard, \
     and its backlog blocks a scale-in: remove it with XGROUP DESTROY if it is no longer needed";

fn deletion_conflict(existing: &GroupResponse, is_forced: bool) -> Option<Plan> {
    match existing.error_code {
        // There is no metadata left to lose.
        Some(ErrorCode::GroupMetadataMissing) => return None,
        Some(ErrorCode::GroupMetadataCorrupt) if is_forced => return None,
        _ => {}
    }
    if let Some(rejection) = mutation_conflict(existing) {
        return Some(rejection);
    }
    if is_forced {
        return None;
    }
    if let Some(running) = &existing.active_migration {
        let message = format!("migration {running} is running: wait for it to complete");
        return Some(Plan::rejected(ErrorCode::ActiveMigrationExists, &message));
    }
    let live = u64::try_from(existing.live_members).unwrap_or(u64::MAX);
    (live > 0).then(|| {
        let message = format!("the group has {}: stop its consumers first", pluralize(live, "live member"));
        Plan::rejected(ErrorCode::GroupHasActiveMembers, &message)
    })
}

/// Predicts errors that apply to any mutation of an existing group.
fn mutation_conflict(existing: &GroupResponse) -> Option<Plan> {
    if let Some(code) = existing.error_code {
        return Some(Plan::rejected(code, existing.message.as_deref().unwrap_or("the group is unhealthy")));
    }
    let message = "a metadata correction is in progress: try again later";
    existing.metadata_sync_in_progress.then(|| Plan::rejected(ErrorCode::MetadataSyncInProgress, message))
}

/// Plans a rollback, which affects all groups of the stream.
pub(crate) async fn plan_rollback(client: &Client, path: &[&str], stream: &str) -> CommandResult<Plan> {
    let row: MigrationResponse = client.fetch(path).await?;
    if let Some(rejection) = client.groups(Some(stream)).await?.groups.iter().find_map(mutation_conflict) {
        return Ok(rejection);
    }
    Ok(predict_rollback(&row))
}

fn predict_rollback(row: &MigrationResponse) -> Plan {
    let (id, state) = (&row.resharding_id, migration_state(row.state));
    if row.state.is_rollback() {
        return Plan::Accepted(format!("migration {id} is already {state}: nothing would be changed"));
    }
    if row.state == MigrationState::Deprecated || !row.can_be_rolled_back {
        let instead = match row.kind.ordered() {
            Some(ordered) => format!("scale with --ordered {}", !ordered),
            None => format!("scale to {}", pluralize(row.from_shard_count, "shard")),
        };
        let message = match row.kind {
            MigrationKind::Repair => format!("migration {id} is a repair, which cannot be rolled back"),
            _ => format!("migration {id} is {state} and can no longer be rolled back: {instead} instead"),
        };
        return Plan::rejected(ErrorCode::RollbackNotAllowed, &message);
    }
    let change = match row.kind.ordered() {
        Some(ordered) => format!("{} to {}", mode(ordered), mode(!ordered)),
        None => row.kind.describe(row.to_shard_count, row.from_shard_count),
    };
    let stream = &row.stream_prefix;
    let mut parts = vec![format!(
        "migration {id} of stream {stream} ({state}) would be rolled back from {change} in all groups"
    )];
    parts.extend(predicted_blockers(&row.rollback_blocked_by));
    Plan::Accepted(parts.join("; "))
}

pub(crate) async fn plan_eviction(
    client: &Client,
    stream: &str,
    group: &str,
    id: &str,
) -> CommandResult<Plan> {
    let summary: GroupResponse = client.fetch(&monitoring_path(stream, group, &[])).await?;
    let members: Members = client.fetch(&monitoring_path(stream, group, &["members"])).await?;
    let assignments: Assignments = client.fetch(&monitoring_path(stream, group, &["assignments"])).await?;
    let member = find_member(&members, &assignments, id)?;
    if let Some(rejection) = mutation_conflict(&summary) {
        return Ok(rejection);
    }
    let (state, owned) = (wire_name(member.state), member.ownership());
    let keeps_rejoining =
        assignments.warnings().any(|row| row.reason == Reason::FencedAgain && row.is_about(id));
    let effect = if keeps_rejoining {
        format!("evicting member {id:?} would have no lasting effect")
    } else if !member.state.is_live() {
        format!("member {id:?} is already {state}: nothing would be changed")
    } else if owned.is_empty() {
        format!("member {id:?} ({state}) would be fenced; it owns no shards and can rejoin")
    } else {
        let has_successor = members.live().any(|other| other.member_id != id && other.state.is_assignable());
        format!(
            "member {id:?} ({state}) would be fenced; {} would be on hold for {}, then {}; {REJOIN_NOTE}",
            owned.describe(),
            duration(member.lease_remaining_ms),
            if has_successor { "reassigned" } else { "unowned until a consumer joins" }
        )
    };
    Ok(Plan::Accepted(effect + &warning_suffix(&assignments, id)))
}

/// See protocol: "Holds".
pub(crate) const REJOIN_NOTE: &str =
    "it can rejoin, which may end the hold early, so stop its process if it ignores fencing";
