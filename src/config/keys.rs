//! The set of configuration keys, derived from the serialized defaults.

use std::sync::LazyLock;

use serde_json::Value;

use super::Config;

/// Every leaf key in dotted form.
static LEAVES: LazyLock<Vec<String>> = LazyLock::new(|| {
    let mut leaves = Vec::new();
    if let Ok(defaults) = serde_json::to_value(Config::default()) {
        collect("", &defaults, &mut leaves);
    }
    leaves
});

fn collect(key: &str, value: &Value, leaves: &mut Vec<String>) {
    match value {
        Value::Object(entries) if !entries.is_empty() => {
            for (name, value) in entries {
                let key = if key.is_empty() { name.clone() } else { format!("{key}.{name}") };
                collect(&key, value, leaves);
            }
        }
        _ => leaves.push(key.to_owned()),
    }
}

/// Every leaf key, dotted.
pub(super) fn leaves() -> impl Iterator<Item = &'static str> {
    LEAVES.iter().map(String::as_str)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyKind {
    /// A key that takes a value.
    Leaf,
    /// A table of keys.
    Table,
    Unknown,
}

pub(super) fn kind(key: &str) -> KeyKind {
    if leaves().any(|leaf| leaf == key) {
        KeyKind::Leaf
    } else if leaves().any(|leaf| leaf.strip_prefix(key).is_some_and(|rest| rest.starts_with('.'))) {
        KeyKind::Table
    } else {
        KeyKind::Unknown
    }
}

/// Maps `store.key-prefix` to `RSC_STORE__KEY_PREFIX`.
pub(super) fn environment_name(key: &str) -> String {
    format!("RSC_{}", key.replace('.', "__").replace('-', "_").to_uppercase())
}

/// The leaf key of an environment variable.
pub(super) fn from_environment_name(variable: &str) -> Option<&'static str> {
    leaves().find(|leaf| environment_name(leaf) == variable)
}

/// Lists the keys of the innermost known table that contains `key`, as a hint for a typo.
pub(super) fn describe_siblings(key: &str) -> String {
    let mut table = key;
    loop {
        table = table.rsplit_once('.').map_or("", |(parent, _)| parent);
        if table.is_empty() {
            return format!("the sections are {}", names_in(""));
        }
        if kind(table) == KeyKind::Table {
            return format!("[{table}] has {}", names_in(table));
        }
    }
}

fn names_in(table: &str) -> String {
    let mut names: Vec<&str> = Vec::new();
    for leaf in leaves() {
        let rest = if table.is_empty() {
            Some(leaf)
        } else {
            leaf.strip_prefix(table).and_then(|rest| rest.strip_prefix('.'))
        };
        let Some(name) = rest.and_then(|rest| rest.split('.').next()) else {
            continue;
        };
        if !names.contains(&name) {
            names.push(name);
        }
    }
    names.join(", ")
}

/// Whether the value of `key` may contain a secret and must be kept out of error messages.
pub(super) fn is_secret(key: &str) -> bool {
    ["redis.password", "redis.urls", "security.token-secret", "security.users"]
        .iter()
        .any(|secret| key.starts_with(secret))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_specified_keys() {
        let expected = "server.listen server.workers server.max-connections server.wills \
             server.shutdown-drain-delay \
             server.shutdown-timeout server.tls.certificate-file server.tls.key-file store.type store.key-prefix redis.mode redis.urls \
             store.deployment-id \
             redis.sentinel-master redis.username redis.password redis.password-file redis.tls.ca-file redis.tls.certificate-file redis.tls.key-file \
             redis.tls.server-name redis.tls.insecure redis.allow-data-loss redis.connect-timeout \
             redis.command-timeout redis.node-mappings redis.wait-replicas coordination.heartbeat-interval \
             coordination.member-lease-ttl coordination.rebalance-timeout coordination.tick-interval \
             coordination.min-group-lease-ttl coordination.max-group-lease-ttl coordination.max-group-rebalance-timeout \
             coordination.stale-member-retention coordination.mutex-ttl coordination.mutex-acquire-timeout \
             coordination.index-refresh-interval coordination.max-members-per-group \
             streams.max-shard-count \
             lag.sample-interval lag.stall-timeout lag.max-reads-per-second \
             producer.routing-cache-ttl producer.publish-margin security.users security.token-secret \
             security.token-ttl security.authenticate-member-api security.rate-limit.failed-logins-per-minute \
             security.rate-limit.mutations-per-minute security.metrics-require-auth security.trusted-proxies audit.sink \
             telemetry.log-format telemetry.log-filter telemetry.otlp-endpoint \
             telemetry.max-metric-groups telemetry.max-detail-series";
        let mut expected: Vec<&str> = expected.split_whitespace().collect();
        let mut keys: Vec<&str> = leaves().collect();
        expected.sort_unstable();
        keys.sort_unstable();
        assert_eq!(keys, expected);
    }

    #[test]
    fn classifies_keys() {
        assert_eq!(kind("redis.urls"), KeyKind::Leaf);
        assert_eq!(kind("redis.node-mappings"), KeyKind::Leaf);
        assert_eq!(kind("security.rate-limit"), KeyKind::Table);
        assert_eq!(kind("security"), KeyKind::Table);
        assert_eq!(kind("secur"), KeyKind::Unknown);
        assert_eq!(kind("redis.urls.0"), KeyKind::Unknown);
    }

    #[test]
    fn environment_names_round_trip() {
        for key in leaves() {
            assert_eq!(from_environment_name(&environment_name(key)), Some(key));
        }
        assert_eq!(
            from_environment_name("RSC_SECURITY__RATE_LIMIT__MUTATIONS_PER_MINUTE"),
            Some("security.rate-limit.mutations-per-minute")
        );
        assert_eq!(from_environment_name("RSC_REDIS__Urls"), None);
    }

    #[test]
    fn lists_siblings_of_unknown_key() {
        assert_eq!(describe_siblings("store.kind"), "[store] has deployment-id, key-prefix, type");
        assert_eq!(describe_siblings("store.kind.deep"), "[store] has deployment-id, key-prefix, type");
        assert!(
            describe_siblings("stores").starts_with("the sections are audit, coordination, lag, producer")
        );
    }
}
