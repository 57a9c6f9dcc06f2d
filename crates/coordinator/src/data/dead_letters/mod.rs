//! Lists, redrives and purges a group's dead letters (protocol: "Dead letters").

mod field_keys;
pub(crate) mod headroom;
pub(super) mod list;
mod operations;

pub(super) use operations::resume;
