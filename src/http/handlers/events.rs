//! `GET /monitoring/events`: group changes as server-sent events.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use actix_web::http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderName};
use actix_web::http::{ConnectionType, Method, Version};
use actix_web::web::{Bytes, Data};
use actix_web::{HttpMessage, HttpRequest, HttpResponse, HttpResponseBuilder};
use futures_util::{Stream, StreamExt, stream};
use rsc_coordinator::CoordinatorError;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::{ErrorCode, GroupKey};
use serde::Serialize;
use tokio::sync::broadcast::error::RecvError;

use crate::auth::{Caller, Streams};
use crate::http::error::ApiError;
use crate::http::extract::query::{Query, invalid_parameter};
use crate::http::extract::source::connection;
use crate::http::middleware::scope::streams_of;
use crate::http::state::AppState;
use crate::services::events::{Event, Replay, Subscription};

/// Query parameters.
pub(crate) const PARAMETERS: &[&str] = &["stream", "group", "lastEventId"];
/// Sent by reconnecting clients.
const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
/// Keeps proxies from closing an idle stream, and detects disconnected clients.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// How often an idle stream checks for shutdown, token expiry and changes to its user.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The `data` field of an event.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct EventData<'a> {
    stream_prefix: &'a str,
    consumer_group: &'a str,
    #[serde(flatten)]
    entry: &'a serde_json::Value,
}

#[derive(Clone)]
struct Filter {
    allowed: Streams,
    stream: Option<String>,
    group: Option<String>,
}

impl Filter {
    fn matches(&self, key: &GroupKey) -> bool {
        self.allowed.allows(key.stream_prefix())
            && self.stream.as_deref().is_none_or(|name| name == key.stream_prefix())
            && self.group.as_deref().is_none_or(|name| name == key.consumer_group())
    }
}

/// Streams events until the client disconnects or lags, its token expires, its user changes, or the
/// server shuts down.
pub(crate) async fn events(request: HttpRequest, state: Data<AppState>) -> Result<HttpResponse, ApiError> {
    let query = Query::of(&request)?;
    let parameter = |name: &str| query.get(name).map(str::to_owned);
    let last = match request.headers().get(LAST_EVENT_ID) {
        Some(value) => Some(value.to_str().unwrap_or_default().to_owned()),
        None => parameter("lastEventId"),
    };
    let after =
        match last.as_deref() {
            None | Some("") => None,
            Some(text) => Some(text.parse::<EntryId>().map_err(|_| {
                invalid_parameter("Last-Event-ID", text, "an event ID such as 1700000000000-0")
            })?),
        };
    let filter =
        Filter { allowed: streams_of(&request), stream: parameter("stream"), group: parameter("group") };
    if state.coordinator.is_terminating() {
        return Err(CoordinatorError::terminating().into());
    }
    if request.method() == Method::HEAD {
        // Without a body a disconnect would go unnoticed, so do not subscribe.
        return Ok(head().finish());
    }
    // Subscribe before replaying, so that no event falls between the two.
    let subscription = state.events.subscribe().ok_or_else(|| {
        ApiError::new(ErrorCode::CoordinatorOverloaded, "too many event subscribers; try another instance")
    })?;
    if let Some(connection) = connection(&request) {
        connection.protect();
    }
    let caller = request.extensions().get::<Caller>().cloned().unwrap_or_else(Caller::anonymous);
    let feed = Feed::new(state, caller, filter, subscription, after);
    let mut response = head().streaming(feed.into_stream());
    if request.version() < Version::HTTP_11 {
        // HTTP/1.0 has no chunked encoding; the body ends when the connection closes.
        response.head_mut().no_chunking(true);
        response.head_mut().set_connection_type(ConnectionType::Close);
    }
    Ok(response)
}

fn head() -> HttpResponseBuilder {
    let mut response = HttpResponse::Ok();
    response
        .insert_header((CONTENT_TYPE, "text/event-stream; charset=utf-8"))
        .insert_header((CACHE_CONTROL, "no-store"))
        .insert_header(("x-accel-buffering", "no"));
    response
}

enum ReplayState {
    /// Not started; holds the client's last event ID.
    Pending(EntryId),
    Running(Replay),
    Done,
}

/// One client's stream: replayed events first, then live ones.
struct Feed {
    state: Data<AppState>,
    caller: Caller,
    filter: Filter,
    subscription: Subscription,
    replay: ReplayState,
    /// Replayed events that are not sent yet.
    backlog: VecDeque<Event>,
    /// The last replayed ID per group, used to skip duplicates among the live events.
    replayed: HashMap<GroupKey, EntryId>,
    last_sent: tokio::time::Instant,
}

