//! Finds cluster slots that an interrupted reshard has left on two nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rsc_protocol::shell_quote;
use rsc_store::{NodeRole, StoreError};

use super::query::{ServerInfo, text};
use super::report::Report;
use crate::commands::maintenance::RedisContext;
use crate::config::RedisMode;

/// A running reshard opens one slot after another, so only a slot that stays open this long is reported.
const RECHECK_DELAY: Duration = Duration::from_secs(1);

pub(super) async fn check(
    redis: &RedisContext,
    servers: &[ServerInfo],
    report: &mut Report,
) -> Result<(), StoreError> {
    if redis.config.redis.mode != RedisMode::Cluster {
        return Ok(());
    }
    let open_before = find_open_slots(redis, servers).await?;
    if open_before.is_empty() {
        return Ok(());
    }
    tokio::time::sleep(RECHECK_DELAY).await;
    let open_now = find_open_slots(redis, servers).await?;
    for (slot, address) in open_now.into_iter().filter(|(slot, _)| open_before.contains_key(slot)) {
        report.error(
            "slots",
            address,
            format!("slot {slot} is being moved between nodes, which stops the groups and shards in it"),
            format!(
                "if no reshard is running, finish the move: redis-cli --cluster fix {}",
                shell_quote(address)
            ),
        );
    }
    Ok(())
}

/// Returns each open slot with one of its two nodes. A node knows only of its own.
async fn find_open_slots<'s>(
    redis: &RedisContext,
    servers: &'s [ServerInfo],
) -> Result<BTreeMap<u16, &'s str>, StoreError> {
    let mut open = BTreeMap::new();
    for server in servers.iter().filter(|server| server.node.role == NodeRole::Master) {
        let reply = redis.admin.send_to_node(&server.node, redis::cmd("CLUSTER").arg("NODES")).await?;
        let slots = parse_open_slots(&text(&reply).unwrap_or_default());
        open.extend(slots.into_iter().map(|slot| (slot, server.address())));
    }
    Ok(open)
}

/// `CLUSTER NODES` shows a slot that leaves as `[5->-ID]`, and one that arrives as `[5-<-ID]`.
fn parse_open_slots(nodes: &str) -> BTreeSet<u16> {
    let slot_of = |word: &str| word.strip_prefix('[')?.split_once('-')?.0.parse().ok();
    nodes.split_whitespace().filter_map(slot_of).collect()
}
