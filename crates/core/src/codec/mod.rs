pub(crate) mod migration;
pub mod write;
pub mod version;
pub mod load;
pub mod changelog;
pub mod delta;
pub(crate) mod member;
pub mod snapshot;
