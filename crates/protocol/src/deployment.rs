//! Tells a client which Redis database its coordinator uses (protocol: "Deployments").

use serde::{Deserialize, Serialize};

/// The identity of a coordinator's Redis, which a client compares with that of its own.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DeploymentIdentity {
    /// The number of the coordinator's Redis database.
    pub database: i64,
    /// The coordinator's claim on that database. Absent without `store.deployment-id`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<DeploymentClaim>,
}

/// The Redis string that names the deployment of a database.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DeploymentClaim {
    /// The string's key.
    pub key: String,
    /// Its value, the coordinator's `store.deployment-id`.
    pub id: String,
}
