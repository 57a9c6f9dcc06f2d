//! Users, passwords, bearer tokens and rate limits (protocol: "HTTP API").
//!
//! This module knows nothing about routes. `http::middleware::access` maps routes to permissions.

pub(crate) mod limits;
pub(crate) mod passwords;
mod permissions;
mod tokens;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::SystemTime;

use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use moka::sync::Cache;
use rand::RngExt;
use rand::distr::Alphanumeric;
use ring::hmac;
use subtle::ConstantTimeEq;

pub(crate) use permissions::Permission;

use self::limits::{RateLimited, RateLimiter};
use self::passwords::{Password, PasswordChecker};
use self::tokens::{TokenCodec, TokenError};
use crate::config::{Role, SecurityConfig};

/// 24 alphanumeric characters give 142 bits of entropy.
const GENERATED_PASSWORD_LENGTH: usize = 24;
/// Limit per caller, so that unauthorized callers cannot flood the audit log. The first denial over
/// the limit is audited too.
const AUDITED_DENIALS_PER_MINUTE: u32 = 5;
const TOKEN_CACHE_CAPACITY: u64 = 1_000;
const GENERATED_USER: &str = "admin";
const MAX_AUTHORIZATION_BYTES: usize = 8 * 1024;

/// The identity behind a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Caller {
    /// `None` for an anonymous caller.
    pub(crate) user: Option<String>,
    pub(crate) roles: Vec<Role>,
    /// Token expiry in Unix seconds. `None` if no token was used.
    pub(crate) expires_at: Option<u64>,
}

impl Caller {
    pub(crate) fn anonymous() -> Self {
        Caller { user: None, roles: Vec::new(), expires_at: None }
    }

    /// Whether the caller's token has expired.
    pub(crate) fn is_expired(&self) -> bool {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        self.expires_at.is_some_and(|at| now.as_secs() >= at)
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
    users: Option<BTreeMap<String, User>>,
    passwords: PasswordChecker,
    tokens: TokenCodec,
    /// Avoids verifying the same signature for every heartbeat.
    verified_tokens: Cache<String, Caller>,
    failed_logins: RateLimiter<IpAddr>,
    mutations: RateLimiter<String>,
    denials: RateLimiter<String>,
    pub(crate) authenticate_member_api: bool,
    pub(crate) metrics_require_auth: bool,
}

struct User {
    password: Password,
    roles: Vec<Role>,
    /// Password fingerprint embedded in tokens, so that changing the password revokes them.
    credential: String,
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
        let passwords = PasswordChecker::new(config.users.iter().map(|user| user.password.expose()))
            .map_err(rng_error)?;
        let key = hmac::Key::new(hmac::HMAC_SHA256, &secret);
        let user = |name: &str, password: &str, roles: &[Role]| User {
            password: passwords.prepare(password),
            roles: roles.to_vec(),
            credential: credential(&key, name, password),
        };
        let mut users: BTreeMap<_, _> = config
            .users
            .iter()
            .map(|it| (it.username.clone(), user(&it.username, it.password.expose(), &it.roles)))
            .collect();
        let generated = (users.is_empty() && !insecure).then(|| {
            let password: String = rand::rng()
                .sample_iter(Alphanumeric)
                .take(GENERATED_PASSWORD_LENGTH)
                .map(char::from)
                .collect();
            users.insert(GENERATED_USER.to_owned(), user(GENERATED_USER, &password, &[Role::Admin]));
            GeneratedCredentials { user: GENERATED_USER, password }
        });
        let auth = Authenticator {
            users: (!insecure).then_some(users),
            passwords,
            tokens: TokenCodec::new(&secret, config.token_ttl).context("invalid security.token-secret")?,
            verified_tokens: Cache::new(TOKEN_CACHE_CAPACITY),
            failed_logins: RateLimiter::per_minute(config.rate_limit.failed_logins_per_minute),
            mutations: RateLimiter::per_minute(config.rate_limit.mutations_per_minute),
            denials: RateLimiter::per_minute(AUDITED_DENIALS_PER_MINUTE),
            authenticate_member_api: config.authenticate_member_api && !insecure,
            metrics_require_auth: config.metrics_require_auth && !insecure,
        };
        Ok((auth, generated))
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.users.is_some()
    }

