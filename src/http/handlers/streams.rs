//! Handlers for the stream list, retention, stream deletion, erasure and dead letters.

use std::collections::BTreeMap;

use actix_web::web::Data;
use actix_web::{HttpRequest, HttpResponse};
use rsc_coordinator::{DeadLetterAction, DeadLetterQuery};
use rsc_protocol::erasure::EraseRequest;
use rsc_protocol::key_operations::RetryRequest;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::{SkipRequest, SkipResponse};
use rsc_protocol::selection::Selection;
use rsc_protocol::streams::{DeadLetterRequest, DeleteStreamRequest, RetentionRequest};
use serde_json::{Value, json};

use super::audit::attribute_changes;
use crate::auth::Streams;
use crate::http::error::ApiError;
use crate::http::extract::body::JsonBody;
use crate::http::extract::names::{GroupPath, StreamPath};
use crate::http::extract::query::Query;
use crate::http::middleware::access::{check_selection, may_see_messages};
use crate::http::middleware::audit::{record_change, record_incomplete, record_no_change};
use crate::http::response::json_response;
use crate::http::route_spec::{REDRIVE, RouteSpec};
use crate::http::state::AppState;

/// `GET /monitoring/streams`.
pub(crate) async fn list(
    http: HttpRequest,
    streams: Streams,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    let query = Query::of(&http)?;
    let after = query.get("after").unwrap_or_default().to_owned();
    let limit = query.limit()?;
    // The nodes and their memory also tell of other streams.
    let shows_memory = !streams.is_limited();
    let include = move |prefix: &str| *prefix > *after && streams.allows(prefix);
    let list = state.coordinator.in_background(async move |coordinator| {
        coordinator.refresh_lag(&include).await;
        let list = coordinator.data().list_streams(include, limit).await;
        list.map(|mut list| {
            list.streams.iter_mut().for_each(|stream| coordinator.lag().complete_stream(stream));
            if shows_memory {
                list.memory = coordinator.memory().usage();
            }
            list
        })
    });
    Ok(json_response(HttpResponse::Ok(), &list.await??))
}

/// `GET /streams/{p}/retention`.
pub(crate) async fn retention(
    StreamPath(prefix): StreamPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    Ok(json_response(HttpResponse::Ok(), &state.coordinator.data().retention(&prefix).await?))
}

/// `POST /streams/{p}/retention`.
pub(crate) async fn set_retention(
    http: HttpRequest,
    StreamPath(prefix): StreamPath,
    state: Data<AppState>,
    JsonBody(mut request): JsonBody<RetentionRequest>,
) -> Result<HttpResponse, ApiError> {
    attribute_changes(&state, &prefix, request.plan.as_mut()).await;
    let (previous, response) = state.coordinator.data().set_retention(&prefix, request).await?;
    record_change(&http, json!(previous), json!(response.retention()));
    Ok(json_response(HttpResponse::Ok(), &response))
}

/// `DELETE /streams/{p}`.
pub(crate) async fn delete(
    http: HttpRequest,
    StreamPath(prefix): StreamPath,
    state: Data<AppState>,
    JsonBody(mut request): JsonBody<DeleteStreamRequest>,
) -> Result<HttpResponse, ApiError> {
    attribute_changes(&state, &prefix, request.plan.as_mut()).await;
    let response = state.coordinator.data().delete_stream(&prefix, request).await?;
    record_change(&http, &response, ());
    Ok(json_response(HttpResponse::Ok(), &response))
}

/// `POST /streams/{p}/erase`.
pub(crate) async fn erase(
    http: HttpRequest,
    StreamPath(prefix): StreamPath,
    state: Data<AppState>,
    JsonBody(request): JsonBody<EraseRequest>,
) -> Result<HttpResponse, ApiError> {
    let requested = json!({"selectedBy": [if request.prefix.is_some() { "prefix" } else { "key" }]});
    record_change(&http, &requested, ());
    let response = state.coordinator.data().erase(&prefix, request).await?;
    // The keys and the warnings are message data.
    let result = &response.result;
    let counts = json!({
        "messages": result.messages,
        "deadLetters": result.dead_letters,
        "remaining": result.remaining,
        "isComplete": response.is_complete,
    });
    record_change(&http, &requested, counts);
    if response.is_unchanged {
        record_no_change(&http);
    } else if !response.is_complete {
        record_incomplete(&http);
    }
    Ok(json_response(HttpResponse::Ok(), &response))
}

