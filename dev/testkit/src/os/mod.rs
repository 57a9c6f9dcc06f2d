//! Operating system resources: processes, clocks and ports.

pub(crate) mod child;
pub(crate) mod clock;
pub(crate) mod ports;
pub(crate) mod preload;
