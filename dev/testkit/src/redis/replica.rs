//! A replica without automatic failover, which a test can freeze or promote, and slow links.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, OnceLock, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::server::RedisServer;

impl RedisServer {
    /// Starts a replica of this server and waits until it confirms writes.
    ///
    /// [`pause`](Self::pause) freezes it: it stays connected, but confirms nothing.
    pub fn start_replica(&self) -> RedisServer {
        self.start_replica_through(self.port())
    }

    /// Like [`Self::start_replica`], but the replica's acknowledgements take `delay` to arrive.
    pub fn start_distant_replica(&self, delay: Duration) -> RedisServer {
        let link = SlowLink::start(self);
        *link.acknowledgement_delay.lock() = delay;
        self.start_replica_through(link.port)
    }

    /// Like [`Self::start_replica`], with a server that is [durable](Self::start_durable) and `round_trip` away.
    pub fn start_durable_replica(&self, round_trip: Duration) -> RedisServer {
        let replica = self.start_replica_through(SlowLink::with_round_trip(self, round_trip).port);
        replica.exec(&["CONFIG", "SET", "appendonly", "yes", "appendfsync", "always"]);
        replica
    }

    fn start_replica_through(&self, port: u16) -> RedisServer {
        let replica = RedisServer::start();
        replica.exec(&["REPLICAOF", "127.0.0.1", &port.to_string()]);
        self.write_replicated(&["INCR", "marker"], 1);
        // The snapshot confirms that write, but Redis can take another second to send later ones.
        self.write_replicated(&["INCR", "marker"], 1);
        replica
    }
}

/// A port through which a replica or a client reaches a master, with a delay in each direction.
///
/// Data that is still on its way when the sender closes the connection is lost, as in a crash.
pub struct SlowLink {
    port: u16,
    data_delay: Arc<Mutex<Duration>>,
    acknowledgement_delay: Arc<Mutex<Duration>>,
}

impl SlowLink {
    /// Starts a link without delays. It lasts until the process ends.
    pub fn start(master: &RedisServer) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let link = SlowLink { port, data_delay: Arc::default(), acknowledgement_delay: Arc::default() };
        let master_port = master.port();
        let data_delay = Arc::clone(&link.data_delay);
        let acknowledgement_delay = Arc::clone(&link.acknowledgement_delay);
        thread::spawn(move || {
            // A replica of Redis 8 opens a second connection for its first copy of the data.
            for replica in listener.incoming().flatten() {
                let Ok(master) = TcpStream::connect(("127.0.0.1", master_port)) else { continue };
                forward_late(&master, &replica, Arc::clone(&data_delay));
                forward_late(&replica, &master, Arc::clone(&acknowledgement_delay));
            }
        });
        link
    }

    /// Starts a link that delays each direction by half of `round_trip`.
    pub fn with_round_trip(master: &RedisServer, round_trip: Duration) -> Self {
        let link = SlowLink::start(master);
        link.delay_data(round_trip / 2);
        *link.acknowledgement_delay.lock() = round_trip / 2;
        link
    }

    /// Returns the port for `REPLICAOF`, or for a client.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Makes the master's writes take `delay` to arrive.
    pub fn delay_data(&self, delay: Duration) {
        *self.data_delay.lock() = delay;
    }
}

/// Starts threads that copy one direction of a connection.
fn forward_late(from: &TcpStream, to: &TcpStream, delay: Arc<Mutex<Duration>>) {
    let mut from = from.try_clone().unwrap();
    let mut to = to.try_clone().unwrap();
    let closed_at = Arc::new(OnceLock::new());
    let (sender, delayed) = mpsc::channel::<(Instant, Vec<u8>)>();
    let closing = Arc::clone(&closed_at);
    thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            if sender.send((Instant::now() + *delay.lock(), buffer[..count].to_vec())).is_err() {
                break;
            }
        }
        closing.get_or_init(Instant::now);
    });
    thread::spawn(move || -> io::Result<()> {
        to.set_nodelay(true)?;
        for (due, bytes) in delayed {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if closed_at.get().is_some_and(|closed_at| *closed_at < due) {
                break;
            }
            to.write_all(&bytes)?;
        }
        to.shutdown(Shutdown::Both)
    });
}
