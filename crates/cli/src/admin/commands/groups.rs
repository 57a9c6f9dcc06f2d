//! `rsc groups`.

use clap::Args;
use rsc_protocol::MetadataVersion;
use rsc_protocol::admin::GroupResponse;
use rsc_protocol::memory::MemoryCondition;
use rsc_protocol::problems::GroupProblems;

use super::lag::{backlog_fields, rate};
use super::problems;
use crate::admin::api::client::Client;
use crate::admin::args::CommonArguments;
use crate::admin::error::{CommandError, CommandResult};
use crate::admin::output::format::{NONE, Tone, escaped, field, or_unknown, plain, toned};
use crate::admin::output::screen::Screen;
use crate::admin::output::table::TableBuilder;

#[derive(Args, Clone, Debug)]
pub struct GroupsArguments {
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

/// Returns whether the group's metadata was ever loaded. If not, its counts are placeholders.
pub(crate) fn has_metadata(group: &GroupResponse) -> bool {
    group.healthy || group.metadata_version > MetadataVersion(0)
}

pub(crate) async fn groups(client: &Client, screen: &Screen, _: &GroupsArguments) -> CommandResult {
    let mut list = client.groups(None).await?;
    if screen.is_json() {
        let json = serde_json::to_string(&list).map_err(|error| CommandError::failed(error.to_string()))?;
        return screen.json(&json);
    }
    let mut table = TableBuilder::new(
        screen,
        &["STREAM", "GROUP", "STATUS", "SHARDS", "MEMBERS", "LAG", "ACK/S", "RESIZE"],
    );
    for group in &list.groups {
        let has_metadata = has_metadata(group);
        let backlog = group.flow.as_ref().and_then(|flow| flow.total);
        let [lag, ..] = backlog_fields(backlog);
        table.row([
            field(&group.stream_prefix),
            field(&group.consumer_group),
            problems::status(&group.problems, backlog.is_some()),
            or_unknown(has_metadata.then_some(group.shard_count)),
            or_unknown(has_metadata.then_some(group.live_members)),
            lag,
            rate(group.flow.as_ref().and_then(|flow| flow.ack_rate)),
            if group.active_migration.is_some() { toned("running", Tone::Waiting) } else { plain(NONE) },
        ]);
    }
    if table.is_empty() {
        screen.print("no groups; create one with rsc create STREAM GROUP")?;
    } else {
        table.print()?;
    }
    let mut groups = GroupProblems::of(list.groups);
    // It is the default of Redis to have no limit, and no group suffers from that yet.
    list.memory_problems.retain(|node| node.condition != MemoryCondition::NoLimit);
    if !list.memory_problems.is_empty() {
        problems::print(screen, &problems::describe_nodes(&list.memory_problems))?;
        groups = problems::without_nodes(groups);
    }
    problems::print(screen, &problems::list_titles(&groups))?;
    for key in &list.missing {
        screen.print(&escaped(&format!("{key} is indexed but its metadata is missing: run rsc doctor")))?;
    }
    Ok(())
}
