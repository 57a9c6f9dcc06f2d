//! Tests of `doctor`, `backup`, `restore` and `repair`.

pub(crate) mod backup_gaps;
pub(crate) mod backup_restore;
pub(crate) mod deployments;
pub(crate) mod doctor;
pub(crate) mod doctor_dead_servers;
pub(crate) mod doctor_groups;
pub(crate) mod redis_permissions;
pub(crate) mod repair_index;
pub(crate) mod restore_validation;
pub(crate) mod topologies;
pub(crate) mod wrong_key_types;
