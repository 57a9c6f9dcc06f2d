//! `rsc give-up-order`, and the description of a group's wait after a resize.

use std::collections::BTreeMap;

use clap::Args;
use reqwest::Method;
use rsc_protocol::ordering::{BlockingShard, GiveUpOrderResponse, OrderStatus};
use rsc_protocol::{ShardSet, pluralize};
use serde_json::json;

use super::mutation::{Mutation, Outcome};
use crate::admin::api::client::Client;
use crate::admin::args::{ChangeArguments, CommonArguments, GroupArguments};
use crate::admin::error::CommandResult;
use crate::admin::output::format::at_least;
use crate::admin::output::screen::Screen;

/// Give up key order for one resize of a waiting group.
///
/// After a resize, a group holds back newer messages until older ones are finished. This ends that
/// wait. No message is lost, but a key's newer messages can be processed before its older ones.
#[derive(Args, Clone, Debug)]
pub struct GiveUpOrderArguments {
    #[command(flatten)]
    group: GroupArguments,
    /// Fail unless the group is waiting for this resize; rsc describe shows it [default: the
    /// oldest one]
    #[arg(long, value_name = "EPOCH")]
    epoch: Option<u64>,
    #[command(flatten)]
    change: ChangeArguments,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

pub(crate) async fn give_up_order(
    client: &Client,
    screen: &Screen,
    arguments: &GiveUpOrderArguments,
) -> CommandResult {
    let GiveUpOrderArguments { group: GroupArguments { stream, group }, epoch, change, .. } = arguments;
    let path = ["streams", stream, "groups", group, "give-up-order"];
    let mut epoch = *epoch;
    if epoch.is_none() && !change.dry_run {
        // Name the epoch in the request, so that it cannot apply to a later resize than the one that the
        // user confirms. A dry run finds the epoch without the permission to read.
        let dry_run = Mutation { method: Method::POST, path: &path, body: json!({}) };
        let plan: GiveUpOrderResponse = dry_run.request(client, change, true).await?.value;
        epoch = Some(plan.epoch);
    }
    let mutation = Mutation { method: Method::POST, path: &path, body: json!({"epoch": epoch}) };
    mutation.run(client, screen, change, |response| describe_outcome(&arguments.group, &response)).await
}

fn describe_outcome(
    GroupArguments { stream, group }: &GroupArguments,
    response: &GiveUpOrderResponse,
) -> Outcome {
    let verb = if response.dry_run { "would give" } else { "gave" };
    let epoch = response.epoch;
    let mut lines =
        vec![format!("group {stream}/{group} {verb} up key order for the resize with epoch {epoch}")];
    for shards in describe_shards(&response.overtaken) {
        lines.push(format!("- newer messages can overtake {shards}"));
    }
    if response.has_later_resize {
        lines.push("- it may still wait for a later resize".to_owned());
    }
    Outcome { names_its_target: true, ..Outcome::lines(lines) }
}

/// Describes the shards that a group must finish after a resize to keep key order.
///
/// Returns one line per owner of the blocking shards.
pub(super) fn describe_key_order_wait(status: &OrderStatus) -> Vec<String> {
    let Some(epoch) = status.next_epoch else { return Vec::new() };
    let shards = describe_shards(&status.waiting_for);
    shards
        .iter()
        .map(|shards| format!("newer messages wait for {shards}, from before epoch {epoch}"))
        .collect()
}

/// The older messages that are left in some shards.
#[derive(Default)]
struct Remaining {
    shards: ShardSet,
    messages: u64,
    is_at_least: bool,
}

/// The member that is expected to finish a shard's older messages, or why there is none.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Reader<'a> {
    NoOwner,
    Member(&'a str),
    Paused,
}

/// Returns a phrase per owner, such as `shards 0-1 of member "m1" (20 messages left)`.
fn describe_shards<'s>(shards: impl IntoIterator<Item = &'s BlockingShard>) -> Vec<String> {
    let mut by_reader: BTreeMap<Reader<'_>, Remaining> = BTreeMap::new();
    for shard in shards {
        let reader = match &shard.owner {
            _ if shard.paused => Reader::Paused,
            Some(member_id) => Reader::Member(member_id),
            None => Reader::NoOwner,
        };
        let remaining = by_reader.entry(reader).or_default();
        remaining.shards.insert(shard.shard_index);
        remaining.messages = remaining.messages.saturating_add(shard.remaining);
        remaining.is_at_least |= shard.remaining_is_at_least;
    }
    by_reader.iter().map(|(reader, remaining)| describe_remaining(reader, remaining)).collect()
}

fn describe_remaining(reader: &Reader<'_>, remaining: &Remaining) -> String {
    let shards = remaining.shards.describe();
    let left =
        format!("{}{} left", at_least(remaining.is_at_least), pluralize(remaining.messages, "message"));
    match reader {
        Reader::NoOwner => format!("{shards} (no owner, {left})"),
        Reader::Member(member_id) => format!("{shards} of member {member_id:?} ({left})"),
        Reader::Paused => format!("{shards} (paused, {left})"),
    }
}
