//! Validates the `[security]`, `[audit]` and `[server.tls]` sections.

use std::collections::BTreeSet;
use std::time::Duration;

use rsc_protocol::audit::AuditSink;
use rsc_protocol::instance::StoreType;
use rsc_protocol::names::{check_consumer_group, check_stream_prefix};

use super::validator::{ValidationResult, Validator};
use crate::config::users::{check_hash, is_hash};

const MAX_USERNAME_BYTES: usize = 128;
/// The output size of HMAC-SHA-256.
const MIN_TOKEN_SECRET_BYTES: usize = 32;
const MAX_RATE_PER_MINUTE: u64 = 1_000_000;

pub(super) fn check(validator: &Validator<'_>) -> ValidationResult {
    let security = &validator.config.security;
    users(validator)?;
    if security.token_secret.as_ref().is_some_and(|secret| secret.expose().trim().is_empty()) {
        return validator
            .reject("security.token-secret", "is blank; generate one with `openssl rand -hex 32`");
    }
    if let Some(secret) = &security.token_secret
        && secret.expose().len() < MIN_TOKEN_SECRET_BYTES
    {
        return validator.reject(
            "security.token-secret",
            format!(
                "has {} bytes; at least {MIN_TOKEN_SECRET_BYTES} are needed; generate one with \
                 `openssl rand -hex 32`",
                secret.expose().len()
            ),
        );
    }
    if security.token_ttl < Duration::from_secs(1) {
        return validator.reject("security.token-ttl", "is shorter than a second; at least 1s is allowed");
    }
    let limits = &security.rate_limit;
    let failed = limits.failed_logins_per_minute;
    let mutations = limits.mutations_per_minute;
    validator.within("security.rate-limit.failed-logins-per-minute", failed, 0, MAX_RATE_PER_MINUTE)?;
    validator.within("security.rate-limit.mutations-per-minute", mutations, 0, MAX_RATE_PER_MINUTE)?;
    audit(validator)?;
    tls(validator)
}

fn users(validator: &Validator<'_>) -> ValidationResult {
    let key = "security.users";
    let mut names = BTreeSet::new();
    for (number, user) in (1..).zip(&validator.config.security.users) {
        let name = user.username.as_str();
        let reject = |what: &str| {
            let shown: String = name.chars().filter(|character| !character.is_control()).take(40).collect();
            validator.reject(key, format!("user {number} ({shown:?}) {what}"))
        };
        if name.trim().is_empty() {
            return reject("has a blank username");
        }
        if name.len() > MAX_USERNAME_BYTES {
            return reject("has a username of more than 128 bytes; shorten it");
        }
        if name.contains(|character: char| character == ':' || character.is_control()) {
            return reject(
                "has a username with a colon or a control character, which Basic authentication cannot send",
            );
        }
        if !names.insert(name) {
            return reject("is listed twice");
        }
        let password = user.password.expose();
        if password.trim().is_empty() {
            return reject("has a blank password");
        }
        if password.trim() != password {
            return reject("has a password with leading or trailing whitespace");
        }
        if password.starts_with('$') && !is_hash(password) {
            return reject(
                "has a password that starts with $ but is not an argon2 hash; use `rsc config hash-password`",
            );
        }
        if is_hash(password)
            && let Err(problem) = check_hash(password)
        {
            return reject(&format!("has an unusable password hash: {problem}"));
        }
        if user.roles.is_empty() {
            return reject("has no roles; add one or remove the user");
        }
        if user.streams.as_ref().is_some_and(Vec::is_empty) {
            return reject("has an empty list of streams; add a pattern, or omit the list to allow all");
        }
        if let Some(problem) =
            user.streams.iter().flatten().find_map(|pattern| check_stream_prefix(pattern).err())
        {
            return reject(&format!("has a stream pattern that cannot match: {problem}"));
        }
        if let Some(Err(problem)) = user.group.as_deref().map(check_consumer_group) {
            return reject(&format!("has a group that cannot exist: {problem}"));
        }
        // The other roles read and change whole streams, also through the routes of one group.
        if user.group.is_some() && !user.roles.iter().all(|role| role.is_for_applications()) {
            return reject("has a group, which can limit only the roles MEMBER, PRODUCER and KEYS");
        }
    }
    Ok(())
}

fn audit(validator: &Validator<'_>) -> ValidationResult {
    let audit = &validator.config.audit;
    if audit.sink == AuditSink::Redis && validator.config.store.store_type == StoreType::Memory {
        let store = (validator.origin)("store.type");
        return validator.reject(
            "audit.sink",
            format!(
                "redis, but no Redis is used with store.type memory ({store}); set it to log, or use redis"
            ),
        );
    }
    Ok(())
}

fn tls(validator: &Validator<'_>) -> ValidationResult {
    let tls = &validator.config.server.tls;
    let (present, absent) = match (&tls.certificate_file, &tls.key_file) {
        (Some(_), None) => ("server.tls.certificate-file", "server.tls.key-file"),
        (None, Some(_)) => ("server.tls.key-file", "server.tls.certificate-file"),
        _ => return Ok(()),
    };
    validator.reject(present, format!("requires {absent}; set both or neither"))
}
