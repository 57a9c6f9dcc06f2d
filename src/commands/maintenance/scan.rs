//! A throttled `SCAN` for the coordinator's keys.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use redis::Value;
use rsc_store::{ErrorDetail, NodeRole, RedisNode, StoreError};

use super::RedisContext;

#[derive(Clone, Copy, Debug)]
pub(super) struct ScanOptions {
    /// The `COUNT` argument of `SCAN`.
    pub(super) count: u32,
    /// Delay between calls.
    pub(super) pause: Duration,
    pub(super) time_limit: Duration,
}

impl ScanOptions {
    /// At most about 100,000 keys per second.
    pub(super) const DEFAULT: ScanOptions =
        ScanOptions { count: 1_000, pause: Duration::from_millis(10), time_limit: Duration::from_mins(10) };
    pub(super) const INTERACTIVE: ScanOptions =
        ScanOptions { time_limit: Duration::from_mins(1), ..ScanOptions::DEFAULT };
}

#[derive(Debug, thiserror::Error)]
#[error("the scan of {address} did not end within {limit}; raise the time limit or the scan count")]
struct ScanTimeout {
    address: String,
    limit: humantime::Duration,
}

/// Finds the `<prefix>:{...}:*` keys on all masters, skipping names that are not UTF-8.
///
/// Keys created or deleted during the scan may be missed.
///
/// # Errors
/// Fails on a Redis error or if the time limit is exceeded.
pub(super) async fn scan_group_keys(
    redis: &RedisContext,
    options: ScanOptions,
) -> Result<BTreeSet<String>, StoreError> {
    match scan_group_keys_partial(redis, options).await {
        (keys, None) => Ok(keys),
        (_, Some(error)) => Err(error),
    }
}

/// Like [`scan_group_keys`], but returns the keys found together with the first error.
pub(super) async fn scan_group_keys_partial(
    redis: &RedisContext,
    options: ScanOptions,
) -> (BTreeSet<String>, Option<StoreError>) {
    let pattern = format!("{}:{{*}}:*", escape_glob(redis.keys.prefix()));
    let nodes = match redis.admin.nodes().await {
        Ok(nodes) => nodes,
        Err(error) => return (BTreeSet::new(), Some(error)),
    };
    let has_master = nodes.iter().any(|node| node.role == NodeRole::Master);
    let end = Instant::now() + options.time_limit;
    let mut found = BTreeSet::new();
    let mut failure = None;
    for node in nodes.iter().filter(|node| node.role == NodeRole::Master || !has_master) {
        if let Err(error) = scan(redis, node, &pattern, options, end, &mut found).await {
            failure.get_or_insert(error);
        }
    }
    (found, failure)
}

async fn scan(
    redis: &RedisContext,
    node: &RedisNode,
    pattern: &str,
    options: ScanOptions,
    end: Instant,
    found: &mut BTreeSet<String>,
) -> Result<(), StoreError> {
    let mut cursor = "0".to_owned();
    loop {
        let mut command = redis::cmd("SCAN");
        command.arg(&cursor).arg("MATCH").arg(pattern).arg("COUNT").arg(options.count);
        let (next, keys) = page(redis.admin.send_to_node(node, &command).await?)
            .ok_or_else(|| StoreError::Unexpected(format!("invalid SCAN reply from {}", node.address)))?;
        found.extend(keys.into_iter().filter_map(|key| String::from_utf8(key).ok()));
        if next == "0" {
            return Ok(());
        }
        cursor = next;
        if Instant::now() >= end {
            let timeout = ScanTimeout { address: node.address.clone(), limit: options.time_limit.into() };
            return Err(ErrorDetail::other(timeout).unavailable());
        }
        tokio::time::sleep(options.pause).await;
    }
}

/// Parses a `SCAN` reply into its cursor and keys.
fn page(reply: Value) -> Option<(String, Vec<Vec<u8>>)> {
    let [cursor, keys]: [Value; 2] = reply.into_sequence().ok()?.try_into().ok()?;
    let Value::BulkString(cursor) = cursor else { return None };
    let key = |value| match value {
        Value::BulkString(key) => Some(key),
        _ => None,
    };
    let keys = keys.into_sequence().ok()?.into_iter().map(key).collect::<Option<_>>()?;
    Some((String::from_utf8(cursor).ok()?, keys))
}

fn escape_glob(text: &str) -> String {
    let mut pattern = String::with_capacity(text.len());
    for character in text.chars() {
        if matches!(character, '*' | '?' | '[' | ']' | '^' | '-' | '\\') {
            pattern.push('\\');
        }
        pattern.push(character);
    }
    pattern
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_glob_characters() {
        assert_eq!(escape_glob("a:b"), "a:b");
        assert_eq!(escape_glob("a*[b]?\\"), "a\\*\\[b\\]\\?\\\\");
    }

    #[test]
    fn parses_scan_reply() {
        let bulk = |text: &str| Value::BulkString(text.into());
        let keys = Value::Array(vec![bulk("k")]);
        let found = page(Value::Array(vec![bulk("17"), keys.clone()]));
        assert_eq!(found, Some(("17".to_owned(), vec![b"k".to_vec()])));
        for reply in [Value::Nil, Value::Array(vec![bulk("0")]), Value::Array(vec![keys.clone(), keys])] {
            assert_eq!(page(reply), None);
        }
    }
}
