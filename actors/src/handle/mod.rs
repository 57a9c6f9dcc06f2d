//! The parts of a group actor that other tasks can reach. They survive a restart of the actor.

pub(crate) mod inbox;
pub(crate) mod message;
pub(crate) mod registry;
pub(crate) mod status;
