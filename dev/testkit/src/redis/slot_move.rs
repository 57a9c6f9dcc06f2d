//! Step-by-step migration of a cluster slot.

use super::cluster::RedisCluster;
use crate::wait::wait_for;

/// A slot that is `MIGRATING` at one master and `IMPORTING` at another.
pub struct SlotMove<'c> {
    cluster: &'c RedisCluster,
    slot: u16,
    from: usize,
    to: usize,
}

impl<'c> SlotMove<'c> {
    pub(super) fn begin(cluster: &'c RedisCluster, slot: u16, to: usize) -> Self {
        let from = cluster.master_of_slot(slot);
        assert_ne!(from, to, "slot {slot} is already there");
        let (source, target) = (cluster.id(from), cluster.id(to));
        cluster.command::<()>(to, &["CLUSTER", "SETSLOT", &slot.to_string(), "IMPORTING", &source]);
        cluster.command::<()>(from, &["CLUSTER", "SETSLOT", &slot.to_string(), "MIGRATING", &target]);
        SlotMove { cluster, slot, from, to }
    }

    /// Keys of the slot that have not been moved yet.
    pub fn keys(&self) -> Vec<String> {
        self.cluster.command(self.from, &["CLUSTER", "GETKEYSINSLOT", &self.slot.to_string(), "100000"])
    }

    /// Moves one key. The source then replies `ASK` for it, and `TRYAGAIN` to commands that also
    /// use an unmoved key.
    pub fn move_key(&self, key: &str) {
        // `MIGRATE` connects like a client, so it needs the real port.
        let port = self.cluster.node(self.to).port().to_string();
        let args = ["MIGRATE", "127.0.0.1", &port, key, "0", "10000"];
        let reply: String = self.cluster.command(self.from, &args);
        assert_eq!(reply, "OK", "{key} of slot {}", self.slot);
    }

    /// Moves all keys that are currently on the source.
    pub fn move_keys(&self) {
        for key in self.keys() {
            self.move_key(&key);
        }
    }

    /// Moves the remaining keys, reassigns the slot and waits until all nodes agree.
    pub fn finish(self) {
        let (slot, target) = (self.slot.to_string(), self.cluster.id(self.to));
        wait_for("the slot is empty", || {
            self.move_keys();
            // Update the target first, so that no more keys are added to the source.
            let reply =
                self.cluster.try_command::<()>(self.to, &["CLUSTER", "SETSLOT", &slot, "NODE", &target]);
            reply.map_err(|error| error.to_string())
        });
        let others = self.cluster.masters().into_iter().filter(|&master| master != self.to);
        for master in others {
            self.cluster.command::<()>(master, &["CLUSTER", "SETSLOT", &slot, "NODE", &target]);
        }
        wait_for("all nodes know the slot's new master", || {
            let master = self.cluster.master_of_slot(self.slot);
            if master == self.to { Ok(()) } else { Err(format!("it is node {master}")) }
        });
    }
}
