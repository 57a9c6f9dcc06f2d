//! Cuts the bus between some nodes of a cluster, while their clients still reach them.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};

use crate::proxy::{Hook, Proxy};

/// Where the header of a bus message has the sender's client port.
const SENDER_PORT: std::ops::Range<usize> = 10..12;

/// The connections that one node opens to the bus port of another.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Link {
    pub(super) sender_port: u16,
    pub(super) receiver_index: usize,
}

#[derive(Default)]
struct Cuts {
    links: Mutex<BTreeSet<Link>>,
    changed: Condvar,
}

/// A proxy before the bus port of each node.
pub(super) struct Bus {
    proxies: Vec<Proxy>,
    cuts: Arc<Cuts>,
}

impl Bus {
    /// Starts proxies that have no upstream yet.
    pub(super) fn start(nodes: usize) -> Self {
        let cuts = Arc::new(Cuts::default());
        let gate = |receiver_index| Gate { cuts: Arc::clone(&cuts), receiver_index, link: None };
        let proxies = (0..nodes).map(|index| Proxy::with_hook(None, gate(index))).collect();
        Bus { proxies, cuts }
    }

    pub(super) fn proxy(&self, index: usize) -> &Proxy {
        &self.proxies[index]
    }

    /// Holds back the data of `links`, and lets that of all others through.
    pub(super) fn set_cut(&self, links: BTreeSet<Link>) {
        *self.cuts.links.lock() = links;
        self.cuts.changed.notify_all();
    }
}

impl Drop for Bus {
    fn drop(&mut self) {
        self.set_cut(BTreeSet::new());
    }
}

/// Blocks one connection while its link is cut. A node would notice at once if it were closed.
#[derive(Clone)]
struct Gate {
    cuts: Arc<Cuts>,
    receiver_index: usize,
    /// Known from the first message.
    link: Option<Link>,
}

impl Gate {
    fn wait_while_cut(&self) -> ControlFlow<()> {
        if let Some(link) = self.link {
            self.cuts.changed.wait_while(&mut self.cuts.links.lock(), |links| links.contains(&link));
        }
        ControlFlow::Continue(())
    }
}

impl Hook for Gate {
    fn on_request(&mut self, bytes: &mut Vec<u8>) -> ControlFlow<()> {
        if self.link.is_none() {
            let sender_port = u16::from_be_bytes(bytes[SENDER_PORT].try_into().unwrap());
            self.link = Some(Link { sender_port, receiver_index: self.receiver_index });
        }
        self.wait_while_cut()
    }

    fn on_reply(&mut self, _bytes: &mut Vec<u8>) -> ControlFlow<()> {
        self.wait_while_cut()
    }
}
