//! Handlers that read Redis streams: offsets, messages and history.

use actix_web::web::Data;
use actix_web::{HttpRequest, HttpResponse};
use rsc_coordinator::{MessagesQuery, SearchQuery};
use rsc_protocol::monitoring::{EntryId, FieldText, SortOrder};
use rsc_protocol::selection::Selection;

use crate::http::error::ApiError;
use crate::http::extract::names::{GroupPath, ShardPath};
use crate::http::extract::query::{Query, invalid_parameter, parse_unsigned};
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
    let query = messages_query(shard_index, &Query::of(&request)?)?;
    Ok(json_response(HttpResponse::Ok(), &state.coordinator.reader().messages(&group, &query).await?))
}

/// `GET …/messages`: one step of a search for the messages of a key.
pub(crate) async fn search(
    request: HttpRequest,
    GroupPath(group): GroupPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    let query = search_query(&Query::of(&request)?)?;
    Ok(json_response(HttpResponse::Ok(), &state.coordinator.reader().search(&group, &query).await?))
}

/// `GET …/pending`: the blocked and busiest keys, or the status of one `key`.
pub(crate) async fn pending(
    request: HttpRequest,
    GroupPath(group): GroupPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    let selection = Selection { key: Query::of(&request)?.key()?, error: None };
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

fn messages_query(shard_index: u32, query: &Query) -> Result<MessagesQuery, ApiError> {
    if let Some(id) = query.entry_id("id")? {
        if let Some(other) =
            ["from", "to", "limit", "order"].into_iter().find(|name| query.get(name).is_some())
        {
            return Err(ApiError::invalid(format!("id cannot be combined with {other}")));
        }
        let order = SortOrder::Asc;
        return Ok(MessagesQuery { shard_index, lowest: id, highest: id, order, limit: 1 });
    }
    let order = match query.get("order") {
        None | Some("asc") => SortOrder::Asc,
        Some("desc") => SortOrder::Desc,
        Some(other) => return Err(invalid_parameter("order", other, "asc or desc")),
    };
    let (lowest, highest) = id_range(query)?;
    Ok(MessagesQuery { shard_index, lowest, highest, order, limit: query.limit()? })
}

fn search_query(query: &Query) -> Result<SearchQuery, ApiError> {
    let FieldText(key) = query.key()?.ok_or_else(|| ApiError::invalid("query parameter key is required"))?;
    let with_states = match query.get("states") {
        None | Some("true") => true,
        Some("false") => false,
        Some(other) => return Err(invalid_parameter("states", other, "true or false")),
    };
    let (lowest, highest) = id_range(query)?;
    let cursor = query.get("cursor").map(str::to_owned);
    Ok(SearchQuery { key, lowest, highest, limit: query.limit()?, with_states, cursor })
}

/// Parses `from` and `to` into the lowest and the highest ID.
fn id_range(query: &Query) -> Result<(EntryId, EntryId), ApiError> {
    let lowest = match query.get("from") {
        Some(text) => bound("from", text, Side::Lowest)?,
        None => Some(EntryId::MIN),
    };
    let highest = match query.get("to") {
        Some(text) => bound("to", text, Side::Highest)?,
        None => Some(EntryId::MAX),
    };
    // An exclusive bound at the end of the ID space gives an empty range.
    Ok(lowest.zip(highest).unwrap_or((EntryId::MAX, EntryId::MIN)))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    Lowest,
    Highest,
}

/// Parses `<id>`, `(<id>` (exclusive) or `<milliseconds>` into an inclusive bound.
///
/// Returns `None` if the bound excludes every ID.
fn bound(name: &str, text: &str, side: Side) -> Result<Option<EntryId>, ApiError> {
    if let Some(id) = text.strip_prefix('(').and_then(|text| text.parse::<EntryId>().ok()) {
        return Ok(match side {
            Side::Lowest => id.next(),
            Side::Highest => id.previous(),
        });
    }
    if let Some(milliseconds) = parse_unsigned(text) {
        let sequence = if side == Side::Lowest { 0 } else { u64::MAX };
        return Ok(Some(EntryId { milliseconds, sequence }));
    }
    let expected = "a message ID, ( plus an ID for an exclusive bound, or milliseconds";
    text.parse().map(Some).map_err(|_| invalid_parameter(name, text, expected))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(text: &str) -> EntryId {
        text.parse().unwrap()
    }

    #[test]
    fn parses_range_bounds() {
        for (text, lowest, highest) in [
            ("5-3", Some("5-3"), Some("5-3")),
            ("(5-3", Some("5-4"), Some("5-2")),
            ("(5-0", Some("5-1"), Some("4-18446744073709551615")),
            ("5", Some("5-0"), Some("5-18446744073709551615")),
            ("0", Some("0-0"), Some("0-18446744073709551615")),
            ("(0-0", Some("0-1"), None),
            (
                "(18446744073709551615-18446744073709551615",
                None,
                Some("18446744073709551615-18446744073709551614"),
            ),
        ] {
            assert_eq!(bound("from", text, Side::Lowest).unwrap(), lowest.map(id), "{text}");
            assert_eq!(bound("to", text, Side::Highest).unwrap(), highest.map(id), "{text}");
        }
        for text in [
            "",
            "(",
            "(5",
            "-",
            "+",
            "$",
            "5-",
            "-5",
            "[5-3",
            "((5-3",
            "5-3-1",
            "abc",
            "5-x",
            " 5-3",
            "18446744073709551616",
        ] {
            for side in [Side::Lowest, Side::Highest] {
                let error = bound("from", text, side).unwrap_err().to_string();
                assert!(error.contains("from is") && error.contains("milliseconds"), "{text}: {error}");
            }
        }
    }
}
