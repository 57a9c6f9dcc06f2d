//! Request handlers, one module per resource.

pub(crate) mod audit;
pub(crate) mod console;
pub(crate) mod controls;
pub(crate) mod groups;
pub(crate) mod heartbeat;
pub(crate) mod lag;
pub(crate) mod login;
pub(crate) mod monitoring;
pub(crate) mod probes;
pub(crate) mod producer_routing;
pub(crate) mod resizes;
pub(crate) mod stream_reads;
pub(crate) mod streams;
pub(crate) mod will;
