//! Allocates loopback ports.

use std::collections::{BTreeSet, VecDeque};
use std::net::{TcpListener, UdpSocket};
use std::ops::Range;

use parking_lot::Mutex;

/// Offset of a Redis Cluster node's bus port from its client port.
pub(crate) const BUS_OFFSET: u16 = 10_000;

/// Below the ephemeral range (32768 and up), including the bus ports.
const RANGE: Range<u16> = 11_000..21_000;

/// Ports are never reused within a process, so that a killed server can restart on its own.
static ALLOCATED: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// More than one test uses, and well below the limit on open files.
const MAX_RESERVATIONS: usize = 64;

static RESERVATIONS: Mutex<VecDeque<UdpSocket>> = Mutex::new(VecDeque::new());

/// Keeps other test processes from allocating `port`, even while nothing listens on it.
///
/// The UDP port with the same number serves as a lock that ends with the process.
fn reserve(port: u16) -> bool {
    let Ok(socket) = UdpSocket::bind(("127.0.0.1", port)) else { return false };
    let mut reservations = RESERVATIONS.lock();
    if reservations.len() == MAX_RESERVATIONS {
        reservations.pop_front();
    }
    reservations.push_back(socket);
    true
}

/// Returns a port that is currently unused, as is its cluster bus port.
pub fn free_port() -> u16 {
    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    (0..1_000)
        .map(|_| rand::random_range(RANGE))
        .find(|&port| {
            ALLOCATED.lock().insert(port) && reserve(port) && is_free(port) && is_free(port + BUS_OFFSET)
        })
        .unwrap_or_else(|| panic!("no free port in {RANGE:?}"))
}
