//! Validates the `[redis]` section.

use rsc_protocol::instance::StoreType;
use rsc_redis::RedisUrl;

use super::validator::{ValidationResult, Validator};
use crate::config::error::Origin;
use crate::config::{RedisConfig, RedisMode};

const MAX_WAIT_REPLICAS: u64 = 10;

pub(super) fn check(validator: &Validator<'_>) -> ValidationResult {
    let redis = &validator.config.redis;
    store(validator)?;
    addresses(validator, redis)?;
    mode(validator, redis)?;
    tls(validator, redis)?;
    login(validator, redis)?;
    validator.within("redis.wait-replicas", redis.wait_replicas, 0, MAX_WAIT_REPLICAS)
}

fn store(validator: &Validator<'_>) -> ValidationResult {
    let urls = (validator.origin)("redis.urls");
    if validator.config.store.store_type == StoreType::Memory && matches!(urls, Origin::Flag(_)) {
        let store = (validator.origin)("store.type");
        return validator.reject(
            "redis.urls",
            format!("no Redis is used with store.type memory ({store}); remove one of them"),
        );
    }
    let replicas = validator.config.redis.wait_replicas;
    if validator.config.store.store_type == StoreType::Memory && replicas > 0 {
        let store = (validator.origin)("store.type");
        return validator.reject(
            "redis.wait-replicas",
            format!(
                "is {replicas}, but store.type memory ({store}) has no replicas; set it to 0, or use redis"
            ),
        );
    }
    Ok(())
}

fn addresses(validator: &Validator<'_>, redis: &RedisConfig) -> ValidationResult {
    let count = redis.urls.len();
    if redis.mode == RedisMode::Standalone && count != 1 {
        return validator
            .reject("redis.urls", format!("{count} URLs, but redis.mode standalone takes exactly one"));
    }
    if count == 0 {
        let what =
            if redis.mode == RedisMode::Cluster { "some nodes of the cluster" } else { "the sentinels" };
        return validator.reject("redis.urls", format!("is empty; list {what}"));
    }
    for (announced, reached) in &redis.node_mappings {
        for text in [announced, reached] {
            let parts = text.rsplit_once(':');
            if !parts.is_some_and(|(host, port)| {
                !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0)
            }) {
                return validator.reject(
                    "redis.node-mappings",
                    format!(
                        "{text:?} is not an address; write \"announced-host:port\" = \"reachable-host:port\""
                    ),
                );
            }
        }
    }
    if redis.mode == RedisMode::Standalone && !redis.node_mappings.is_empty() {
        return validator.reject(
            "redis.node-mappings",
            "is not used with redis.mode standalone; remove the key, or set redis.mode",
        );
    }
    Ok(())
}

fn mode(validator: &Validator<'_>, redis: &RedisConfig) -> ValidationResult {
    match (redis.mode, redis.sentinel_master.as_deref()) {
        (RedisMode::Sentinel, None | Some("")) => {
            validator.reject("redis.sentinel-master", "is required with redis.mode sentinel")
        }
        (RedisMode::Standalone | RedisMode::Cluster, Some(_)) => validator.reject(
            "redis.sentinel-master",
            "is only for redis.mode sentinel; remove the key, or set the mode",
        ),
        (RedisMode::Cluster, None) => match redis.urls.iter().find_map(|url| url.database()) {
            Some(database) if database != 0 => validator
                .reject("redis.urls", format!("database {database}, but a cluster has database 0 only")),
            _ => Ok(()),
        },
        (RedisMode::Sentinel, Some(_)) | (RedisMode::Standalone, None) => Ok(()),
    }
}

fn tls(validator: &Validator<'_>, redis: &RedisConfig) -> ValidationResult {
    let with_tls = redis.urls.iter().filter(|url| url.is_tls()).count();
    if with_tls != 0 && with_tls != redis.urls.len() {
        return validator
            .reject("redis.urls", "mixes redis:// and rediss://; use the same scheme for all URLs");
    }
    let tls = &redis.tls;
    for (key, is_set) in [
        ("redis.tls.ca-file", tls.ca_file.is_some()),
        ("redis.tls.certificate-file", tls.certificate_file.is_some()),
        ("redis.tls.key-file", tls.key_file.is_some()),
        ("redis.tls.server-name", tls.server_name.is_some()),
        ("redis.tls.insecure", tls.insecure),
    ] {
        if is_set && with_tls == 0 {
            return validator
                .reject(key, "is not used without TLS; write rediss:// in redis.urls, or remove the key");
        }
    }
    match (&tls.certificate_file, &tls.key_file) {
        (Some(_), None) => validator.reject("redis.tls.certificate-file", "needs redis.tls.key-file"),
        (None, Some(_)) => validator.reject("redis.tls.key-file", "needs redis.tls.certificate-file"),
        _ => Ok(()),
    }
}

fn login(validator: &Validator<'_>, redis: &RedisConfig) -> ValidationResult {
    for (key, value) in [
        ("redis.username", redis.username.as_deref()),
        ("redis.password", redis.password.as_ref().map(|password| password.expose())),
    ] {
        if value.is_some_and(str::is_empty) {
            return validator.reject(key, "is empty; set a value or remove the key");
        }
    }
    // Credentials in a sentinel URL apply only to that sentinel.
    let is_shared = redis.mode != RedisMode::Sentinel;
    conflicts(validator, redis, is_shared)?;
    let has_password = redis.password.is_some() || redis.password_file.is_some();
    let missing_password = "has a username but no password; set redis.password or remove the username";
    let own_user = redis.username.is_some() && !has_password;
    let url_password = is_shared && redis.urls.first().is_some_and(|url| url.password().is_some());
    if own_user && !url_password {
        return validator.reject("redis.username", missing_password);
    }
    let lacks_password = |url: &RedisUrl| url.username().is_some() && url.password().is_none();
    if redis.urls.iter().any(lacks_password) && !(is_shared && has_password) {
        return validator.reject("redis.urls", missing_password);
    }
    Ok(())
}

/// Rejects a username or password that is set more than once with different values.
fn conflicts(validator: &Validator<'_>, redis: &RedisConfig, is_shared: bool) -> ValidationResult {
    let urls = (validator.origin)("redis.urls");
    for url in &redis.urls {
        let password = redis.password.as_ref().map(|password| password.expose());
        let conflicts = [
            ("redis.username", is_shared && differ(redis.username.as_deref(), url.username())),
            ("redis.password", is_shared && differ(password, url.password())),
            ("redis.password-file", is_shared && redis.password_file.is_some() && url.password().is_some()),
        ];
        for (key, differs) in conflicts {
            if differs {
                return validator
                    .reject(key, format!("differs from the one in redis.urls ({urls}); write it once"));
            }
        }
    }
    let login = |url: &RedisUrl| (url.username().map(str::to_owned), url.password().map(str::to_owned));
    if is_shared && redis.urls.windows(2).any(|pair| login(&pair[0]) != login(&pair[1])) {
        return validator.reject(
            "redis.urls",
            "the URLs name different users or passwords; write redis.username and redis.password once",
        );
    }
    Ok(())
}

fn differ<T: PartialEq>(one: Option<T>, other: Option<T>) -> bool {
    matches!((one, other), (Some(one), Some(other)) if one != other)
}
