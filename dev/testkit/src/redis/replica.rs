//! A replica without automatic failover, which a test can freeze or promote.

use super::server::RedisServer;

impl RedisServer {
    /// Starts a replica of this server and waits until it confirms writes.
    ///
    /// [`pause`](Self::pause) freezes it: it stays connected, but confirms nothing.
    pub fn start_replica(&self) -> RedisServer {
        let replica = RedisServer::start();
        replica.exec(&["REPLICAOF", "127.0.0.1", &self.port().to_string()]);
        self.write_replicated(&["INCR", "marker"], 1);
        // The snapshot confirms that write, but Redis can take another second to send later ones.
        self.write_replicated(&["INCR", "marker"], 1);
        replica
    }
}
