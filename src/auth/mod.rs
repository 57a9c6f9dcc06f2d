//! Users, passwords, bearer tokens and rate limits (protocol: "HTTP API").
//!
//! This module knows nothing about routes. `http::middleware::access` maps routes to permissions.

mod access_log;
pub(crate) mod limits;
mod logins;
pub(crate) mod passwords;
mod permissions;
mod revocations;
mod streams;
mod tokens;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use moka::sync::Cache;
use parking_lot::RwLock;
use rand::RngExt;
use rand::distr::Alphanumeric;
use ring::hmac;
use subtle::ConstantTimeEq;

pub(crate) use logins::{Connection, Source};
pub(crate) use permissions::Permission;
pub(crate) use revocations::{RevocationList, RevokedTokens, TokenIdentity};
pub(crate) use streams::Streams;
pub(crate) use tokens::unix_seconds;

use self::access_log::AccessLog;
use self::limits::{RateLimited, RateLimiter, rate_limit_address};
use self::logins::LoginLimiter;
use self::passwords::{Password, PasswordChecker};
use self::revocations::Standing;
use self::tokens::{Claims, TokenCodec, TokenError};
use crate::config::{Network, Role, SecurityConfig, UserConfig};

/// 24 alphanumeric characters give 142 bits of entropy.
const GENERATED_PASSWORD_LENGTH: usize = 24;
/// Limit per caller, so that unauthorized callers cannot flood the audit log. The first denial over
/// the limit is audited too.
const AUDITED_DENIALS_PER_MINUTE: u32 = 5;
/// A status page is loaded far more often than its buttons are pressed, so reads of a key have this
/// many times the limit of mutations.
const KEY_READS_PER_MUTATION: u32 = 10;
const TOKEN_CACHE_CAPACITY: u64 = 1_000;
const GENERATED_USER: &str = "admin";
const MAX_AUTHORIZATION_BYTES: usize = 8 * 1024;

/// The identity behind a request.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Caller {
    /// `None` for an anonymous caller.
    pub(crate) user: Option<String>,
    pub(crate) roles: Vec<Role>,
    pub(crate) streams: Streams,
    /// The only consumer group that the caller may access. `None` means all groups.
    pub(crate) group: Option<Arc<str>>,
    /// `None` if no token was used.
    token: Option<Arc<TokenIdentity>>,
    /// The fingerprint of the password that the caller proved to know.
    credential: Arc<str>,
}

impl Caller {
    pub(crate) fn anonymous() -> Self {
        Caller {
            user: None,
            roles: Vec::new(),
            streams: Streams::default(),
            group: None,
            token: None,
            credential: Arc::default(),
        }
    }

    pub(crate) fn has_permission(&self, permission: Permission) -> bool {
        self.roles.iter().any(|role| permission.is_granted_to(*role))
    }
}

/// Why authentication failed. The messages are sent to the client.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AuthError {
    #[error("malformed Authorization header; expected `Bearer <token>` or `Basic <base64 of user:password>`")]
    MalformedHeader,
    #[error("wrong user or password (security.users)")]
    WrongCredentials,
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error("bearer token revoked: its user was removed or has a new password")]
    TokenRevoked,
    #[error("bearer token revoked by a logout")]
    LoggedOut,
    #[error(
        "the bearer token cannot be checked, because this coordinator has not read the revoked tokens \
         from Redis since it started; retry, or log in again"
    )]
    RevocationsUnknown,
    #[error(
        "more than {} failed logins within a minute from this address \
         (security.rate-limit.failed-logins-per-minute); bearer tokens are still accepted",
        .0.limit
    )]
    RateLimited(RateLimited),
    #[error("too many concurrent password checks")]
    Busy,
}

impl From<passwords::Busy> for AuthError {
    fn from(_: passwords::Busy) -> Self {
        AuthError::Busy
    }
}

pub(crate) struct IssuedToken {
    pub(crate) token: String,
    /// Unix seconds.
    pub(crate) expires_at: u64,
    pub(crate) expires_in: u64,
    pub(crate) roles: Vec<Role>,
}

