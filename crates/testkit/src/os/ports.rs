//! Allocates loopback ports.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::ops::Range;

use parking_lot::Mutex;

/// Offset of a Redis Cluster node's bus port from its client port.
pub(crate) const BUS_OFFSET: u16 = 10_000;

/// Below the ephemeral range (32768 and up), including the bus ports.
const RANGE: Range<u16> = 11_000..21_000;

/// Ports are never reused within a process, so that a killed server can restart on its own.
static ALLOCATED: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// Returns a port that is currently unused, as is its cluster bus port.
pub fn free_port() -> u16 {
    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    (0..1_000)
        .map(|_| rand::random_range(RANGE))
        .find(|&port| ALLOCATED.lock().insert(port) && is_free(port) && is_free(port + BUS_OFFSET))
        .unwrap_or_else(|| panic!("no free port in {RANGE:?}"))
}
