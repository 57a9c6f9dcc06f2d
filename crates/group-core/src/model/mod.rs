//! The state of a group, and queries on it. The rules that change it are in `engine`.

pub(crate) mod controls;
pub(crate) mod deadlines;
pub(crate) mod group;
pub(crate) mod key_scan;
pub(crate) mod member;
pub(crate) mod member_map;
pub(crate) mod migration;
pub(crate) mod ordering;
pub(crate) mod routing;
pub(crate) mod size;
pub(crate) mod tombstone;
pub(crate) mod warning;
