//! Validates the `[redis]` section.

use super::validator::{ValidationResult, Validator};
use crate::config::error::Origin;
use crate::config::values::RedisUrl;
use crate::config::{RedisConfig, RedisMode, StoreType};

const MAX_WAIT_REPLICAS: u64 = 10;

pub(super) fn check(check: &Validator<'_>) -> ValidationResult {
    let redis = &check.config.redis;
    store(check)?;
    addresses(check, redis)?;
    mode(check, redis)?;
    tls(check, redis)?;
    login(check, redis)?;
    check.within("redis.wait-replicas", redis.wait_replicas, 0, MAX_WAIT_REPLICAS)
}

fn store(check: &Validator<'_>) -> ValidationResult {
    let urls = (check.origin)("redis.urls");
    if check.config.store.store_type == StoreType::Memory && matches!(urls, Origin::Flag(_)) {
        let store = (check.origin)("store.type");
        return check.reject(
            "redis.urls",
            format!("no Redis is used with store.type memory ({store}); remove one of them"),
        );
    }
    let replicas = check.config.redis.wait_replicas;
    if check.config.store.store_type == StoreType::Memory && replicas > 0 {
        let store = (check.origin)("store.type");
        return check.reject(
            "redis.wait-replicas",
            format!(
                "is {replicas}, but store.type memory ({store}) has no replicas; set it to 0, or use redis"
            ),
        );
    }
    Ok(())
}

fn addresses(check: &Validator<'_>, redis: &RedisConfig) -> ValidationResult {
    let count = redis.urls.len();
    if redis.mode == RedisMode::Standalone && count != 1 {
        return check
            .reject("redis.urls", format!("{count} URLs, but redis.mode standalone takes exactly one"));
    }
    if count == 0 {
        let what =
            if redis.mode == RedisMode::Cluster { "some nodes of the cluster" } else { "the sentinels" };
        return check.reject("redis.urls", format!("is empty; list {what}"));
    }
    for (announced, reached) in &redis.node_mappings {
        for text in [announced, reached] {
            let parts = text.rsplit_once(':');
            if !parts.is_some_and(|(host, port)| {
                !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0)
            }) {
                return check.reject(
                    "redis.node-mappings",
                    format!(
                        "{text:?} is not an address; write \"announced-host:port\" = \"reachable-host:port\""
                    ),
                );
            }
        }
    }
    if redis.mode == RedisMode::Standalone && !redis.node_mappings.is_empty() {
        return check.reject(
            "redis.node-mappings",
            "is not used with redis.mode standalone; remove the key, or set redis.mode",
        );
    }
    Ok(())
}

fn mode(check: &Validator<'_>, redis: &RedisConfig) -> ValidationResult {
    match (redis.mode, redis.sentinel_master.as_deref()) {
        (RedisMode::Sentinel, None | Some("")) => {
            check.reject("redis.sentinel-master", "is required with redis.mode sentinel")
        }
        (RedisMode::Standalone | RedisMode::Cluster, Some(_)) => check.reject(
            "redis.sentinel-master",
            "is only for redis.mode sentinel; remove the key, or set the mode",
        ),
        (RedisMode::Cluster, None) => {
            let named = redis.database.or_else(|| redis.urls.iter().find_map(RedisUrl::database));
            match named {
                Some(database) if database != 0 => {
                    let key = if redis.database.is_some() { "redis.database" } else { "redis.urls" };
                    check.reject(key, format!("database {database}, but a cluster has database 0 only"))
                }
                _ => Ok(()),
            }
        }
        (RedisMode::Sentinel, Some(_)) => {
            if redis.urls.iter().any(|url| url.database().is_some()) {
                return check
                    .reject("redis.urls", "a sentinel has no databases; write redis.database instead");
            }
            Ok(())
        }
        (RedisMode::Standalone, None) => Ok(()),
    }
}

fn tls(check: &Validator<'_>, redis: &RedisConfig) -> ValidationResult {
    let with_tls = redis.urls.iter().filter(|url| url.is_tls()).count();
    if with_tls != 0 && with_tls != redis.urls.len() {
        return check.reject("redis.urls", "mixes redis:// and rediss://; use the same scheme for all URLs");
    }
    let tls = &redis.tls;
    for (key, is_set) in [
        ("redis.tls.ca-file", tls.ca_file.is_some()),
        ("redis.tls.certificate-file", tls.certificate_file.is_some()),
        ("redis.tls.key-file", tls.key_file.is_some()),
        ("redis.tls.server-name", tls.server_name.is_some()),
    ] {
        if is_set && with_tls == 0 {
            return check
                .reject(key, "is not used without TLS; write rediss:// in redis.urls, or remove the key");
        }
    }
    match (&tls.certificate_file, &tls.key_file) {
        (Some(_), None) => check.reject("redis.tls.certificate-file", "needs redis.tls.key-file"),
        (None, Some(_)) => check.reject("redis.tls.key-file", "needs redis.tls.certificate-file"),
        _ => Ok(()),
    }
}

fn login(check: &Validator<'_>, redis: &RedisConfig) -> ValidationResult {
    for (key, value) in [
        ("redis.username", redis.username.as_deref()),
        ("redis.password", redis.password.as_ref().map(|password| password.expose())),
    ] {
        if value.is_some_and(str::is_empty) {
            return check.reject(key, "is empty; set a value or remove the key");
        }
    }
    // Credentials in a sentinel URL apply only to that sentinel.
    let is_shared = redis.mode != RedisMode::Sentinel;
    if is_shared {
        conflicting_credentials(check, redis)?;
    }
    let missing_password = "has a username but no password; set redis.password or remove the username";
    let own_user = redis.username.is_some() && redis.password.is_none();
    let url_password = is_shared && redis.urls.first().is_some_and(|url| url.password().is_some());
    if own_user && !url_password {
        return check.reject("redis.username", missing_password);
    }
    let lacks_password = |url: &RedisUrl| url.username().is_some() && url.password().is_none();
    if redis.urls.iter().any(lacks_password) && !(is_shared && redis.password.is_some()) {
        return check.reject("redis.urls", missing_password);
    }
    Ok(())
}

/// Rejects a username, password or database that is set more than once with different values.
fn conflicting_credentials(check: &Validator<'_>, redis: &RedisConfig) -> ValidationResult {
    let urls = (check.origin)("redis.urls");
    for url in &redis.urls {
        let password = redis.password.as_ref().map(|password| password.expose());
        let conflicts = [
            ("redis.username", differ(redis.username.as_deref(), url.username())),
            ("redis.password", differ(password, url.password())),
            ("redis.database", differ(redis.database, url.database())),
        ];
        for (key, differs) in conflicts {
            if differs {
                return check
                    .reject(key, format!("differs from the one in redis.urls ({urls}); write it once"));
            }
        }
    }
    let login = |url: &RedisUrl| (url.username().map(str::to_owned), url.password().map(str::to_owned));
    if redis.urls.windows(2).any(|pair| login(&pair[0]) != login(&pair[1])) {
        return check.reject(
            "redis.urls",
            "the URLs name different users or passwords; write redis.username and redis.password once",
        );
    }
    Ok(())
}

fn differ<T: PartialEq>(one: Option<T>, other: Option<T>) -> bool {
    matches!((one, other), (Some(one), Some(other)) if one != other)
}
