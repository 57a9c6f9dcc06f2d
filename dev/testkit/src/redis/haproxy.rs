//! A real HAProxy that sends new connections to the servers that call themselves master.

use std::fs::{self, File};
use std::process::{Command, Stdio};

use tempfile::TempDir;

use super::sentinel::RedisSentinel;
use crate::os::child::ChildGuard;
use crate::os::ports::free_port;
use crate::wait::wait_for;

const PROGRAM: &str = "/usr/sbin/haproxy";

/// Where HAProxy sends a new connection while two servers call themselves master.
#[derive(Clone, Copy, Debug)]
pub enum Balance {
    /// To each in turn.
    RoundRobin,
    /// To the one with the lower index, which is the initial master.
    First,
}

/// One address for the servers of a [`RedisSentinel`], with the usual check for `role:master`.
///
/// Connections stay open when their server fails the check. The process is killed on drop.
pub struct Haproxy {
    _child: ChildGuard,
    _directory: TempDir,
    port: u16,
}

impl Haproxy {
    /// Starts the proxy, and waits until it sends connections only to the master.
    pub fn start(redis: &RedisSentinel, balance: Balance) -> Self {
        let port = free_port();
        let directory = tempfile::tempdir().unwrap();
        let config = directory.path().join("haproxy.cfg");
        fs::write(&config, configuration(redis, balance, port)).unwrap();
        let log = directory.path().join("log");
        let child = Command::new(PROGRAM)
            .args(["-db", "-f"])
            .arg(config)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log).unwrap())
            .spawn()
            .unwrap_or_else(|error| panic!("failed to run {PROGRAM}; is it installed? {error}"));
        let child = ChildGuard::new(child);
        // Every server counts as up until its first check.
        wait_for("HAProxy has checked the replicas", || {
            let text = fs::read_to_string(&log).unwrap();
            let is_down = |index: &usize| text.contains(&format!("redis/server-{index} is DOWN"));
            if redis.replicas().iter().all(is_down) { Ok(()) } else { Err(text) }
        });
        Haproxy { _child: child, _directory: directory, port }
    }

    /// Returns the proxy's address as a `redis://` URL.
    pub fn redis_url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }
}

fn configuration(redis: &RedisSentinel, balance: Balance, port: u16) -> String {
    let algorithm = match balance {
        Balance::RoundRobin => "roundrobin",
        Balance::First => "first",
    };
    let server =
        |index| format!("  server server-{index} 127.0.0.1:{} check inter 1s\n", redis.server(index).port());
    let servers: String = redis.servers().map(server).collect();
    format!(
        r"global
  maxconn 400
  nbthread 1
listen redis
  bind 127.0.0.1:{port}
  mode tcp
  balance {algorithm}
  timeout connect 1s
  timeout client 1h
  timeout server 1h
  option tcp-check
  tcp-check send INFO\ replication\r\n
  tcp-check expect string role:master
  tcp-check send QUIT\r\n
  tcp-check expect string +OK
{servers}"
    )
}