/// `POST …/skip`.
pub(crate) async fn skip(
    http: HttpRequest,
    GroupPath(group): GroupPath,
    state: Data<AppState>,
    JsonBody(request): JsonBody<SkipRequest>,
) -> Result<HttpResponse, ApiError> {
    let selection = request.selection();
    let mut requested = match selection.is_empty() {
        true => json!({"shardIndex": request.shard_index, "id": request.id}),
        false => audited_selection(&selection),
    };
    if request.backlog {
        requested["backlog"] = true.into();
        requested["discard"] = request.discard.into();
        requested["cancel"] = request.cancel.into();
    }
    // The audit entry of a failed request also says what was requested.
    record_change(&http, &requested, ());
    check_selection(&http, &state, &selection)?;
    let response = state.coordinator.data().skip(&group, request).await?;
    record_change(&http, &requested, audited_skip(&response));
    Ok(json_response(HttpResponse::Ok(), &response))
}

/// `POST …/retry`.
pub(crate) async fn retry(
    http: HttpRequest,
    GroupPath(group): GroupPath,
    state: Data<AppState>,
    JsonBody(request): JsonBody<RetryRequest>,
) -> Result<HttpResponse, ApiError> {
    let selection = request.selection();
    let requested = audited_selection(&selection);
    record_change(&http, &requested, ());
    check_selection(&http, &state, &selection)?;
    let mut response = state.coordinator.data().retry(&group, request).await?;
    if !may_see_errors(&http, &state, &selection) {
        response.errors.clear();
    }
    record_change(
        &http,
        &requested,
        json!({"count": response.messages.len(), "remaining": response.remaining}),
    );
    Ok(json_response(HttpResponse::Ok(), &response))
}

/// A user who may select messages may also see their errors.
fn may_see_errors(http: &HttpRequest, state: &AppState, selection: &Selection) -> bool {
    !selection.is_empty() || may_see_messages(http, state)
}

/// Names the conditions of a selection. Their texts are message data.
fn audited_selection(selection: &Selection) -> Value {
    let names: Vec<&str> = selection.conditions().map(|(name, _)| name).collect();
    if names.is_empty() { Value::Null } else { json!({"selectedBy": names}) }
}

/// Lists the IDs of the skipped messages by shard. A dry run and a backlog are only counted.
fn audited_skip(response: &SkipResponse) -> Value {
    if let Some(backlog) = &response.backlog {
        let mut audited = json!(backlog);
        audited["warnings"] = json!(response.warnings);
        return audited;
    }
    let mut skipped: BTreeMap<u32, Vec<EntryId>> = BTreeMap::new();
    for message in response.messages.iter().filter(|_| !response.dry_run) {
        skipped.entry(message.shard_index).or_default().push(message.id);
    }
    json!({"count": response.messages.len(), "skipped": skipped, "remaining": response.remaining})
}

/// `GET …/dead-letters`.
pub(crate) async fn dead_letters(
    http: HttpRequest,
    GroupPath(group): GroupPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    let query = Query::of(&http)?;
    let query = DeadLetterQuery {
        selection: Selection {
            key: query.key()?,
            error: query.get("error").map(str::to_owned),
            exact_error: query.get("exactError").map(str::to_owned),
        },
        id: query.entry_id("id")?,
        after: query.entry_id("after")?,
        limit: query.limit()?,
    };
    check_selection(&http, &state, &query.selection)?;
    let list = state
        .coordinator
        .in_background(async move |coordinator| coordinator.data().dead_letters(&group, &query).await);
    Ok(json_response(HttpResponse::Ok(), &list.await??))
}

/// `POST …/dead-letters/redrive` and `POST …/dead-letters/purge`.
pub(crate) async fn change_dead_letters(
    http: HttpRequest,
    GroupPath(group): GroupPath,
    state: Data<AppState>,
    JsonBody(request): JsonBody<DeadLetterRequest>,
) -> Result<HttpResponse, ApiError> {
    let is_redrive = RouteSpec::name_of(&http) == REDRIVE;
    let action = if is_redrive { DeadLetterAction::Redrive } else { DeadLetterAction::Purge };
    let selection = request.selection();
    let requested = audited_selection(&selection);
    record_change(&http, &requested, ());
    check_selection(&http, &state, &selection)?;
    let shows_errors = may_see_errors(&http, &state, &selection);
    let response = state.coordinator.data().change_dead_letters(&group, action, request).await?;
    let counts = response.clone().without_message_data();
    record_change(&http, &requested, &counts);
    Ok(json_response(HttpResponse::Ok(), if shows_errors { &response } else { &counts }))
}
