//! `GET /monitoring/events` (protocol 8): changes of groups as server-sent events.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use actix_web::http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderName};
use actix_web::http::{ConnectionType, Method, Version};
use actix_web::web::{Bytes, Data};
use actix_web::{HttpMessage, HttpRequest, HttpResponse, HttpResponseBuilder};
use futures_util::{Stream, stream};
use rsc_actors::CoordinatorError;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::{ErrorCode, GroupKey};
use serde::Serialize;
use tokio::sync::broadcast::error::RecvError;

use crate::auth::Caller;
use crate::http::AppState;
use crate::http::error::ApiError;
use crate::http::extract::query::{Query, invalid_parameter};
use crate::services::events::{Event, Replay, Subscription};

/// Query parameters.
pub(crate) const PARAMETERS: &[&str] = &["stream", "group", "lastEventId"];
/// Sent by browsers that come back.
const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
/// How often something is sent, so that proxies keep the connection and we notice who has gone.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// How often it is looked whether this process ends.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// What an event says.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct EventData<'a> {
    stream_prefix: &'a str,
    consumer_group: &'a str,
    #[serde(flatten)]
    entry: &'a serde_json::Value,
}

/// Which groups somebody wants to hear of.
struct Filter {
    stream: Option<String>,
    group: Option<String>,
}

impl Filter {
    fn matches(&self, key: &GroupKey) -> bool {
        self.stream.as_deref().is_none_or(|name| name == key.stream_prefix())
            && self.group.as_deref().is_none_or(|name| name == key.consumer_group())
    }
}

/// The answer. It goes on until the client hangs up, falls too far behind, this process ends, or the token
/// is over with which it came.
pub(crate) async fn events(request: HttpRequest, state: Data<AppState>) -> Result<HttpResponse, ApiError> {
    let query = Query::of(&request)?;
    let parameter = |name: &str| query.get(name).map(str::to_owned);
    let last = match request.headers().get(LAST_EVENT_ID) {
        Some(value) => Some(value.to_str().unwrap_or_default().to_owned()),
        None => parameter("lastEventId"),
    };
    let after = match last.as_deref() {
        None | Some("") => None,
        Some(text) => Some(text.parse::<EntryId>().map_err(|_| {
            invalid_parameter(
                "Last-Event-ID",
                text,
                "the id of an event: milliseconds-sequence, e.g. 1700000000000-0",
            )
        })?),
    };
    let filter = Filter { stream: parameter("stream"), group: parameter("group") };
    if state.coordinator.is_terminating() {
        return Err(CoordinatorError::terminating().into());
    }
    if request.method() == Method::HEAD {
        // There is no end of it to wait for, and nobody who would notice that the client has gone.
        return Ok(head().finish());
    }
    // First the place among the listeners: what happens while the past is read is heard afterwards.
    let subscription = state.events.subscribe().ok_or_else(|| {
        ApiError::new(
            ErrorCode::CoordinatorOverloaded,
            "too many listen to events already: try another instance",
        )
    })?;
    let caller = request.extensions().get::<Caller>().cloned().unwrap_or_else(Caller::anonymous);
    let feed = Feed::new(state, caller, filter, subscription, after);
    let mut response = head().streaming(feed.into_stream());
    if request.version() < Version::HTTP_11 {
        // It knows no chunks: the end of the connection is the end of the answer.
        response.head_mut().no_chunking(true);
        response.head_mut().set_connection_type(ConnectionType::Close);
    }
    Ok(response)
}

/// The answer without its body.
fn head() -> HttpResponseBuilder {
    let mut response = HttpResponse::Ok();
    response
        .insert_header((CONTENT_TYPE, "text/event-stream; charset=utf-8"))
        .insert_header((CACHE_CONTROL, "no-store"))
        .insert_header(("x-accel-buffering", "no"));
    response
}

/// What is still to be read of the past.
enum ReplayState {
    /// After this event; nothing is read yet.
    Pending(EntryId),
    Running(Replay),
    Done,
}

/// What is sent to one client.
struct Feed {
    state: Data<AppState>,
    caller: Caller,
    filter: Filter,
    subscription: Subscription,
    replay: ReplayState,
    /// What was read of the past and not told yet.
    backlog: VecDeque<Event>,
    /// The last event of each group that was told from the past: it may come again.
    replayed: HashMap<GroupKey, EntryId>,
    preamble_sent: bool,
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
            preamble_sent: false,
            last_sent: tokio::time::Instant::now(),
        }
    }

    fn into_stream(self) -> impl Stream<Item = Result<Bytes, actix_web::Error>> {
        stream::unfold(self, |mut feed| async move { feed.next().await.map(|bytes| (Ok(bytes), feed)) })
    }

    async fn next(&mut self) -> Option<Bytes> {
        if !self.preamble_sent {
            self.preamble_sent = true;
            // Come back after two seconds.
            return Some(Bytes::from_static(b"retry: 2000\n: connected\n\n"));
        }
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
                // It comes back with the last event it has.
                Err(error) => {
                    tracing::debug!(
                        reason = error.message,
                        "a client of events is let go: the past cannot be read"
                    );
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
                    tracing::info!(missed, "a client of events does not keep up and is let go");
                    self.subscription.lagged = true;
                    return None;
                }
                Ok(Err(RecvError::Closed)) => return None,
                Err(_) if self.last_sent.elapsed() >= KEEP_ALIVE => {
                    self.last_sent = tokio::time::Instant::now();
                    return Some(Bytes::from_static(b": still here\n\n"));
                }
                Err(_) => {}
            }
        }
    }

    /// Some more of the past.
    async fn next_replay_batch(&mut self) -> Result<Vec<Event>, CoordinatorError> {
        let (events, coordinator) = (&self.state.events, &self.state.coordinator);
        let mut replay = match std::mem::replace(&mut self.replay, ReplayState::Done) {
            ReplayState::Done => return Ok(Vec::new()),
            ReplayState::Running(replay) => replay,
            ReplayState::Pending(after) => {
                Replay::new(events, coordinator, after, |group| self.filter.matches(group)).await?
            }
        };
        let read = replay.next(events, coordinator).await?;
        if !read.is_empty() {
            self.replay = ReplayState::Running(replay);
        }
        Ok(read)
    }

    /// This process ends, or the token is over.
    fn should_close(&self) -> bool {
        self.state.coordinator.is_terminating() || self.caller.is_expired()
    }

    fn encode(&mut self, event: &Event) -> Bytes {
        self.last_sent = tokio::time::Instant::now();
        let data = EventData {
            stream_prefix: event.group.stream_prefix(),
            consumer_group: event.group.consumer_group(),
            entry: &event.entry.entry,
        };
        // A history that somebody else has written to may hold something that is no object.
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
