//! Lists, repairs and deletes streams, and removes their groups from Redis (protocol: "Stream data").

pub(super) mod deletion;
mod list;
mod removal;
pub(super) mod repair;
