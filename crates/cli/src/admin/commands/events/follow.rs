//! `rsc events --follow`.

use std::collections::HashMap;
use std::time::Duration;

use eventsource_stream::{Event, EventStreamError, Eventsource};
use futures_util::{Stream, StreamExt, stream};
use rsc_client::TransportError;
use rsc_process::log_writer::print_line;
use rsc_protocol::admin::GroupResponse;
use rsc_protocol::monitoring::EntryId;
use serde_json::{Value, json};

use super::{EventsArguments, print_entry};
use crate::admin::api::client::{Client, EventStream, Subscription, all_unavailable};
use crate::admin::error::CommandResult;
use crate::admin::output::format::escaped;
use crate::admin::output::screen::Screen;

/// Delay after every coordinator has failed.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// The server sends a keep-alive comment at least every 15 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(45);

/// Position in the event stream.
struct Cursor {
    /// Sent as `Last-Event-ID` when reconnecting.
    last: Option<String>,
    /// The last ID by stream and group, for skipping events that are replayed after a reconnect.
    last_per_group: HashMap<(String, String), EntryId>,
    /// The number of events printed.
    count: u64,
}

pub(super) async fn follow(client: &Client, screen: &Screen, arguments: &EventsArguments) -> CommandResult {
    let mut query = Vec::new();
    query.extend(arguments.stream.clone().map(|stream| ("stream", stream)));
    query.extend(arguments.group.clone().map(|group| ("group", group)));
    let mut cursor = Cursor { last: arguments.after.clone(), last_per_group: HashMap::new(), count: 0 };
    let mut attempt = 0_usize;
    let mut has_connected = false;
    let mut unavailable = Vec::new();
    loop {
        match client.subscribe(attempt, &query, cursor.last.as_deref()).await? {
            Subscription::Open(connection) => {
                let address = connection.address.clone();
                unavailable.clear();
                if has_connected {
                    print_line(&format!("resumed at {address}"));
                } else if let Some(notice) = missing_group_notice(client, arguments).await {
                    print_line(&escaped(&notice));
                }
                has_connected = true;
                // Set a resume point now, in case the connection drops before the first event.
                if cursor.last.is_none() {
                    cursor.last = connection.date.map(|date| format!("{}-0", date.as_millis()));
                }
                let reason = print_events(*connection, screen, arguments.count, &mut cursor).await?;
                if arguments.count.is_some_and(|count| cursor.count >= count) {
                    return Ok(());
                }
                print_line(&escaped(&format!("disconnected from {address}: {reason}")));
            }
            Subscription::Unavailable(reason) => unavailable.push(reason),
        }
        attempt = attempt.wrapping_add(1);
        if unavailable.len() >= client.addresses().count() {
            if !has_connected {
                return Err(all_unavailable(&unavailable));
            }
            unavailable.clear();
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }
}

/// Returns a notice if no group matches the filter, which may indicate a typo.
async fn missing_group_notice(client: &Client, arguments: &EventsArguments) -> Option<String> {
    let stream = arguments.stream.as_ref()?;
    let list = client.groups(Some(stream)).await.ok()?;
    let matches =
        |group: &GroupResponse| arguments.group.as_ref().is_none_or(|name| group.consumer_group == *name);
    let problem = match &arguments.group {
        Some(group) => format!("group {stream}/{group} does not exist"),
        None => format!("no group exists on stream {stream}"),
    };
    let exists = list.groups.iter().any(matches);
    (!exists).then(|| format!("{problem}; waiting for it to be created (see rsc groups)"))
}

/// Prints events until `count` is reached or the stream ends. Returns the disconnect reason.
async fn print_events(
    connection: EventStream,
    screen: &Screen,
    count: Option<u64>,
    cursor: &mut Cursor,
) -> CommandResult<String> {
    let chunks = stream::unfold(connection.response, |mut response| async move {
        response.chunk().await.transpose().map(|chunk| (chunk, response))
    });
    let mut events = Box::pin(events(chunks, IDLE_TIMEOUT));
    loop {
        match events.next().await {
            None => return Ok("connection closed".to_owned()),
            Some(Err(reason)) => return Ok(reason),
            Some(Ok(event)) => {
                print_event(&event, screen, cursor)?;
                if count.is_some_and(|count| cursor.count >= count) {
                    return Ok(String::new());
                }
            }
        }
    }
}

/// Parses server-sent events, failing if no bytes arrive within `idle_timeout`.
fn events<B: AsRef<[u8]>>(
    chunks: impl Stream<Item = reqwest::Result<B>>,
    idle_timeout: Duration,
) -> impl Stream<Item = Result<Event, String>> {
    let timed = stream::unfold(Box::pin(chunks), move |mut chunks| async move {
        let chunk = match tokio::time::timeout(idle_timeout, chunks.next()).await {
            Ok(chunk) => chunk?.map_err(|error| TransportError::from(error).to_string()),
            Err(_) => Err("idle timeout".to_owned()),
        };
        Some((chunk, chunks))
    });
    timed.eventsource().map(|event| {
        event.map_err(|error| match error {
            EventStreamError::Transport(reason) => reason,
            error => error.to_string(),
        })
    })
}

/// Prints an event unless it is a duplicate.
fn print_event(event: &Event, screen: &Screen, cursor: &mut Cursor) -> CommandResult {
    let mut data: Value =
        serde_json::from_str(&event.data).unwrap_or_else(|_| json!({"unreadable": event.data}));
    let text = |name: &str| data[name].as_str().unwrap_or_default().to_owned();
    let stream = text("streamPrefix");
    let group = text("consumerGroup");
    if let Ok(id) = event.id.parse::<EntryId>() {
        let last = cursor.last_per_group.entry((stream.clone(), group.clone())).or_insert(EntryId::MIN);
        if id <= *last {
            return Ok(());
        }
        *last = id;
        cursor.last = Some(event.id.clone());
    }
    cursor.count += 1;
    if screen.is_json() {
        if let Some(object) = data.as_object_mut() {
            object.insert("id".to_owned(), json!(event.id));
        }
        return screen.json(&data.to_string());
    }
    print_entry(screen, &format!("{stream}/{group}"), &event.id, &data)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn comments_reset_idle_timeout() {
        let idle_timeout = Duration::from_millis(90);
        // Each chunk arrives within the timeout, but together they exceed it.
        let parts = [": still here\n\n"; 6].into_iter().chain(["data: x\n\n"]);
        let chunks = stream::iter(parts).then(|part| async move {
            tokio::time::sleep(idle_timeout / 3).await;
            reqwest::Result::Ok(part)
        });
        let mut events = Box::pin(events(chunks.chain(stream::pending()), idle_timeout));
        assert_eq!(events.next().await.unwrap().unwrap().data, "x");
        assert_eq!(events.next().await.unwrap().unwrap_err(), "idle timeout");
    }
}
