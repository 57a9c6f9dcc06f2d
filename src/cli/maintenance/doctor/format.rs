//! Formatting helpers for findings.

use std::collections::BTreeMap;

use rsc_protocol::pluralize;

use super::query::ServerInfo;
use crate::cli::maintenance::abbreviate_list;
use crate::config::RedisMode;

/// Returns the value of `redis.mode`.
pub(super) fn mode_name(mode: RedisMode) -> &'static str {
    match mode {
        RedisMode::Standalone => "standalone",
        RedisMode::Cluster => "cluster",
        RedisMode::Sentinel => "sentinel",
    }
}

pub(super) fn addresses(servers: &[ServerInfo]) -> String {
    abbreviate_list(&servers.iter().map(|server| server.address().to_owned()).collect::<Vec<_>>())
}

/// Groups servers by value and returns `(addresses, value)` pairs.
pub(super) fn grouped<'s>(rows: impl Iterator<Item = (&'s ServerInfo, String)>) -> Vec<(String, String)> {
    let mut groups: BTreeMap<String, Vec<ServerInfo>> = BTreeMap::new();
    for (server, value) in rows {
        groups.entry(value).or_default().push(server.clone());
    }
    groups.into_iter().map(|(value, servers)| (addresses(&servers), value)).collect()
}

/// `1 server`, `2 servers`.
pub(super) fn count(number: usize, value: &str) -> String {
    pluralize(u64::try_from(number).unwrap_or(u64::MAX), value)
}
