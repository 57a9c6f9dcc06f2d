//! Recovery from lost, corrupt or restored metadata.

mod correction;
mod lost_metadata;
mod restore;
mod restore_lost_reply;
mod restored_metadata;
