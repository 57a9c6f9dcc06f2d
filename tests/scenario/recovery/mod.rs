//! Recovery from lost, corrupt or restored metadata.

pub(crate) mod correction;
pub(crate) mod lost_metadata;
pub(crate) mod restore;
pub(crate) mod restore_lost_reply;
pub(crate) mod restored_metadata;