/// Verifies credentials, issues tokens and enforces per-caller rate limits.
pub(crate) struct Authenticator {
    /// `None` if authentication is disabled (`--insecure`).
    users: Option<RwLock<BTreeMap<String, Arc<User>>>>,
    /// Whether the users come from the configuration, rather than being generated.
    has_configured_users: AtomicBool,
    /// The key of the password fingerprints.
    credential_key: hmac::Key,
    passwords: PasswordChecker,
    tokens: TokenCodec,
    /// Avoids verifying the same signature for every heartbeat.
    verified_tokens: Cache<String, Caller>,
    pub(crate) revocations: Arc<RevocationList>,
    pub(crate) access_log: AccessLog,
    failed_logins: LoginLimiter,
    mutations: RateLimiter<String>,
    /// A client sends one before each change. With a shared limit, a burst of them would leave none for the changes.
    dry_runs: RateLimiter<String>,
    key_reads: RateLimiter<String>,
    denials: RateLimiter<String>,
    pub(crate) authenticate_member_api: bool,
    pub(crate) metrics_require_auth: bool,
    pub(crate) trusted_proxies: Vec<Network>,
}

struct User {
    password: Arc<Password>,
    roles: Vec<Role>,
    streams: Streams,
    group: Option<Arc<str>>,
    /// Password fingerprint embedded in tokens, so that changing the password revokes them.
    credential: Arc<str>,
}

impl User {
    fn caller(&self, name: &str, token: Option<TokenIdentity>) -> Caller {
        Caller {
            user: Some(name.to_owned()),
            roles: self.roles.clone(),
            streams: self.streams.clone(),
            group: self.group.clone(),
            token: token.map(Arc::new),
            credential: Arc::clone(&self.credential),
        }
    }
}

impl Authenticator {
    /// Creates an authenticator. If no user is configured, also generates and returns admin
    /// credentials.
    ///
    /// # Errors
    /// Fails if the system's random number generator is unavailable.
    pub(crate) fn new(
        config: &SecurityConfig,
        insecure: bool,
    ) -> anyhow::Result<(Self, Option<GeneratedCredentials>)> {
        let rng_error = |_| anyhow::anyhow!("the system's random number generator is unavailable");
        let secret = match &config.token_secret {
            Some(secret) => secret.expose().as_bytes().to_vec(),
            None => rand::random::<[u8; 32]>().to_vec(),
        };
        let auth = Authenticator {
            users: (!insecure).then(RwLock::default),
            has_configured_users: AtomicBool::new(false),
            credential_key: hmac::Key::new(hmac::HMAC_SHA256, &secret),
            passwords: PasswordChecker::new().map_err(rng_error)?,
            tokens: TokenCodec::new(&secret, config.token_ttl).context("invalid security.token-secret")?,
            verified_tokens: Cache::new(TOKEN_CACHE_CAPACITY),
            revocations: Arc::default(),
            access_log: AccessLog::new(),
            failed_logins: LoginLimiter::per_minute(config.rate_limit.failed_logins_per_minute),
            mutations: RateLimiter::per_minute(config.rate_limit.mutations_per_minute),
            dry_runs: RateLimiter::per_minute(config.rate_limit.mutations_per_minute),
            key_reads: RateLimiter::per_minute(
                config.rate_limit.mutations_per_minute.saturating_mul(KEY_READS_PER_MUTATION),
            ),
            denials: RateLimiter::per_minute(AUDITED_DENIALS_PER_MINUTE),
            authenticate_member_api: config.authenticate_member_api && !insecure,
            metrics_require_auth: config.metrics_require_auth && !insecure,
            trusted_proxies: config.trusted_proxies.clone(),
        };
        if config.users.is_empty() {
            let generated = auth.generate_admin();
            return Ok((auth, generated));
        }
        auth.set_users(&config.users);
        Ok((auth, None))
    }

    /// Adds an administrator with a random password, unless authentication is disabled.
    fn generate_admin(&self) -> Option<GeneratedCredentials> {
        let users = self.users.as_ref()?;
        let characters = rand::rng().sample_iter(Alphanumeric).take(GENERATED_PASSWORD_LENGTH);
        let password: String = characters.map(char::from).collect();
        let admin = self.prepare_user(GENERATED_USER, &password, &[Role::Admin], None, None);
        users.write().insert(GENERATED_USER.to_owned(), admin);
        Some(GeneratedCredentials { user: GENERATED_USER, password })
    }

