//! Formatting helpers for findings.

use std::collections::BTreeMap;

use rsc_protocol::pluralize;

use super::query::ServerInfo;
use crate::commands::maintenance::abbreviate_list;

pub(super) fn addresses<'s>(servers: impl IntoIterator<Item = &'s ServerInfo>) -> String {
    abbreviate_list(&servers.into_iter().map(|server| server.address().to_owned()).collect::<Vec<_>>())
}

/// Groups servers by value and returns `(addresses, value)` pairs.
pub(super) fn grouped(rows: Vec<(&ServerInfo, String)>) -> Vec<(String, String)> {
    let mut groups: BTreeMap<String, Vec<&ServerInfo>> = BTreeMap::new();
    for (server, value) in rows {
        groups.entry(value).or_default().push(server);
    }
    groups.into_iter().map(|(value, servers)| (addresses(servers), value)).collect()
}

/// `1 server`, `2 servers`.
pub(super) fn count(number: usize, noun: &str) -> String {
    pluralize(number as u64, noun)
}
