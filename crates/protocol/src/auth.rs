//! Logging in (protocol 8).

use serde::{Deserialize, Serialize};

use crate::time::Timestamp;

/// Body of `POST /auth/login`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LoginRequest {
    /// The user, one of `security.users`.
    pub username: String,
    /// Their password.
    pub password: String,
}

impl std::fmt::Debug for LoginRequest {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("LoginRequest").field("username", &self.username).finish_non_exhaustive()
    }
}

/// Answer of `POST /auth/login`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LoginResponse {
    /// To be sent as `Authorization: Bearer …`.
    pub access_token: String,
    /// `Bearer`.
    pub token_type: String,
    /// When the token ends, by this instance's clock.
    pub expires_at: Timestamp,
    /// How long the token is good, seconds.
    pub expires_in_seconds: u64,
    /// What the user may.
    pub roles: Vec<String>,
}

impl std::fmt::Debug for LoginResponse {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("LoginResponse").field("roles", &self.roles).finish_non_exhaustive()
    }
}

/// Answer of `GET /monitoring/session`: who the caller is.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SessionResponse {
    /// Whether callers have to say who they are.
    pub authentication_required: bool,
    /// The user; `null` where nobody has to say who they are.
    pub user: Option<String>,
    /// What the caller may; `ADMIN` where everybody may do everything.
    pub roles: Vec<String>,
}