    /// Replaces all users. Those whose password is unchanged keep their tokens.
    pub(crate) fn set_users(&self, configured: &[UserConfig]) {
        let Some(users) = &self.users else { return };
        let prepared = configured.iter().map(|user| {
            let UserConfig { username, password, roles, streams, group } = user;
            let user =
                self.prepare_user(username, password.expose(), roles, streams.as_deref(), group.as_deref());
            (username.clone(), user)
        });
        let prepared = prepared.collect();
        self.passwords.choose_decoy(configured.iter().map(|user| user.password.expose()));
        *users.write() = prepared;
        self.has_configured_users.store(true, Ordering::Relaxed);
    }

    fn prepare_user(
        &self,
        name: &str,
        password: &str,
        roles: &[Role],
        streams: Option<&[String]>,
        group: Option<&str>,
    ) -> Arc<User> {
        let credential = credential(&self.credential_key, name, password);
        // An unchanged password stays verified, so that a reload causes no hashing.
        let password = match self.user_with(name, &credential) {
            Some(current) => Arc::clone(&current.password),
            None => Arc::new(self.passwords.prepare(password)),
        };
        let streams = Streams::new(streams);
        let group = group.map(Arc::from);
        Arc::new(User { password, roles: roles.to_vec(), streams, group, credential: credential.into() })
    }

