//! Queries shared by the checks. Managed services may deny any of them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use redis::Value;
use rsc_store::{ErrorDetail, NodeMemory, RedisNode, StoreError};

use crate::commands::maintenance::RedisContext;

/// A value, or the reason to display in its `unknown` finding.
pub(super) type Queried<T> = Result<T, String>;

/// A server's `INFO` output and settings.
#[derive(Debug)]
pub(super) struct ServerInfo {
    pub(super) node: RedisNode,
    pub(super) info: Queried<Info>,
    pub(super) memory: NodeMemory,
    settings: BTreeMap<&'static str, Queried<Option<String>>>,
}

/// The shipped users lack `CONFIG GET` on purpose, so granting it is not the advice.
const CONFIG_DENIED: &str = "CONFIG GET is denied, as intended, because it can reveal passwords";

const SETTINGS: [&str; 9] = [
    "appendfsync",
    "min-replicas-to-write",
    "min-replicas-max-lag",
    "repl-diskless-sync",
    "repl-diskless-sync-delay",
    "timeout",
    "tcp-keepalive",
    "busy-reply-threshold",
    "lua-time-limit",
];

impl ServerInfo {
    /// Queries a server, recording rejected commands as unknown values.
    ///
    /// # Errors
    /// Fails if the server is unavailable.
    pub(super) async fn fetch(redis: &RedisContext, node: &RedisNode) -> Result<Self, StoreError> {
        let info = match redis.admin.send_to_node(node, &redis::cmd("INFO")).await {
            Ok(reply) => text(&reply).ok_or("invalid reply".to_owned()),
            Err(error) => Err(rejection_reason(error)?),
        };
        let memory = NodeMemory::from_info(info.as_deref().unwrap_or_default());
        let info = info.map(|text| Info::parse(&text));
        let mut settings = BTreeMap::new();
        for name in SETTINGS {
            let reply = match redis.admin.send_to_node(node, redis::cmd("CONFIG").arg("GET").arg(name)).await
            {
                Ok(reply) => Ok(parse_config_value(&reply)),
                Err(error) if error.is_permission_denied() => Err(CONFIG_DENIED.to_owned()),
                Err(error) => Err(rejection_reason(error)?),
            };
            settings.insert(name, reply);
        }
        Ok(ServerInfo { node: node.clone(), info, memory, settings })
    }

    /// Returns a setting, or `None` if the server does not have it.
    ///
    /// A check need not report an error, because the `settings` finding covers all of them.
    pub(super) fn setting(&self, name: &'static str) -> Queried<Option<&str>> {
        match self.settings.get(name) {
            Some(Ok(value)) => Ok(value.as_deref()),
            Some(Err(reason)) => Err(reason.clone()),
            None => Err(format!("{name} was not queried")),
        }
    }

    /// Returns why some of the settings could not be read, if so.
    pub(super) fn settings_error(&self) -> Option<&str> {
        self.settings.values().find_map(|setting| setting.as_ref().err()).map(String::as_str)
    }

    pub(super) fn address(&self) -> &str {
        &self.node.address
    }
}

/// Returns the message of an error reply, without its hint to run `rsc doctor`. Propagates other errors.
pub(super) fn rejection_reason(error: StoreError) -> Result<String, StoreError> {
    match error {
        StoreError::Rejected(error) => Ok(error.message),
        other => Err(other),
    }
}

/// Limits the total time spent on failing queries, so that a dead master cannot stall the run.
#[derive(Debug)]
pub(super) struct FailureBudget {
    remaining: Duration,
}

impl FailureBudget {
    pub(super) fn new() -> Self {
        FailureBudget { remaining: Duration::from_mins(1) }
    }

    /// Runs `query` unless the budget is exhausted.
    pub(super) async fn run<T>(
        &mut self,
        query: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        if self.remaining.is_zero() {
            return Err(ErrorDetail::other("skipped after too many timeouts").unavailable());
        }
        let started = Instant::now();
        query.await.inspect_err(|_| self.remaining = self.remaining.saturating_sub(started.elapsed()))
    }
}

