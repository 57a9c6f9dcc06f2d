//! Converts between a group and the fields of its Redis hash (protocol: "Redis storage").
//!
//! | Hash fields | Content | Module |
//! |---|---|---|
//! | `aggregate` | The snapshot: the whole group as JSON | [`snapshot`] |
//! | `group`, `member:*` | The delta: changes since the snapshot | [`delta`] |
//! | `live:*` | One lease per member | [`load`] |
//! | `revision`, `liveRevision`, `writeId` | The store version | [`version`] |
//! | `write:*` | The fields changed by recent writes | [`changelog`] |
//! | `routing`, `aggregateBytes` | A copy of the state that routing needs | [`routing`] |
//!
//! Loading decodes the snapshot, applies the delta, then merges the leases.

pub(crate) mod changelog;
pub(crate) mod delta;
pub(crate) mod error;
pub(crate) mod load;
mod member;
mod migration;
pub(crate) mod routing;
pub(crate) mod snapshot;
pub(crate) mod types;
pub(crate) mod version;
pub(crate) mod write;
