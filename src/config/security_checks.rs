//! What cannot be true about who may call and what is kept of it (protocol 8; protocol 12, sections `security`, `audit` and
//! `server.tls`).

use std::collections::BTreeSet;
use std::time::Duration;

use super::checks::{ValidationResult, Validator};
use super::{AuditSink, StoreType};
use crate::auth::passwords;

/// Longest login name, bytes.
const MAX_USERNAME_BYTES: usize = 128;
/// Shortest secret of tokens, bytes: as many as their signatures have.
const MIN_TOKEN_SECRET_BYTES: usize = 32;
/// Largest number of times a minute.
const MAX_RATE_PER_MINUTE: u64 = 1_000_000;

/// Refuses what cannot be run with.
pub(super) fn check(check: &Validator<'_>) -> ValidationResult {
    let security = &check.config.security;
    users(check)?;
    if security.token_secret.as_ref().is_some_and(|secret| secret.expose().trim().is_empty()) {
        return check
            .reject("security.token-secret", "is blank; write such a one as openssl rand -hex 32 makes");
    }
    if let Some(secret) = &security.token_secret
        && secret.expose().len() < MIN_TOKEN_SECRET_BYTES
    {
        return check.reject(
            "security.token-secret",
            format!(
                "has {} bytes; at least {MIN_TOKEN_SECRET_BYTES} are needed, such as those of: openssl rand -hex 32",
                secret.expose().len()
            ),
        );
    }
    if security.token_ttl < Duration::from_secs(1) {
        return check.reject("security.token-ttl", "is shorter than a second; at least 1s is allowed");
    }
    let limits = &security.rate_limit;
    let (failed, mutations) = (limits.failed_logins_per_minute, limits.mutations_per_minute);
    check.within("security.rate-limit.failed-logins-per-minute", failed, 0, MAX_RATE_PER_MINUTE)?;
    check.within("security.rate-limit.mutations-per-minute", mutations, 0, MAX_RATE_PER_MINUTE)?;
    audit(check)?;
    tls(check)
}

fn users(check: &Validator<'_>) -> ValidationResult {
    let key = "security.users";
    let mut names = BTreeSet::new();
    for (number, user) in (1..).zip(&check.config.security.users) {
        let name = user.username.as_str();
        let reject = |what: &str| {
            let shown: String = name.chars().filter(|it| !it.is_control()).take(40).collect();
            check.reject(key, format!("user {number} ({shown:?}) {what}"))
        };
        if name.trim().is_empty() {
            return reject("has a blank username; give it a visible character");
        }
        if name.len() > MAX_USERNAME_BYTES {
            return reject("has a username of more than 128 bytes; shorten it");
        }
        if name.contains(|it: char| it == ':' || it.is_control()) {
            return reject(
                "has a username with a colon or a control character, which Basic authentication cannot send",
            );
        }
        if !names.insert(name) {
            return reject("is there twice; one user has one password and one list of roles");
        }
        let password = user.password.expose();
        if password.trim().is_empty() {
            return reject("has a blank password; everybody could guess it");
        }
        if password.trim() != password {
            return reject("has a password that begins or ends with a blank; remove it");
        }
        if password.starts_with('$') && !passwords::is_hash(password) {
            return reject(
                "has a password that begins with $ like a hash of a kind that is not known; rsc hash-password makes one that is",
            );
        }
        if passwords::is_hash(password)
            && let Err(problem) = passwords::check_hash(password)
        {
            return reject(&format!("has a password that {problem}"));
        }
        if user.roles.is_empty() {
            return reject("has no role and could do nothing; give it one, or remove it");
        }
    }
    Ok(())
}

fn audit(check: &Validator<'_>) -> ValidationResult {
    let audit = &check.config.audit;
    check.within("audit.redis-max-entries", audit.redis_max_entries, 1, 10_000_000)?;
    if audit.sink == AuditSink::Redis && check.config.store.store_type == StoreType::Memory {
        let store = (check.origin)("store.type");
        return check.reject(
            "audit.sink",
            format!(
                "redis, but no Redis is used with store.type memory ({store}); set it to log, or use redis"
            ),
        );
    }
    Ok(())
}

fn tls(check: &Validator<'_>) -> ValidationResult {
    let tls = &check.config.server.tls;
    let (present, absent) = match (&tls.certificate_file, &tls.key_file) {
        (Some(_), None) => ("server.tls.certificate-file", "server.tls.key-file"),
        (None, Some(_)) => ("server.tls.key-file", "server.tls.certificate-file"),
        _ => return Ok(()),
    };
    check.reject(present, format!("is of no use without {absent}; set both or none"))
}