    /// Returns a user who may not use `stream` but whose Redis user would reach it, with the stream that allows that.
    pub(crate) fn find_leak<'a>(&self, stream: &'a str) -> Option<(String, &'a str)> {
        let users = self.users.as_ref()?.read();
        users
            .iter()
            .find_map(|(name, user)| user.streams.leak_of(stream).map(|shorter| (name.clone(), shorter)))
    }

    pub(crate) fn has_configured_users(&self) -> bool {
        self.has_configured_users.load(Ordering::Relaxed)
    }

    /// Whether the caller's token has expired, or its user has changed since it authenticated.
    fn is_outdated(&self, caller: &Caller) -> bool {
        let Some(name) = &caller.user else { return false };
        let is_unchanged = self.user_with(name, &caller.credential).is_some_and(|user| {
            user.roles == caller.roles && user.streams == caller.streams && user.group == caller.group
        });
        !is_unchanged || caller.token.as_ref().is_some_and(|token| unix_seconds() >= token.expires_at)
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.users.is_some()
    }

    /// Authenticates the value of an `Authorization` header. [`Self::check_not_logged_out`] must follow.
    ///
    /// # Errors
    /// Fails if the credentials are malformed or invalid, or if a login limit is reached.
    pub(crate) async fn authenticate(
        &self,
        authorization: &[u8],
        source: Source<'_>,
    ) -> Result<Caller, AuthError> {
        let text =
            std::str::from_utf8(authorization).ok().filter(|text| text.len() <= MAX_AUTHORIZATION_BYTES);
        let (scheme, rest) = text.and_then(|text| text.trim().split_once(' ')).unwrap_or_default();
        if scheme.eq_ignore_ascii_case("Bearer") {
            return self.bearer(rest.trim());
        }
        if scheme.eq_ignore_ascii_case("Basic") {
            let decoded = STANDARD.decode(rest.trim()).ok().and_then(|pair| String::from_utf8(pair).ok());
            let Some((user, password)) = decoded.as_deref().and_then(|pair| pair.split_once(':')) else {
                return Err(AuthError::MalformedHeader);
            };
            return Box::pin(self.log_in(user, password, source)).await;
        }
        Err(AuthError::MalformedHeader)
    }

    fn bearer(&self, token: &str) -> Result<Caller, AuthError> {
        if let Some(caller) = self.verified_tokens.get(token).filter(|caller| !self.is_outdated(caller)) {
            return Ok(caller);
        }
        let claims = self.tokens.verify(token)?;
        let user = self.token_user(&claims).ok_or(AuthError::TokenRevoked)?;
        let caller = user.caller(&claims.sub, Some(claims.identity()));
        self.verified_tokens.insert(token.to_owned(), caller.clone());
        Ok(caller)
    }

    /// Checks the caller's token, if it has sent one, against the revoked tokens.
    ///
    /// # Errors
    /// Fails if the token is revoked, or if this instance cannot know that yet.
    pub(crate) fn check_not_logged_out(&self, caller: &Caller) -> Result<(), AuthError> {
        let (Some(user), Some(token)) = (&caller.user, &caller.token) else { return Ok(()) };
        match self.revocations.standing(user, token) {
            Standing::Valid => Ok(()),
            Standing::Revoked => Err(AuthError::LoggedOut),
            Standing::Unknown => Err(AuthError::RevocationsUnknown),
        }
    }

    /// Revokes a token at this instance, and returns its user and its identity.
    ///
    /// The token may be revoked or expired already. Its user may have been removed, and may return.
    ///
    /// # Errors
    /// Fails if the token is not one of this deployment.
    pub(crate) fn revoke(&self, token: &str) -> Result<(String, TokenIdentity), AuthError> {
        let claims = self.tokens.verify_signature(token)?;
        let identity = claims.identity();
        let now = unix_seconds();
        if now < claims.exp {
            self.revocations.revoke(&claims.sub, identity.clone(), now);
        }
        Ok((claims.sub, identity))
    }

    /// Returns the user that a token was issued to, unless it was removed or has a new password.
    fn token_user(&self, claims: &Claims) -> Option<Arc<User>> {
        self.user_with(&claims.sub, &claims.cred)
    }

    /// Returns a user, unless it was removed or its password no longer has this fingerprint.
    fn user_with(&self, name: &str, credential: &str) -> Option<Arc<User>> {
        self.user(name).filter(|user| user.credential.as_bytes().ct_eq(credential.as_bytes()).into())
    }

    fn user(&self, name: &str) -> Option<Arc<User>> {
        self.users.as_ref()?.read().get(name).cloned()
    }

    /// Authenticates a username and password.
    ///
    /// # Errors
    /// Fails if the credentials are wrong or a login limit is reached.
    pub(crate) async fn log_in(
        &self,
        user: &str,
        password: &str,
        source: Source<'_>,
    ) -> Result<Caller, AuthError> {
        let result = self.check_password(user, password, source).await;
        if matches!(result, Err(AuthError::WrongCredentials | AuthError::RateLimited(_))) {
            self.access_log.failed_login(source);
        }
        result
    }

    async fn check_password(
        &self,
        user: &str,
        password: &str,
        source: Source<'_>,
    ) -> Result<Caller, AuthError> {
        let account = self.user(user);
        let stored = account.as_ref().map(|account| &*account.password);
        // An expired token counts, because an outage may have delayed the refresh.
        let claims = source.previous_token.and_then(|token| self.tokens.verify_signature(token).ok());
        let has_token = claims.is_some_and(|claims| {
            claims.sub == user
                && self.token_user(&claims).is_some()
                && self.revocations.standing(user, &claims.identity()) != Standing::Revoked
        });
        let attempt = self.failed_logins.attempt(user, account.is_some(), source, has_token);
        // Check the limit before the cache. Otherwise a blocked address could keep guessing
        // passwords that were verified before.
        attempt.check().map_err(AuthError::RateLimited)?;
        let start_verification = || attempt.start_verification().map_err(AuthError::RateLimited);
        let is_valid = match self.passwords.matches_cached(stored, password) {
            Some(true) => true,
            Some(false) => {
                // Count first: guesses that wait for a hash must not get free looks at the cache.
                attempt.record_failure().map_err(AuthError::RateLimited)?;
                // Hash anyway, so that timing does not reveal which users are active.
                self.passwords.verify(stored, password, || Ok::<(), AuthError>(())).await?;
                return Err(AuthError::WrongCredentials);
            }
            None => self.passwords.verify(stored, password, start_verification).await?,
        };
        // The users may have been reloaded while the password was hashed.
        let verified = account.filter(|_| is_valid);
        let Some(account) = verified.and_then(|account| self.user_with(user, &account.credential)) else {
            attempt.record_failure().map_err(AuthError::RateLimited)?;
            return Err(AuthError::WrongCredentials);
        };
        attempt.record_success();
        Ok(account.caller(user, None))
    }

    /// Counts a denied mutation against the caller's audit quota.
    ///
    /// # Errors
    /// Fails if the quota is used up.
    pub(crate) fn record_denial(&self, caller: &Caller, address: Option<IpAddr>) -> Result<(), RateLimited> {
        self.denials.acquire(rate_limit_key(caller, address))
    }

    /// Counts a mutation against the caller's rate limit.
    ///
    /// # Errors
    /// Fails if the limit is exceeded.
    pub(crate) fn record_mutation(
        &self,
        caller: &Caller,
        address: Option<IpAddr>,
        is_dry_run: bool,
    ) -> Result<(), RateLimited> {
        let limiter = if is_dry_run { &self.dry_runs } else { &self.mutations };
        limiter.acquire(rate_limit_key(caller, address))
    }

    /// Counts a read that only the `KEYS` role allows against the caller's rate limit.
    ///
    /// # Errors
    /// Fails if the limit is exceeded.
    pub(crate) fn record_key_read(&self, caller: &Caller) -> Result<(), RateLimited> {
        self.key_reads.acquire(rate_limit_key(caller, None))
    }

    /// Issues a token. Returns `None` if the caller is anonymous or signing fails.
    pub(crate) fn issue(&self, caller: &Caller) -> Option<IssuedToken> {
        let name = caller.user.as_deref()?;
        let not_before = self.revocations.earliest_issue_time(name);
        let (token, claims) = self.tokens.issue(name, &caller.credential, not_before).ok()?;
        Some(IssuedToken {
            token,
            expires_at: claims.exp,
            expires_in: self.tokens.ttl_seconds(),
            roles: caller.roles.clone(),
        })
    }
}

