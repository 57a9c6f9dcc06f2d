//! `rsc events`.

use std::cmp::Reverse;

use clap::Args;
use futures_util::{StreamExt, stream};
use rsc_protocol::ErrorCode;
use rsc_protocol::monitoring::{EntryId, HistoryResponse};
use serde::Serialize;
use serde_json::{Value, json};

use crate::admin::api::client::{Client, monitoring_path};
use crate::admin::args::{CommonArguments, DEFAULT_PAGE_SIZE, PageArguments};
use crate::admin::error::{CommandError, CommandResult};
use crate::admin::output::format::escaped;
use crate::admin::output::screen::Screen;
use crate::admin::output::transitions::describe_entry;

/// Each group's history takes a request, so the number of groups is limited.
const MAX_GROUPS: usize = 1_000;
const CONCURRENT_REQUESTS: usize = 2;

/// Show the latest events of groups.
///
/// Events are printed oldest first. With --output json, they are one document, newest first.
#[derive(Args, Clone, Debug)]
pub struct EventsArguments {
    /// Only groups of this stream, or STREAM/GROUP
    #[arg(value_name = "STREAM")]
    stream: Option<String>,
    /// Only this group
    #[arg(value_name = "GROUP")]
    group: Option<String>,
    #[command(flatten)]
    page: PageArguments,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

/// An entry of a group's history.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct GroupEvent {
    stream_prefix: String,
    consumer_group: String,
    id: EntryId,
    entry: Value,
}

/// The newest events of one or more groups.
#[derive(Default)]
struct Page {
    /// Newest first.
    events: Vec<GroupEvent>,
    has_older: bool,
}

impl Page {
    /// Merges a group's `history`, and keeps the newest `limit` events.
    fn add(&mut self, history: HistoryResponse, limit: usize) {
        self.has_older |= history.next.is_some();
        self.events.extend(history.entries.into_iter().map(|row| GroupEvent {
            stream_prefix: history.stream_prefix.clone(),
            consumer_group: history.consumer_group.clone(),
            id: row.id,
            entry: row.entry,
        }));
        self.events.sort_by_key(|event| Reverse(event.id));
        // Events of different groups can have the same ID. The next page starts before that ID, so
        // this page keeps all of them.
        let Some(oldest) = self.events.get(limit.saturating_sub(1)).map(|event| event.id) else { return };
        let count = self.events.len();
        self.events.retain(|event| event.id >= oldest);
        self.has_older |= self.events.len() < count;
    }

    /// Returns the value of `--before` for the next page.
    fn next(&self) -> Option<EntryId> {
        self.events.last().filter(|_| self.has_older).map(|event| event.id)
    }
}

pub(crate) async fn events(client: &Client, screen: &Screen, arguments: &EventsArguments) -> CommandResult {
    let page = fetch_page(client, arguments).await?;
    if screen.is_json() {
        let document = json!({
            "streamPrefix": arguments.stream,
            "consumerGroup": arguments.group,
            "entries": page.events,
            "next": page.next(),
        });
        return screen.json(&document.to_string());
    }
    if page.events.is_empty() {
        return screen.print("no events");
    }
    for event in page.events.iter().rev() {
        let name = format!("{}/{}", event.stream_prefix, event.consumer_group);
        print_entry(screen, &name, event.id, &event.entry)?;
    }
    page.next().map_or(Ok(()), |next| screen.print(&format!("older events: --before {next}")))
}

async fn fetch_page(client: &Client, arguments: &EventsArguments) -> CommandResult<Page> {
    let groups = selected_groups(client, arguments).await?;
    let query = &arguments.page.query();
    let requests = groups.iter().map(|(stream, group)| async move {
        client.get::<HistoryResponse>(&monitoring_path(stream, group, &["history"]), query).await
    });
    let mut responses = stream::iter(requests).buffered(CONCURRENT_REQUESTS);
    let mut page = Page::default();
    let limit = arguments.page.limit.unwrap_or(DEFAULT_PAGE_SIZE) as usize;
    while let Some(response) = responses.next().await {
        match response {
            Ok(history) => page.add(history.value, limit),
            // The group was deleted after it was listed.
            Err(error) if error.code == Some(ErrorCode::GroupNotFound) && arguments.group.is_none() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(page)
}

/// Returns the stream and the name of each group that the arguments select.
async fn selected_groups(
    client: &Client,
    arguments: &EventsArguments,
) -> CommandResult<Vec<(String, String)>> {
    let groups: Vec<(String, String)> = match (&arguments.stream, &arguments.group) {
        (Some(stream), Some(group)) => vec![(stream.clone(), group.clone())],
        (Some(stream), None) => {
            client.group_names(stream).await?.into_iter().map(|group| (stream.clone(), group)).collect()
        }
        (None, _) => {
            let groups = client.groups(None).await?.groups.into_iter();
            groups.map(|group| (group.stream_prefix, group.consumer_group)).collect()
        }
    };
    if groups.len() > MAX_GROUPS {
        let message =
            format!("cannot merge the events of {} groups: the limit is {MAX_GROUPS}", groups.len());
        return Err(CommandError::usage(message).with_hint("name a stream or a group"));
    }
    Ok(groups)
}

/// Prints an event of the group `name` as one line.
fn print_entry(screen: &Screen, name: &str, id: EntryId, entry: &Value) -> CommandResult {
    let state = entry["state"].as_str().map(|state| format!(" {state}")).unwrap_or_default();
    let head = escaped(&format!("{} {name}{state}", time(entry, id)));
    let transitions = describe_entry(entry);
    if transitions.is_empty() {
        // Only the state has changed.
        return screen.print(&head);
    }
    screen.print(&format!("{head}: {}", transitions.join("; ")))
}

/// Returns the event's timestamp, falling back to the time in its id.
fn time(data: &Value, id: EntryId) -> String {
    if let Some(at) = data["at"].as_str() {
        return at.to_owned();
    }
    let millis = i64::try_from(id.milliseconds).ok();
    millis.map_or_else(|| id.to_string(), |millis| rsc_protocol::Timestamp::from_millis(millis).to_string())
}
