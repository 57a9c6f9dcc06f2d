//! A replica without automatic failover, which a test can freeze or promote.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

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
        self.start_replica_through(delay_connections(self.port(), delay))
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

/// Connects the clients of the returned port to `master`, and delays what they send.
///
/// A replica of Redis 8 opens a second connection for its first copy of the data.
fn delay_connections(master: u16, delay: Duration) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for replica in listener.incoming().flatten() {
            thread::spawn(move || forward_late(replica, master, delay));
        }
    });
    port
}

fn forward_late(mut replica: TcpStream, master: u16, delay: Duration) -> io::Result<()> {
    let mut master = TcpStream::connect(("127.0.0.1", master))?;
    replica.set_nodelay(true)?;
    master.set_nodelay(true)?;
    let mut from_master = master.try_clone()?;
    let mut to_replica = replica.try_clone()?;
    thread::spawn(move || io::copy(&mut from_master, &mut to_replica));
    let (sender, delayed) = mpsc::channel::<(Instant, Vec<u8>)>();
    thread::spawn(move || {
        for (due, bytes) in delayed {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            master.write_all(&bytes)?;
        }
        master.shutdown(Shutdown::Both)
    });
    let mut buffer = [0; 4_096];
    loop {
        let count = replica.read(&mut buffer)?;
        if count == 0 || sender.send((Instant::now() + delay, buffer[..count].to_vec())).is_err() {
            return Ok(());
        }
    }
}