impl Feed {
    fn new(
        state: Data<AppState>,
        caller: Caller,
        filter: Filter,
        subscription: Subscription,
        after: Option<EntryId>,
    ) -> Self {
        let replay = after.map_or(ReplayState::Done, ReplayState::Pending);
        Feed {
            state,
            caller,
            filter,
            subscription,
            replay,
            backlog: VecDeque::new(),
            replayed: HashMap::new(),
            last_sent: tokio::time::Instant::now(),
        }
    }

    fn into_stream(self) -> impl Stream<Item = Result<Bytes, actix_web::Error>> {
        // `retry` sets the client's reconnect delay in milliseconds.
        let preamble = Bytes::from_static(b"retry: 2000\n: connected\n\n");
        let events =
            stream::unfold(self, |mut feed| async move { feed.next().await.map(|bytes| (bytes, feed)) });
        stream::iter([preamble]).chain(events).map(Ok)
    }

    async fn next(&mut self) -> Option<Bytes> {
        loop {
            if let Some(event) = self.backlog.pop_front() {
                self.replayed.insert(event.group.clone(), event.entry.id);
                return Some(self.encode(&event));
            }
            if matches!(self.replay, ReplayState::Done) || self.should_close() {
                break;
            }
            match self.next_replay_batch().await {
                Ok(events) => self.backlog = events.into(),
                // The client reconnects with its last event ID.
                Err(error) => {
                    tracing::debug!(%error, "event replay failed; disconnecting subscriber");
                    return None;
                }
            }
        }
        loop {
            if self.should_close() {
                return None;
            }
            match tokio::time::timeout(SHUTDOWN_POLL_INTERVAL, self.subscription.receiver.recv()).await {
                Ok(Ok(event)) => {
                    let is_new = self.replayed.get(&event.group).is_none_or(|last| event.entry.id > *last);
                    if is_new && self.filter.matches(&event.group) {
                        return Some(self.encode(&event));
                    }
                }
                Ok(Err(RecvError::Lagged(missed))) => {
                    tracing::info!(missed, "disconnecting slow event subscriber");
                    self.subscription.lagged = true;
                    return None;
                }
                Ok(Err(RecvError::Closed)) => return None,
                Err(_) if self.last_sent.elapsed() >= KEEP_ALIVE => {
                    self.last_sent = tokio::time::Instant::now();
                    return Some(Bytes::from_static(b": keep-alive\n\n"));
                }
                Err(_) => {}
            }
        }
    }

    async fn next_replay_batch(&mut self) -> Result<Vec<Event>, CoordinatorError> {
        let events = Arc::clone(&self.state.events);
        let filter = self.filter.clone();
        let state = std::mem::replace(&mut self.replay, ReplayState::Done);
        let batch = self.state.coordinator.in_background(move |coordinator| async move {
            let mut replay = match state {
                ReplayState::Done => return Ok(None),
                ReplayState::Running(replay) => replay,
                ReplayState::Pending(after) => {
                    Replay::new(&events, &coordinator, after, |group| filter.matches(group)).await?
                }
            };
            replay.next(&events, &coordinator).await.map(|read| Some((replay, read)))
        });
        let Some((replay, read)) = batch.await?? else { return Ok(Vec::new()) };
        if !read.is_empty() {
            self.replay = ReplayState::Running(replay);
        }
        Ok(read)
    }

    fn should_close(&self) -> bool {
        self.state.coordinator.is_terminating() || self.state.auth.is_outdated(&self.caller)
    }

    fn encode(&mut self, event: &Event) -> Bytes {
        self.last_sent = tokio::time::Instant::now();
        let data = EventData {
            stream_prefix: event.group.stream_prefix(),
            consumer_group: event.group.consumer_group(),
            entry: &event.entry.entry,
        };
        // Flattening fails if another program wrote a non-object entry to the history.
        let text = serde_json::to_string(&data).unwrap_or_else(|_| {
            serde_json::json!({
                "streamPrefix": event.group.stream_prefix(),
                "consumerGroup": event.group.consumer_group(),
                "unreadable": event.entry.entry,
            })
            .to_string()
        });
        Bytes::from(format!("id: {}\nevent: group\ndata: {text}\n\n", event.entry.id))
    }
}
