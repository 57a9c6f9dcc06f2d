//! Validates the `[redis]` section. The rules that clients share are in `rsc_redis`.

use rsc_protocol::instance::StoreType;
use rsc_redis::{Setting, SettingNames, SettingsError};

use super::validator::{ValidationResult, Validator};
use crate::config::error::Origin;
use crate::config::{RedisConfig, RedisMode};

const MAX_WAIT_REPLICAS: u64 = 10;

pub(super) fn check(validator: &Validator<'_>) -> ValidationResult {
    let redis = &validator.config.redis;
    store(validator)?;
    if validator.config.store.store_type == StoreType::Redis {
        connection(validator, redis)?;
        node_mappings(validator, redis)?;
        login(validator, redis)?;
    }
    validator.within("redis.wait-replicas", redis.wait_replicas.unwrap_or(0), 0, MAX_WAIT_REPLICAS)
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
    let replicas = validator.config.redis.wait_replicas.unwrap_or(0);
    if validator.config.store.store_type == StoreType::Memory && replicas > 0 {
        let store = (validator.origin)("store.type");
        return validator.reject(
            "redis.wait-replicas",
            format!(
                "is {replicas}, but store.type memory ({store}) has no replicas; remove it, or use redis"
            ),
        );
    }
    Ok(())
}

/// Applies the clients' rules, and adds to an error where its key was set.
fn connection(validator: &Validator<'_>, redis: &RedisConfig) -> ValidationResult {
    let mode = rsc_redis::RedisMode::parse(
        redis.mode.name(),
        redis.sentinel_master.clone(),
        SettingNames::CONFIG_KEYS,
    );
    let (setting, problem) = match mode.and_then(|_| redis.connection().check_without_files()) {
        Ok(()) => return Ok(()),
        Err(SettingsError::Invalid { setting, problem, .. }) => (setting, problem.to_string()),
        Err(SettingsError::Requires { setting, required, .. }) => {
            (setting, format!("requires {}", required.config_key()))
        }
        Err(SettingsError::Excludes { setting, other, .. }) => {
            (setting, format!("cannot be combined with {}", other.config_key()))
        }
        Err(error @ SettingsError::Thread(_)) => (Setting::Urls, error.to_string()),
    };
    let is_in_url =
        setting == Setting::Database || (setting == Setting::Username && redis.username.is_none());
    validator.reject(if is_in_url { Setting::Urls } else { setting }.config_key(), problem)
}

fn node_mappings(validator: &Validator<'_>, redis: &RedisConfig) -> ValidationResult {
    if redis.mode == RedisMode::Standalone && !redis.node_mappings.is_empty() {
        return validator.reject(
            "redis.node-mappings",
            "is not used with redis.mode standalone; remove the key, or set redis.mode",
        );
    }
    Ok(())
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
    if redis.mode == RedisMode::Sentinel { Ok(()) } else { conflicts(validator, redis) }
}

/// Rejects a username or password that is set more than once with different values.
///
/// One of the clients' variables overrides the URL instead, as it does for them.
fn conflicts(validator: &Validator<'_>, redis: &RedisConfig) -> ValidationResult {
    let urls = (validator.origin)("redis.urls");
    for url in &redis.urls {
        let password = redis.password.as_ref().map(|password| password.expose());
        let conflicts = [
            (Setting::Username, differ(redis.username.as_deref(), url.username())),
            (Setting::Password, differ(password, url.password())),
            (Setting::PasswordFile, redis.password_file.is_some() && url.password().is_some()),
        ];
        for (setting, differs) in conflicts {
            let key = setting.config_key();
            let variable = setting.variable().map(|name| Origin::Environment(name.to_owned()));
            if differs && Some((validator.origin)(key)) != variable {
                return validator
                    .reject(key, format!("differs from the one in redis.urls ({urls}); write it once"));
            }
        }
    }
    Ok(())
}

fn differ<T: PartialEq>(one: Option<T>, other: Option<T>) -> bool {
    matches!((one, other), (Some(one), Some(other)) if one != other)
}
