//! `GET /monitoring/grafana/…`: flat rows for Grafana's JSON data sources.
//!
//! The optional `stream` and `group` parameters filter by exact name.

use actix_web::web::Data;
use actix_web::{HttpRequest, HttpResponse};
use rsc_actors::{GroupQuery, MessagesQuery};
use rsc_core::Termination;
use rsc_protocol::admin::{GroupResponse, GroupState, MemberState};
use rsc_protocol::diagnostics::ShardState;
use rsc_protocol::monitoring::{EntryId, RecordOrder, ShardOffsets};
use rsc_protocol::{Epoch, ErrorCode, GroupKey, MetadataVersion, Timestamp};
use serde::Serialize;
use utoipa::ToSchema;

use crate::diagnostics::{self, shard_rows};
use crate::http::error::ApiError;
use crate::http::extract::query::{Query, invalid_parameter, parse_unsigned};
use crate::http::middleware::scope::{check_group, streams_of};
use crate::http::response::json_response;
use crate::http::state::AppState;

/// Maximum number of groups whose metadata one request loads.
const MAX_GROUPS: usize = 100;

pub(crate) const GROUP_PARAMETERS: &[&str] = &["stream", "group"];
pub(crate) const MESSAGE_PARAMETERS: &[&str] = &["stream", "group", "shard", "limit"];

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct FlatGroupRow {
    stream_prefix: String,
    consumer_group: String,
    state: GroupState,
    healthy: bool,
    error_code: Option<ErrorCode>,
    live_members: usize,
    shard_count: u32,
    active_migration: Option<String>,
    metadata_sync_in_progress: bool,
    #[schema(value_type = u64)]
    metadata_version: MetadataVersion,
    #[schema(value_type = u64)]
    group_epoch: Epoch,
    #[schema(value_type = u64)]
    assignment_epoch: Epoch,
    updated_at: Timestamp,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct FlatMemberRow {
    stream_prefix: String,
    consumer_group: String,
    member_id: String,
    member_name: Option<String>,
    state: MemberState,
    /// Why the member terminated; `null` while it is active.
    termination: Option<Termination>,
    #[schema(value_type = u64)]
    member_epoch: Epoch,
    /// Shards that the member may read.
    assigned_shards: usize,
    /// Target shards that are not granted yet.
    pending_shards: usize,
    /// Shards that the member must release.
    draining_shards: usize,
    last_heartbeat_at: Timestamp,
    lease_remaining_ms: i64,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct FlatShardRow {
    stream_prefix: String,
    consumer_group: String,
    shard_index: u32,
    stream_key: String,
    owner: Option<String>,
    routed: bool,
    consumed: bool,
    exists: bool,
    length: Option<u64>,
    cursor: Option<EntryId>,
    last_id: Option<EntryId>,
    pending: Option<u64>,
    lag: Option<u64>,
    undelivered: Option<u64>,
    undelivered_is_at_least: bool,
    memory_bytes: Option<u64>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AssignmentRow {
    stream_prefix: String,
    consumer_group: String,
    shard_index: u32,
    /// The member that should own the shard.
    target_member_id: Option<String>,
    /// The live member that owns the shard.
    holder_member_id: Option<String>,
    state: ShardState,
    /// The latest time at which the shard becomes available, if known.
    until: Option<Timestamp>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct FlatMessageRow {
    stream_prefix: String,
    shard_index: u32,
    id: EntryId,
    /// The millisecond part of the ID, normally the time of publishing.
    at: Timestamp,
    /// Field names and values, as a JSON string.
    fields: String,
}

/// One option of a dashboard variable.
#[derive(Serialize, ToSchema)]
pub(crate) struct FlatChoice {
    text: String,
    value: String,
}

impl FlatChoice {
    fn of(text: impl ToString) -> Self {
        FlatChoice { text: text.to_string(), value: text.to_string() }
    }
}

/// `…/groups`.
pub(crate) async fn groups(request: HttpRequest, state: Data<AppState>) -> Result<HttpResponse, ApiError> {
    let found: Vec<_> = selected_groups(&request, &state).await?.into_iter().map(group_row).collect();
    Ok(json_response(HttpResponse::Ok(), &found))
}

/// `…/options/streams`.
pub(crate) async fn stream_options(
    request: HttpRequest,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    let mut names: Vec<_> =
        selected_groups(&request, &state).await?.into_iter().map(|group| group.stream_prefix).collect();
    names.dedup();
    Ok(choices(names))
}

/// `…/options/consumer-groups`.
pub(crate) async fn group_options(
    request: HttpRequest,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    let mut names: Vec<_> =
        selected_groups(&request, &state).await?.into_iter().map(|group| group.consumer_group).collect();
    names.sort_unstable();
    names.dedup();
    Ok(choices(names))
}

/// `…/options/shards`: every routed shard.
pub(crate) async fn shard_options(
    request: HttpRequest,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    let shard_count =
        selected_groups(&request, &state).await?.into_iter().map(|group| group.shard_count).max();
    Ok(choices(0..shard_count.unwrap_or(0)))
}

fn choices(names: impl IntoIterator<Item = impl ToString>) -> HttpResponse {
    let choices: Vec<_> = names.into_iter().map(FlatChoice::of).collect();
    json_response(HttpResponse::Ok(), &choices)
}

/// `…/members`.
pub(crate) async fn members(request: HttpRequest, state: Data<AppState>) -> Result<HttpResponse, ApiError> {
    let mut found = Vec::new();
    for key in selected_keys(&request, &state).await? {
        let Some(snapshot) = skip_unavailable(state.coordinator.snapshot(&key).await)? else { continue };
        found.extend(diagnostics::members(&snapshot).members.into_iter().map(|member| FlatMemberRow {
            stream_prefix: key.stream_prefix().to_owned(),
            consumer_group: key.consumer_group().to_owned(),
            assigned_shards: member.assigned_shards.len(),
            pending_shards: member.pending_shards.len(),
            draining_shards: member.ownership().minus(&member.target_shards).len(),
            member_id: member.member_id,
            member_name: member.member_name,
            state: member.state,
            termination: member.termination,
            member_epoch: member.member_epoch,
            last_heartbeat_at: member.last_heartbeat_at,
            lease_remaining_ms: member.lease_remaining_ms,
        }));
    }
    Ok(json_response(HttpResponse::Ok(), &found))
}

/// `…/shards`.
pub(crate) async fn shards(request: HttpRequest, state: Data<AppState>) -> Result<HttpResponse, ApiError> {
    let mut found = Vec::new();
    for key in selected_keys(&request, &state).await? {
        let Some(offsets) = skip_unavailable(state.coordinator.offsets(&key).await)? else { continue };
        found.extend(offsets.shards.into_iter().map(|shard| shard_row(&key, shard)));
    }
    Ok(json_response(HttpResponse::Ok(), &found))
}

/// `…/assignments`.
pub(crate) async fn assignments(
    request: HttpRequest,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    let mut found: Vec<AssignmentRow> = Vec::new();
    for key in selected_keys(&request, &state).await? {
        let Some(snapshot) = skip_unavailable(state.coordinator.snapshot(&key).await)? else { continue };
        found.extend(shard_rows(&snapshot).into_iter().map(|shard| AssignmentRow {
            stream_prefix: key.stream_prefix().to_owned(),
            consumer_group: key.consumer_group().to_owned(),
            shard_index: shard.shard_index,
            target_member_id: shard.target_member_id,
            holder_member_id: shard.holder_member_id,
            state: shard.state,
            until: shard.until,
        }));
    }
    Ok(json_response(HttpResponse::Ok(), &found))
}

/// `…/messages`: the newest messages of one shard.
pub(crate) async fn messages(request: HttpRequest, state: Data<AppState>) -> Result<HttpResponse, ApiError> {
    let query = Query::of(&request)?;
    let required = |name: &str| {
        query
            .get(name)
            .ok_or_else(|| ApiError::invalid(format!("{name} is missing: send stream, group and shard")))
    };
    let key = GroupKey::new(required("stream")?, required("group")?)?;
    check_group(&key, &streams_of(&request), &state).await?;
    let text = required("shard")?;
    let shard_index =
        parse_unsigned(text).ok_or_else(|| invalid_parameter("shard", text, "the index of a shard"))?;
    let (lowest, highest) = (EntryId::MIN, EntryId::MAX);
    let page =
        MessagesQuery { shard_index, lowest, highest, order: RecordOrder::Desc, limit: query.limit()? };
    let memory = state.pages.reserve().await?;
    let page = state.coordinator.messages(&key, &page).await?;
    let row = |message: rsc_protocol::monitoring::Message| FlatMessageRow {
        stream_prefix: key.stream_prefix().to_owned(),
        shard_index,
        id: message.id,
        at: Timestamp::from_millis(i64::try_from(message.id.milliseconds).unwrap_or(i64::MAX)),
        fields: serde_json::to_string(&message.fields).unwrap_or_default(),
    };
    let found: Vec<_> = page.messages.into_iter().map(row).collect();
    memory.respond(&found)
}

/// Returns the groups that match the request's filters.
async fn selected_groups(request: &HttpRequest, state: &AppState) -> Result<Vec<GroupResponse>, ApiError> {
    let query = Query::of(request)?;
    let (streams, stream) = (streams_of(request), query.get("stream").map(str::to_owned));
    let list = state.coordinator.in_background(move |coordinator| async move {
        let query = GroupQuery { stream, ..GroupQuery::default() };
        coordinator.list_groups(&query, &|stream| streams.allows(stream)).await
    });
    let matches = |name: &str, value: &str| query.get(name).is_none_or(|filter| filter == value);
    let mut groups = list.await??.groups;
    groups.retain(|group| matches("stream", &group.stream_prefix) && matches("group", &group.consumer_group));
    Ok(groups)
}

/// Returns the keys of the matching groups, failing if there are more than [`MAX_GROUPS`].
async fn selected_keys(request: &HttpRequest, state: &AppState) -> Result<Vec<GroupKey>, ApiError> {
    let groups = selected_groups(request, state).await?;
    if groups.len() > MAX_GROUPS {
        let count = groups.len();
        return Err(ApiError::invalid(format!(
            "{count} groups match, but the limit is {MAX_GROUPS}; filter by stream and group"
        )));
    }
    let key = |group: GroupResponse| GroupKey::new(group.stream_prefix, group.consumer_group).ok();
    Ok(groups.into_iter().filter_map(key).collect())
}

/// Maps a deleted, missing or corrupt group to `None`. `…/groups` reports such problems.
fn skip_unavailable<T>(found: Result<T, rsc_actors::CoordinatorError>) -> Result<Option<T>, ApiError> {
    match found {
        Ok(found) => Ok(Some(found)),
        Err(error) => match error.code {
            ErrorCode::GroupNotFound | ErrorCode::GroupMetadataMissing | ErrorCode::GroupMetadataCorrupt => {
                Ok(None)
            }
            _ => Err(error.into()),
        },
    }
}

fn group_row(group: GroupResponse) -> FlatGroupRow {
    FlatGroupRow {
        stream_prefix: group.stream_prefix,
        consumer_group: group.consumer_group,
        state: group.state,
        healthy: group.healthy,
        error_code: group.error_code,
        live_members: group.live_members,
        shard_count: group.shard_count,
        active_migration: group.active_migration,
        metadata_sync_in_progress: group.metadata_sync_in_progress,
        metadata_version: group.metadata_version,
        group_epoch: group.group_epoch,
        assignment_epoch: group.assignment_epoch,
        updated_at: group.updated_at,
    }
}

fn shard_row(key: &GroupKey, shard: ShardOffsets) -> FlatShardRow {
    FlatShardRow {
        stream_prefix: key.stream_prefix().to_owned(),
        consumer_group: key.consumer_group().to_owned(),
        shard_index: shard.shard_index,
        stream_key: shard.stream_key,
        owner: shard.owner,
        routed: shard.routed,
        consumed: shard.consumed,
        exists: shard.exists,
        length: shard.length,
        cursor: shard.cursor,
        last_id: shard.last_id,
        pending: shard.pending,
        lag: shard.lag,
        undelivered: shard.undelivered,
        undelivered_is_at_least: shard.undelivered_is_at_least,
        memory_bytes: shard.memory_bytes,
    }
}