fn rate_limit_key(caller: &Caller, address: Option<IpAddr>) -> String {
    match (&caller.user, address.map(rate_limit_address)) {
        (Some(user), _) => format!("user {user}"),
        (None, Some(address)) => format!("address {address}"),
        (None, None) => "unknown".to_owned(),
    }
}

/// The admin account that is generated when no user is configured.
pub(crate) struct GeneratedCredentials {
    pub(crate) user: &'static str,
    pub(crate) password: String,
}

/// Computes a keyed fingerprint that reveals nothing about the password.
fn credential(key: &hmac::Key, user: &str, password: &str) -> String {
    let mut context = hmac::Context::with_key(key);
    for part in ["credential", user, password] {
        context.update(&u64::try_from(part.len()).unwrap_or(u64::MAX).to_be_bytes());
        context.update(part.as_bytes());
    }
    let tag = context.sign();
    URL_SAFE_NO_PAD.encode(tag.as_ref().get(..16).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const LOCALHOST: Source<'_> = Source {
        address: Some(IpAddr::V4(std::net::Ipv4Addr::LOCALHOST)),
        connection: None,
        route: "login",
        path: "/login",
        previous_token: None,
    };

    fn from_toml(toml: &str) -> Authenticator {
        Authenticator::new(&toml::from_str(toml).unwrap(), false).unwrap().0
    }

    fn with_users() -> Authenticator {
        from_toml(
            "token-secret = '0123456789abcdef0123456789abcdef'\n\
             users = [{ username = 'anna', password = 'a:b', roles = ['WRITE', 'MEMBER'] },\n\
             { username = 'otto', password = 'ö', roles = ['READ'] }]",
        )
    }

    async fn basic(auth: &Authenticator, pair: &str) -> Result<Caller, AuthError> {
        auth.authenticate(format!("bAsIc {}", STANDARD.encode(pair)).as_bytes(), LOCALHOST).await
    }

    #[tokio::test]
    async fn authenticates_basic_and_bearer() {
        let auth = with_users();
        let anna = basic(&auth, "anna:a:b").await.unwrap();
        assert_eq!(anna.user.as_deref(), Some("anna"));
        assert!(anna.has_permission(Permission::Write) && anna.has_permission(Permission::Member));
        let otto = basic(&auth, "otto:ö").await.unwrap();
        assert!(
            otto.has_permission(Permission::Read)
                && !otto.has_permission(Permission::Write)
                && !otto.has_permission(Permission::Member)
        );
        let issued = auth.issue(&anna).unwrap();
        let bearer = format!("bearer  {} ", issued.token);
        let identity = auth.tokens.verify(&issued.token).unwrap().identity();
        let anna = Caller { token: Some(Arc::new(identity)), ..anna };
        assert_eq!(auth.authenticate(bearer.as_bytes(), LOCALHOST).await, Ok(anna.clone()));
        // Another instance with the same users and secret accepts the token.
        assert_eq!(with_users().authenticate(bearer.as_bytes(), LOCALHOST).await, Ok(anna));
        for users in [
            "users = [{ username = 'anna', password = 'a:c', roles = ['ADMIN'] }]",
            "users = [{ username = 'otto', password = 'ö', roles = ['READ'] }]",
        ] {
            let result = with_secret(users).authenticate(bearer.as_bytes(), LOCALHOST).await;
            assert_eq!(result, Err(AuthError::TokenRevoked), "{users}");
        }
        let other_secret = from_toml("users = [{ username = 'anna', password = 'a:b', roles = ['WRITE'] }]");
        assert_eq!(
            other_secret.authenticate(bearer.as_bytes(), LOCALHOST).await,
            Err(TokenError::Invalid.into())
        );
    }

    fn with_secret(users: &str) -> Authenticator {
        from_toml(&format!("token-secret = '0123456789abcdef0123456789abcdef'\n{users}"))
    }

    #[tokio::test]
    async fn rejects_malformed_headers() {
        let auth = with_users();
        for header in [
            "",
            "Basic",
            "Basic ",
            "Basic ?",
            "Bearer",
            "Bearer x",
            "Digest a=b",
            "anna:a:b",
            "Basic YW5uYQ==",
        ] {
            let rejected = auth.authenticate(header.as_bytes(), LOCALHOST).await;
            assert_matches!(
                rejected,
                Err(AuthError::MalformedHeader | AuthError::Token(_)),
                "{header:?}: {rejected:?}"
            );
        }
        assert!(auth.authenticate(b"Basic \xff", LOCALHOST).await.is_err());
        assert!(auth.authenticate(&vec![b'a'; MAX_AUTHORIZATION_BYTES + 1], LOCALHOST).await.is_err());
    }

    #[tokio::test]
    async fn blocks_address_after_failed_logins() {
        let auth = with_users();
        for _ in 0..10 {
            assert_matches!(basic(&auth, "anna:x").await, Err(AuthError::WrongCredentials));
        }
        for pair in ["anna:a:b", "missing:x"] {
            assert_matches!(basic(&auth, pair).await, Err(AuthError::RateLimited(_)), "{pair}");
        }
        let elsewhere = Source { address: Some([10, 0, 0, 1].into()), ..LOCALHOST };
        assert!(auth.log_in("anna", "a:b", elsewhere).await.is_ok());
        // Tokens still work from the blocked address.
        let anna = auth.log_in("anna", "a:b", elsewhere).await.unwrap();
        let bearer = format!("Bearer {}", auth.issue(&anna).unwrap().token);
        assert!(auth.authenticate(bearer.as_bytes(), LOCALHOST).await.is_ok());
    }

    /// Sends wrong passwords until `source` is blocked, and returns how many were checked.
    async fn guess(auth: &Authenticator, user: &str, source: Source<'_>) -> usize {
        let mut checked = 0;
        while auth.log_in(user, "x", source).await == Err(AuthError::WrongCredentials) {
            checked += 1;
            assert!(checked < 100, "guessing is not limited");
        }
        let right = auth.log_in("anna", "a:b", source).await;
        assert!(user != "anna" || matches!(right, Err(AuthError::RateLimited(_))), "{right:?}");
        checked
    }

    #[tokio::test]
    async fn failures_under_other_names_do_not_block_a_new_client() {
        let auth = with_users();
        assert_eq!(guess(&auth, "missing", LOCALHOST).await, 10);
        let source = |path| Source { path, ..LOCALHOST };
        for _ in 0..9 {
            let wrong = auth.log_in("anna", "x", source("/first")).await;
            assert_matches!(wrong, Err(AuthError::RateLimited(_)));
        }
        auth.log_in("anna", "a:b", source("/first")).await.unwrap();
        // The tenth failure uses up the user's allowance.
        assert_eq!(guess(&auth, "anna", source("/second")).await, 0);
    }

    #[tokio::test]
    async fn known_members_share_one_extra_allowance() {
        let auth = with_users();
        let member = |path| Source { route: "heartbeat", path, ..LOCALHOST };
        for source in [member("/m1"), member("/m2"), LOCALHOST] {
            auth.log_in("anna", "a:b", source).await.unwrap();
        }
        assert_eq!(guess(&auth, "otto", member("/m1")).await, 10);
        assert_eq!(guess(&auth, "anna", LOCALHOST).await, 10);
        assert_eq!(guess(&auth, "anna", member("/unknown")).await, 0);
        auth.log_in("anna", "a:b", member("/m1")).await.unwrap();
        assert_eq!(guess(&auth, "anna", member("/m1")).await, 10);
        assert_eq!(guess(&auth, "anna", member("/m2")).await, 0);
    }

    #[tokio::test]
    async fn connection_is_exempt_until_its_first_failure() {
        let auth = with_users();
        let connection = Connection::default();
        let connected = Source { connection: Some(&connection), ..LOCALHOST };
        auth.log_in("anna", "a:b", connected).await.unwrap();
        assert_eq!(guess(&auth, "anna", LOCALHOST).await, 10);
        assert_eq!(guess(&auth, "otto", connected).await, 0);
        auth.log_in("anna", "a:b", connected).await.unwrap();
        assert_eq!(guess(&auth, "anna", connected).await, 1);
    }

    #[tokio::test]
    async fn only_own_token_exempts_a_refresh() {
        let auth = with_users();
        let token = auth.issue(&basic(&auth, "anna:a:b").await.unwrap()).unwrap().token;
        let refresh = Source { previous_token: Some(&token), ..LOCALHOST };
        assert_eq!(guess(&auth, "anna", LOCALHOST).await, 10);
        assert_eq!(guess(&auth, "otto", refresh).await, 0);
        assert_eq!(guess(&auth, "anna", Source { previous_token: Some("a.b.c"), ..LOCALHOST }).await, 0);
        auth.log_in("anna", "a:b", refresh).await.unwrap();
        assert_eq!(guess(&auth, "anna", refresh).await, 10);
    }

    #[tokio::test]
    async fn guesses_count_while_waiting_for_a_hash() {
        let hash = passwords::hash("right").unwrap();
        let auth =
            from_toml(&format!("users = [{{ username = 'a', password = '{hash}', roles = ['READ'] }}]"));
        auth.log_in("a", "right", Source::default()).await.unwrap();
        let guesses = ["wrong"; 10].into_iter().chain(["right"]);
        let results =
            futures_util::future::join_all(guesses.map(|guess| auth.log_in("a", guess, LOCALHOST))).await;
        assert_matches!(results[10], Err(AuthError::RateLimited(_)));
    }

    #[tokio::test]
    async fn reload_keeps_only_unchanged_passwords_verified() {
        let hash = passwords::hash("old").unwrap();
        let users = |second: &str| {
            format!(
                "users = [{{ username = 'a', password = '{hash}', roles = ['READ'] }},\n\
                 {{ username = 'b', password = '{second}', roles = ['READ'] }}]"
            )
        };
        let auth = from_toml(&users(&hash));
        auth.log_in("a", "old", LOCALHOST).await.unwrap();
        let changed: SecurityConfig = toml::from_str(&users("new")).unwrap();
        // The only hashing permits are taken, so the login is still waiting during the reload.
        let permits = auth.passwords.permits.acquire_many(2).await.unwrap();
        let reload = async {
            auth.set_users(&changed.users);
            auth.log_in("a", "old", LOCALHOST).await.unwrap();
            drop(permits);
        };
        let (during, ()) = tokio::join!(biased; auth.log_in("b", "old", LOCALHOST), reload);
        assert_eq!(during, Err(AuthError::WrongCredentials));
        assert_eq!(auth.log_in("b", "old", LOCALHOST).await, Err(AuthError::WrongCredentials));
    }

    #[test]
    fn generates_admin_password_without_users() {
        let (_, generated) = Authenticator::new(&SecurityConfig::default(), false).unwrap();
        let (_, another) = Authenticator::new(&SecurityConfig::default(), false).unwrap();
        let generated = generated.unwrap();
        let another = another.unwrap();
        assert_eq!((generated.user, generated.password.len()), ("admin", GENERATED_PASSWORD_LENGTH));
        assert_ne!(generated.password, another.password);
        assert!(Authenticator::new(&SecurityConfig::default(), true).unwrap().1.is_none());
    }
}