/// The fields of an `INFO` reply.
#[derive(Clone, Debug, Default)]
pub(super) struct Info(BTreeMap<String, String>);

impl Info {
    pub(super) fn parse(text: &str) -> Self {
        let pairs = text.lines().filter_map(|line| line.trim_end().split_once(':'));
        Info(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub(super) fn number(&self, name: &str) -> Option<u64> {
        self.get(name)?.parse().ok()
    }

    /// Returns the numbers of the databases that have keys.
    pub(super) fn used_databases(&self) -> impl Iterator<Item = u32> {
        self.0.keys().filter_map(|name| name.strip_prefix("db")?.parse().ok())
    }

    /// Returns the product and version. Valkey always reports `redis_version:7.2.4`, so that is
    /// tried last.
    pub(super) fn version(&self) -> Option<String> {
        let named = [
            ("valkey_version", "valkey"),
            ("dragonfly_version", "dragonfly"),
            ("kvrocks_version", "kvrocks"),
            ("redis_version", "redis"),
        ];
        named.iter().find_map(|(field, name)| Some(format!("{name} {}", self.get(field)?)))
    }

    /// `standalone`, `cluster` or `sentinel`.
    pub(super) fn mode(&self) -> Option<&str> {
        self.get("redis_mode").or(self.get("server_mode"))
    }
}

/// Returns those of `commands` that the server does not support.
pub(super) async fn missing_commands<'c>(
    redis: &RedisContext,
    node: &RedisNode,
    commands: &[&'c str],
) -> Result<Queried<Vec<&'c str>>, StoreError> {
    match redis.admin.missing_commands(node, commands).await {
        Ok(missing) => Ok(Ok(missing)),
        Err(StoreError::Unexpected(reason)) => Ok(Err(reason)),
        Err(error) => Ok(Err(rejection_reason(error)?)),
    }
}

pub(super) fn text(reply: &Value) -> Option<String> {
    match reply {
        Value::BulkString(bytes) => Some(String::from_utf8_lossy(bytes).into_owned()),
        Value::VerbatimString { text, .. } | Value::SimpleString(text) => Some(text.clone()),
        Value::Int(number) => Some(number.to_string()),
        Value::Okay => Some("OK".to_owned()),
        _ => None,
    }
}

fn parse_config_value(reply: &Value) -> Option<String> {
    match reply {
        Value::Array(items) => items.get(1).and_then(text),
        Value::Map(pairs) => pairs.first().and_then(|(_, value)| text(value)),
        _ => None,
    }
}

/// Returns the `TYPE` of `key`.
pub(super) async fn key_type(redis: &RedisContext, key: &str) -> Result<String, StoreError> {
    let reply = redis.admin.send_by_key(key, redis::cmd("TYPE").arg(key)).await?;
    text(&reply).ok_or_else(|| StoreError::Unexpected("expected a string from TYPE".to_owned()))
}

/// Returns the `PTTL` of `key`: -1 if it has no TTL, -2 if it does not exist.
pub(super) async fn ttl_ms(redis: &RedisContext, key: &str) -> Result<i64, StoreError> {
    match redis.admin.send_by_key(key, redis::cmd("PTTL").arg(key)).await? {
        Value::Int(left) => Ok(left),
        _ => Err(StoreError::Unexpected("expected an integer from PTTL".to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_valkey() {
        let info = Info::parse(
            "# Server\r\nredis_version:7.2.4\r\nvalkey_version:8.1.8\r\nserver_mode:standalone\r\n",
        );
        assert_eq!((info.version().as_deref(), info.mode()), (Some("valkey 8.1.8"), Some("standalone")));
        let info = Info::parse("redis_version:6.2.14\nredis_mode:cluster\n");
        assert_eq!((info.version().as_deref(), info.mode()), (Some("redis 6.2.14"), Some("cluster")));
        assert_eq!(Info::parse("").version(), None);
    }
}
