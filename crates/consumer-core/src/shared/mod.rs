//! The state and the rules that a consumer's sessions and calls share.
//!
//! | Module | Decides |
//! | --- | --- |
//! | [`step`] | Nothing. It holds the state of the others while an event is handled |
//! | [`attempt`] | What follows from the outcome of an attempt |
//! | [`process`] | What the consumers of one process may do beside each other |
//! | [`evidence`] | Whether a message or its process is to blame for a crash |
//! | [`budget`] | When there is memory to read a message |
//! | [`overdraft`] | When a full Redis gets further dead letters |
//! | [`recent_keys`] | Which keys count in the share of harmed keys |
//! | [`saturation`] | When to log and report that every handler is taken |
//! | [`idle`] | When a shard without unfinished messages is read, although nothing has arrived |

pub(crate) mod attempt;
pub(crate) mod budget;
pub(crate) mod evidence;
pub(crate) mod idle;
pub(crate) mod overdraft;
pub(crate) mod process;
pub(crate) mod recent_keys;
pub(crate) mod saturation;
pub(crate) mod step;