    /// Authenticates the value of an `Authorization` header.
    ///
    /// # Errors
    /// Fails if the credentials are malformed or invalid, or if a login limit is reached.
    pub(crate) async fn authenticate(
        &self,
        authorization: &[u8],
        address: Option<IpAddr>,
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
            return Box::pin(self.log_in(user, password, address)).await;
        }
        Err(AuthError::MalformedHeader)
    }

    fn bearer(&self, token: &str) -> Result<Caller, AuthError> {
        // Users and roles are fixed at startup, so only expiry can invalidate a cached token.
        if let Some(caller) = self.verified_tokens.get(token).filter(|caller| !caller.is_expired()) {
            return Ok(caller);
        }
        let claims = self.tokens.verify(token)?;
        match self.users.as_ref().and_then(|users| users.get(&claims.sub)) {
            Some(user) if bool::from(user.credential.as_bytes().ct_eq(claims.cred.as_bytes())) => {
                let caller = Caller {
                    user: Some(claims.sub),
                    roles: user.roles.clone(),
                    expires_at: Some(claims.exp),
                };
                self.verified_tokens.insert(token.to_owned(), caller.clone());
                Ok(caller)
            }
            _ => Err(AuthError::TokenRevoked),
        }
    }

    /// Authenticates a username and password.
    ///
    /// # Errors
    /// Fails if the credentials are wrong or a login limit is reached.
    pub(crate) async fn log_in(
        &self,
        user: &str,
        password: &str,
        address: Option<IpAddr>,
    ) -> Result<Caller, AuthError> {
        let account = self.users.as_ref().and_then(|users| users.get(user));
        let caller = || Caller {
            user: Some(user.to_owned()),
            roles: account.map(|account| account.roles.clone()).unwrap_or_default(),
            expires_at: None,
        };
        let address = address.map(rate_limit_address);
        // Check the limit before the cache. Otherwise a blocked address could keep guessing
        // passwords that were verified recently.
        let check_limit = || match &address {
            Some(address) => self.failed_logins.check(address).map_err(AuthError::RateLimited),
            None => Ok(()),
        };
        check_limit()?;
        if account.is_some() && self.passwords.is_cached(user, password) {
            return Ok(caller());
        }
        let stored = account.map(|account| &account.password);
        if self.passwords.verify(user, stored, password, check_limit).await? {
            return Ok(caller());
        }
        if let Some(address) = address {
            self.failed_logins.acquire(address).map_err(AuthError::RateLimited)?;
        }
        Err(AuthError::WrongCredentials)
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
    ) -> Result<(), RateLimited> {
        self.mutations.acquire(rate_limit_key(caller, address))
    }

    /// Issues a token. Returns `None` if the caller is not a configured user or signing fails.
    pub(crate) fn issue(&self, caller: &Caller) -> Option<IssuedToken> {
        let name = caller.user.as_deref()?;
        let user = self.users.as_ref()?.get(name)?;
        let (token, claims) = self.tokens.issue(name, &user.credential).ok()?;
        Some(IssuedToken {
            token,
            expires_at: claims.exp,
            expires_in: claims.exp.saturating_sub(claims.iat),
            roles: user.roles.clone(),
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

/// Masks an IPv6 address to its /64, because one client usually controls the whole prefix.
fn rate_limit_address(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6((u128::from(address) & !u128::from(u64::MAX)).into()),
        address @ IpAddr::V4(_) => address,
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
    use super::*;

    const LOCALHOST: Option<IpAddr> = Some(IpAddr::V4(std::net::Ipv4Addr::LOCALHOST));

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
        let anna = Caller { expires_at: Some(issued.expires_at), ..anna };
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
            assert!(
                matches!(rejected, Err(AuthError::MalformedHeader | AuthError::Token(_))),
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
            assert!(matches!(basic(&auth, "anna:x").await, Err(AuthError::WrongCredentials)));
        }
        for pair in ["anna:a:b", "missing:x"] {
            assert!(matches!(basic(&auth, pair).await, Err(AuthError::RateLimited(_))), "{pair}");
        }
        let elsewhere = Some(IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1)));
        assert!(auth.log_in("anna", "a:b", elsewhere).await.is_ok());
        // Tokens still work from the blocked address.
        let anna = auth.log_in("anna", "a:b", elsewhere).await.unwrap();
        let bearer = format!("Bearer {}", auth.issue(&anna).unwrap().token);
        assert!(auth.authenticate(bearer.as_bytes(), LOCALHOST).await.is_ok());
    }

    #[test]
    fn generates_admin_password_without_users() {
        let (_, generated) = Authenticator::new(&SecurityConfig::default(), false).unwrap();
        let (_, another) = Authenticator::new(&SecurityConfig::default(), false).unwrap();
        let (generated, another) = (generated.unwrap(), another.unwrap());
        assert_eq!((generated.user, generated.password.len()), ("admin", GENERATED_PASSWORD_LENGTH));
        assert_ne!(generated.password, another.password);
        assert!(Authenticator::new(&SecurityConfig::default(), true).unwrap().1.is_none());
    }
}
