//! The ways in which a client authenticates to the coordinator.

use std::error::Error;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use rsc_protocol::auth::LoginRequest;
use serde::{Deserialize, Deserializer};

use crate::error::TokenError;

type BoxError = Box<dyn Error + Send + Sync>;
pub(crate) type Provider = Arc<dyn Fn() -> BoxFuture<'static, Result<String, BoxError>> + Send + Sync>;

/// Credentials for the coordinator.
///
/// A rejected password or fixed token is [fatal](crate::RequestError::is_fatal). A failure to renew
/// a token is retried, and the current token stays in use meanwhile.
#[derive(Clone, Default)]
pub struct Credentials(pub(crate) Kind);

#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Kind {
    #[default]
    Anonymous,
    #[serde(rename = "token")]
    Bearer(String),
    Basic(LoginRequest),
    Login(LoginRequest),
    #[serde(rename = "tokenFile")]
    File(PathBuf),
    #[serde(skip)]
    Provider(Provider),
}

/// Reads the option `credentials` of another language, such as `{"tokenFile": "/run/token"}`.
pub(crate) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Credentials>, D::Error> {
    Ok(Option::<Kind>::deserialize(input)?.map(Credentials))
}

/// Returns whether `token` can be sent in a header.
pub(crate) fn is_well_formed(token: &str) -> bool {
    !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic())
}

impl Credentials {
    /// Logs in for a token, and again after half its lifetime or when it is rejected.
    pub fn login(username: impl Into<String>, password: impl Into<String>) -> Self {
        Credentials(Kind::Login(LoginRequest { username: username.into(), password: password.into() }))
    }

    /// Sends the username and password with every request.
    pub fn basic(username: impl Into<String>, password: impl Into<String>) -> Self {
        Credentials(Kind::Basic(LoginRequest { username: username.into(), password: password.into() }))
    }

    /// Uses a fixed token. The client fails once it expires.
    pub fn token(token: impl Into<String>) -> Self {
        Credentials(Kind::Bearer(token.into()))
    }

    /// Reads a token from a file, and again every minute or when it is rejected.
    pub fn token_file(path: impl Into<PathBuf>) -> Self {
        Credentials(Kind::File(path.into()))
    }

    /// Calls `provider` for a token, and again every minute or when it is rejected.
    ///
    /// The future runs on the thread that sends heartbeats, so it must not block. It is cancelled
    /// after 30 s.
    pub fn provider<F, R, E>(provider: F) -> Self
    where
        F: Fn() -> R + Send + Sync + 'static,
        R: Future<Output = Result<String, E>> + Send + 'static,
        E: Into<BoxError>,
    {
        Credentials(Kind::Provider(Arc::new(move || {
            provider().map(|token| token.map_err(Into::into)).boxed()
        })))
    }

    /// Fails for a fixed token that cannot be sent.
    pub(crate) fn checked(self) -> Result<Self, TokenError> {
        if self.as_token().is_none_or(is_well_formed) { Ok(self) } else { Err(TokenError::Malformed) }
    }

    /// Returns the token of [`Self::token`].
    #[doc(hidden)]
    #[must_use]
    pub fn as_token(&self) -> Option<&str> {
        if let Kind::Bearer(token) = &self.0 { Some(token) } else { None }
    }

    /// Returns the username and password of [`Self::login`].
    #[doc(hidden)]
    #[must_use]
    pub fn as_login(&self) -> Option<(&str, &str)> {
        if let Kind::Login(login) = &self.0 { Some((&login.username, &login.password)) } else { None }
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Credentials").finish_non_exhaustive()
    }
}
