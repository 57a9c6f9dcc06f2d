pub mod shard_set;
pub mod migration;
pub mod member_map;
pub mod member;
pub mod group;
