//! The secret that an application and its sidecar share.

use rsc_process::args::UsageError;
use subtle::ConstantTimeEq;

/// There is no flag for the secret, because other users can read a process's arguments.
pub(crate) const SECRET_ENV: &str = "RSC_SIDECAR_SECRET";

/// A secret that is sent as `Authorization: Bearer SECRET`.
#[derive(Clone)]
pub(crate) struct Secret(String);

impl Secret {
    /// Reads [`SECRET_ENV`] without surrounding whitespace. Returns `None` if it is unset or empty.
    pub(crate) fn from_env() -> Result<Option<Self>, UsageError> {
        let value = std::env::var_os(SECRET_ENV).unwrap_or_default();
        let value = value.to_string_lossy();
        let secret = value.trim();
        // JSON, HTML and URLs leave these characters unescaped, so a response that echoes the secret
        // can be redacted.
        if !secret.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._~-".contains(&byte)) {
            return Err(UsageError::new(format!(
                "{SECRET_ENV} may contain only A-Z, a-z, 0-9, '.', '_', '~' and '-'; \
                 generate one with `openssl rand -hex 32`"
            )));
        }
        Ok((!secret.is_empty()).then(|| Secret(secret.to_owned())))
    }

    pub(crate) fn expose(&self) -> &str {
        &self.0
    }

    /// Checks an `Authorization` header. The time taken reveals at most the secret's length.
    pub(crate) fn matches(&self, authorization: &str) -> bool {
        authorization.split_once(' ').is_some_and(|(scheme, token)| {
            let is_equal = token.trim_start().as_bytes().ct_eq(self.expose().as_bytes());
            scheme.eq_ignore_ascii_case("bearer") && bool::from(is_equal)
        })
    }
}
