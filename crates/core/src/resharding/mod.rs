pub mod planner;
pub mod dry_run;
pub(crate) mod latest;
pub(crate) mod drain;
