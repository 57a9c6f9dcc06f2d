//! Handlers that read Redis streams: offsets, messages and history.

use actix_web::web::Data;
use actix_web::{HttpRequest, HttpResponse};
use rsc_coordinator::{MessagesQuery, SearchQuery};
use rsc_protocol::monitoring::{FieldText, MessagesResponse, SortOrder};
use rsc_protocol::search::SearchResponse;
use rsc_protocol::selection::Selection;

use crate::http::error::ApiError;
use crate::http::extract::names::{GroupPath, ShardPath};
use crate::http::extract::query::{Query, invalid_parameter};
use crate::http::extract::range::IdRange;
use crate::http::middleware::access::check_selection;
use crate::http::response::json_response;
use crate::http::state::AppState;

/// `GET …/offsets`.
pub(crate) async fn offsets(
    GroupPath(group): GroupPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    Ok(json_response(HttpResponse::Ok(), &state.coordinator.reader().offsets(&group).await?))
}

/// `GET …/shards/{i}/messages`: a page of messages, or a single one by `id`.
pub(crate) async fn messages(
    request: HttpRequest,
    ShardPath { group, shard_index }: ShardPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    let query = Query::of(&request)?;
    let order = match query.get("order") {
        None | Some("asc") => SortOrder::Asc,
        Some("desc") => SortOrder::Desc,
        Some(other) => return Err(invalid_parameter("order", other, "asc or desc")),
    };
    let limit = query.limit()?;
    let range = match query.entry_id("id")? {
        Some(id) => {
            reject_combination(&query, "id", &["from", "to", "limit", "order"])?;
            IdRange { lowest: id, highest: id, from_time: None, to_time: None }
        }
        None => IdRange::resolve(&query, &state, &group).await?,
    };
    let IdRange { lowest, highest, from_time, to_time } = range;
    let query = MessagesQuery { shard_index, lowest, highest, order, limit };
    let page = state.coordinator.reader().messages(&group, &query).await?;
    Ok(json_response(HttpResponse::Ok(), &MessagesResponse { from_time, to_time, ..page }))
}

/// `GET …/messages`: one step of a search for the messages of a key, or else the newest messages.
pub(crate) async fn search(
    request: HttpRequest,
    GroupPath(group): GroupPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    let query = Query::of(&request)?;
    let key = query.key()?;
    let with_states = query.flag("states")?.unwrap_or(true);
    let limit = query.limit()?;
    let IdRange { lowest, highest, from_time, to_time } = IdRange::resolve(&query, &state, &group).await?;
    let reader = state.coordinator.reader();
    let found = match key {
        Some(FieldText(key)) => {
            let cursor = query.get("cursor").map(str::to_owned);
            reader.search(&group, &SearchQuery { key, lowest, highest, limit, with_states, cursor }).await?
        }
        None => {
            reject_combination(&query, "a request without key", &["states", "cursor"])?;
            reader.latest_messages(&group, lowest, highest, limit).await?
        }
    };
    Ok(json_response(HttpResponse::Ok(), &SearchResponse { from_time, to_time, ..found }))
}

/// `GET …/pending`: the blocked and busiest keys, or the status of one `key`.
pub(crate) async fn pending(
    request: HttpRequest,
    GroupPath(group): GroupPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    let selection = Selection { key: Query::of(&request)?.key()?, ..Selection::default() };
    check_selection(&request, &state, &selection)?;
    let reader = state.coordinator.reader();
    Ok(match selection.key {
        Some(key) => json_response(HttpResponse::Ok(), &reader.key_status(&group, &key).await?),
        None => json_response(HttpResponse::Ok(), &reader.pending(&group).await?),
    })
}

/// `GET …/history`.
pub(crate) async fn history(
    request: HttpRequest,
    GroupPath(group): GroupPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    let query = Query::of(&request)?;
    let before = query.entry_id("before")?;
    Ok(json_response(
        HttpResponse::Ok(),
        &state.coordinator.reader().history(&group, before, query.limit()?).await?,
    ))
}

fn reject_combination(query: &Query, subject: &str, excluded: &[&str]) -> Result<(), ApiError> {
    match excluded.iter().find(|name| query.get(name).is_some()) {
        Some(other) => Err(ApiError::invalid(format!("{subject} cannot be combined with {other}"))),
        None => Ok(()),
    }
}
