//! What a server says about itself: `INFO`, `CONFIG GET`, `COMMAND INFO`. Managed servers forbid some of it; what could
//! not be asked stays unknown, with the reason.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use redis::Value;
use rsc_store::{RedisNode, StoreError};

use crate::cli::maintenance::RedisContext;

/// Something that was asked, or why it could not be.
pub(super) type Queried<T> = Result<T, String>;

/// One server and what it says about itself.
#[derive(Clone, Debug)]
pub(super) struct ServerInfo {
    pub(super) node: RedisNode,
    pub(super) info: Queried<Info>,
    settings: BTreeMap<&'static str, Queried<Option<String>>>,
}

/// The settings that are asked for.
const SETTINGS: [&str; 7] = [
    "save",
    "stop-writes-on-bgsave-error",
    "min-replicas-to-write",
    "timeout",
    "tcp-keepalive",
    "busy-reply-threshold",
    "lua-time-limit",
];

impl ServerInfo {
    /// Asks a server that answers.
    ///
    /// # Errors
    /// When it no longer does.
    pub(super) async fn fetch(redis: &RedisContext, node: &RedisNode) -> Result<Self, StoreError> {
        let info = match redis.admin.send_to_node(node, &redis::cmd("INFO")).await {
            Ok(reply) => text(&reply).map(|text| Info::parse(&text)).ok_or("INFO answers no text".to_owned()),
            Err(error) => Err(rejection_reason(error)?),
        };
        let mut settings = BTreeMap::new();
        for name in SETTINGS {
            let reply = match redis.admin.send_to_node(node, redis::cmd("CONFIG").arg("GET").arg(name)).await
            {
                Ok(reply) => Ok(parse_config_value(&reply)),
                Err(error) => Err(rejection_reason(error)?),
            };
            settings.insert(name, reply);
        }
        Ok(ServerInfo { node: node.clone(), info, settings })
    }

    /// A setting; `None` where the server has none of that name.
    pub(super) fn setting(&self, name: &'static str) -> Queried<Option<&str>> {
        match self.settings.get(name) {
            Some(Ok(value)) => Ok(value.as_deref()),
            Some(Err(reason)) => Err(reason.clone()),
            None => Err(format!("{name} was not asked for")),
        }
    }

    pub(super) fn address(&self) -> &str {
        &self.node.address
    }
}

/// The words of a server that refused; every other failure is one of the connection.
pub(super) fn rejection_reason(error: StoreError) -> Result<String, StoreError> {
    match error {
        StoreError::Rejected(text) => Ok(text),
        other => Err(other),
    }
}

/// The words of whatever went wrong: what could not be asked is unknown, with the reason, and the rest is asked all the same.
pub(super) fn words(error: StoreError) -> String {
    match error {
        StoreError::Rejected(text) | StoreError::WrongType(text) => text,
        other => other.to_string(),
    }
}

/// How long the doctor waits in all for questions about keys that are not answered: with one master of a cluster dead, what
/// lies on the others is still looked at, and the examination ends.
#[derive(Debug)]
pub(super) struct FailureBudget {
    remaining: Duration,
}

impl FailureBudget {
    pub(super) fn new() -> Self {
        FailureBudget { remaining: Duration::from_secs(60) }
    }

    /// Asks, unless too much time has gone into questions without an answer.
    pub(super) async fn run<T>(&mut self, query: impl Future<Output = Result<T, StoreError>>) -> Queried<T> {
        if self.remaining.is_zero() {
            return Err("not asked: too many questions before were not answered".to_owned());
        }
        let started = Instant::now();
        query.await.map_err(|error| {
            self.remaining = self.remaining.saturating_sub(started.elapsed());
            words(error)
        })
    }
}

/// What `INFO` says, by name.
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

    /// The server's kind and version. Valkey says that it is Redis 7.2.4 whatever it is.
    pub(super) fn version(&self) -> Option<String> {
        let named =
            [("valkey_version", "valkey"), ("dragonfly_version", "dragonfly"), ("redis_version", "redis")];
        named.iter().find_map(|(field, name)| Some(format!("{name} {}", self.get(field)?)))
    }

    /// `standalone`, `cluster` or `sentinel`.
    pub(super) fn mode(&self) -> Option<&str> {
        self.get("redis_mode").or(self.get("server_mode"))
    }
}

/// Which of the commands the server does not have.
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

/// Text of an answer.
pub(super) fn text(reply: &Value) -> Option<String> {
    match reply {
        Value::BulkString(bytes) => Some(String::from_utf8_lossy(bytes).into_owned()),
        Value::VerbatimString { text, .. } | Value::SimpleString(text) => Some(text.clone()),
        Value::Int(number) => Some(number.to_string()),
        Value::Okay => Some("OK".to_owned()),
        _ => None,
    }
}

/// The one value of `CONFIG GET name`.
fn parse_config_value(reply: &Value) -> Option<String> {
    match reply {
        Value::Array(items) => items.get(1).and_then(text),
        Value::Map(pairs) => pairs.first().and_then(|(_, value)| text(value)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valkey_is_not_taken_for_the_redis_it_says_it_is() {
        let info = Info::parse(
            "# Server\r\nredis_version:7.2.4\r\nvalkey_version:8.1.8\r\nserver_mode:standalone\r\n",
        );
        assert_eq!((info.version().as_deref(), info.mode()), (Some("valkey 8.1.8"), Some("standalone")));
        let info = Info::parse("redis_version:6.2.14\nredis_mode:cluster\n");
        assert_eq!((info.version().as_deref(), info.mode()), (Some("redis 6.2.14"), Some("cluster")));
        assert_eq!(Info::parse("").version(), None);
    }
}
