//! `rsc skip-wait`, and the description of a group's wait after a resize.

use std::collections::BTreeMap;

use clap::Args;
use reqwest::Method;
use rsc_protocol::ordering::{BlockingShard, OrderStatus, SkipWaitResponse};
use rsc_protocol::{ShardSet, pluralize};
use serde_json::json;

use super::mutation::{Mutation, Outcome};
use crate::admin::api::client::Client;
use crate::admin::args::{ChangeArguments, CommonArguments, GroupArguments};
use crate::admin::error::CommandResult;
use crate::admin::output::screen::Screen;

/// Give up key order for one resize of a waiting group.
///
/// After a resize, a group finishes all older messages before it starts newer ones. This ends that
/// wait. No message is lost, but a key's newer messages can be processed before its older ones.
#[derive(Args, Clone, Debug)]
pub struct SkipWaitArguments {
    #[command(flatten)]
    group: GroupArguments,
    /// Fail unless the group is waiting for this resize, as shown by rsc explain [default: the
    /// oldest one]
    #[arg(long, value_name = "EPOCH")]
    epoch: Option<u64>,
    /// Reason for the audit log
    #[arg(long, value_name = "TEXT")]
    reason: String,
    #[command(flatten)]
    change: ChangeArguments,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

pub(crate) async fn skip_wait(
    client: &Client,
    screen: &Screen,
    arguments: &SkipWaitArguments,
) -> CommandResult {
    let SkipWaitArguments { group: GroupArguments { stream, group }, epoch, reason, change, .. } = arguments;
    let path = ["streams", stream, "groups", group, "skip-wait"];
    let mut epoch = *epoch;
    if epoch.is_none() && !change.dry_run {
        // A dry run finds the epoch without the permission to read.
        let body =
            json!({"reason": reason, "requestedBy": change.requested_by(client.user())?, "dryRun": true});
        let plan: SkipWaitResponse = client.mutate(Method::POST, &path, &body).await?.value;
        epoch = Some(plan.epoch);
    }
    let describe = |response: SkipWaitResponse| {
        let (verb, epoch) = (if response.dry_run { "would give" } else { "gave" }, response.epoch);
        let mut lines =
            vec![format!("group {stream}/{group} {verb} up key order for the resize with epoch {epoch}")];
        let skipped = describe_shards(&response.skipped).into_iter();
        lines.extend(skipped.map(|shards| format!("- newer messages can overtake {shards}")));
        lines.extend(response.has_later_resize.then(|| "- it may still wait for a later resize".to_owned()));
        Outcome { lines, rejection: None }
    };
    let mutation =
        Mutation { method: Method::POST, path: &path, body: json!({"reason": reason, "epoch": epoch}) };
    mutation.run(client, screen, change, describe).await
}

/// Describes the shards that a group must finish after a resize to keep key order.
///
/// Returns one line per owner of the blocking shards that match `filter`.
pub(super) fn describe_key_order_wait(
    status: &OrderStatus,
    filter: impl Fn(&BlockingShard) -> bool,
) -> Vec<String> {
    let shards = describe_shards(status.waiting_for.iter().filter(|shard| filter(shard)));
    shards.iter().map(|shards| format!("to keep key order, newer messages wait for {shards}")).collect()
}

/// Returns a phrase per owner, such as `shards 0-1 of member "m1" (20 messages left)`.
fn describe_shards<'s>(shards: impl IntoIterator<Item = &'s BlockingShard>) -> Vec<String> {
    let mut by_owner: BTreeMap<_, (ShardSet, u64, bool)> = BTreeMap::new();
    for row in shards {
        let (shards, remaining, is_estimate) = by_owner.entry((row.paused, row.owner.as_ref())).or_default();
        shards.insert(row.shard_index);
        *remaining = remaining.saturating_add(row.remaining);
        *is_estimate |= row.remaining_is_estimate;
    }
    let phrases = by_owner.into_iter().map(|((paused, owner), (shards, remaining, is_estimate))| {
        let (owner, note) = match owner {
            _ if paused => (String::new(), "paused, "),
            Some(id) => (format!(" of member {id:?}"), ""),
            None => (String::new(), "no owner, "),
        };
        let about = if is_estimate { "about " } else { "" };
        format!("{}{owner} ({note}{about}{} left)", shards.describe(), pluralize(remaining, "message"))
    });
    phrases.collect()
}
