//! A TCP proxy that injects network faults.
//!
//! Common faults are methods of [`Proxy`]; protocol-specific ones implement [`Hook`]. The proxy
//! uses its own threads, so it keeps forwarding while the test blocks.

mod relay;

use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

use tokio::sync::Notify;
use tokio::time::timeout;

pub use self::relay::Hook;
use self::relay::{Action, Rule, Shared};
use crate::wait::DEADLINE;

/// Forwards connections to a loopback port. Dropping it closes the listener and all connections.
pub struct Proxy {
    port: u16,
    shared: Arc<Shared>,
}

impl Proxy {
    /// Starts a proxy to the port `upstream`.
    pub fn start(upstream: u16) -> Self {
        Self::with_hook(Some(upstream), ())
    }

    /// Starts a proxy that gives each connection its own clone of `hook`.
    pub fn with_hook(upstream: Option<u16>, hook: impl Hook + Clone + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = Proxy { port: listener.local_addr().unwrap().port(), shared: Arc::default() };
        proxy.set_upstream(upstream);
        let shared = Arc::clone(&proxy.shared);
        thread::spawn(move || relay::listen(&listener, &shared, &hook));
        proxy
    }

    /// Returns the listen port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the proxy's address as a `redis://` URL.
    pub fn redis_url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    /// Returns the proxy's address as an `http://` URL.
    pub fn http_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Returns the number of connections accepted so far.
    pub fn accepted_connections(&self) -> u64 {
        self.shared.state.lock().accepted
    }

    /// Closes all connections and sends new ones to `port`. With `None`, new ones are closed too.
    pub fn set_upstream(&self, port: Option<u16>) {
        self.shared.update(|state| {
            state.upstream = port;
            state.close_connections();
        });
    }

    /// Sends new connections to `port`, and leaves the open ones, as a changed DNS record does.
    pub fn redirect_new_connections(&self, port: u16) {
        self.shared.update(|state| state.upstream = Some(port));
    }

    /// Starts or ends a network partition. Connections stay open, and data arrives when it ends.
    pub fn set_partitioned(&self, partitioned: bool) {
        self.shared.update(|state| state.partitioned = partitioned);
    }

    /// Limits the total bandwidth of replies. Zero removes the limit.
    pub fn limit_bandwidth(&self, bytes_per_second: u32) {
        self.shared.update(|state| state.bytes_per_second = bytes_per_second);
    }

    /// Sets whether replies are discarded on all connections. Requests still reach the server.
    pub fn discard_replies(&self, discard: bool) {
        self.shared.update(|state| state.muted_below = if discard { u64::MAX } else { 0 });
    }

    /// Discards replies on the current connections, but not on new ones.
    pub fn mute_open_connections(&self) {
        self.shared.update(|state| state.muted_below = state.accepted);
    }

    /// Drops the next reply and closes its connection.
    pub fn disconnect_on_next_reply(&self) {
        self.shared.update(|state| state.disconnect_on_reply = true);
    }

    /// Delays the next request that contains `pattern` until the interception is released.
    pub fn delay_next(&self, pattern: &str) -> Interception {
        self.intercept(pattern, Action::Delay)
    }

    /// Forwards requests that contain `pattern`, but closes the connection instead of replying.
    ///
    /// After the first lost reply, all traffic waits until the interception is released. This lets
    /// the test change the server's state before the client can check the outcome.
    pub fn lose_replies_to(&self, pattern: &str) -> Interception {
        self.intercept(pattern, Action::LoseReply)
    }

    fn intercept(&self, pattern: &str, action: Action) -> Interception {
        let reached = Arc::new(Notify::new());
        let mut state = self.shared.state.lock();
        state.rules.push(Rule::new(pattern, action, Arc::clone(&reached)));
        Interception { shared: Arc::clone(&self.shared), rule: state.rules.len() - 1, reached }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.set_upstream(None);
        self.shared.update(|state| state.stopped = true);
        // Wake the thread that is blocked in `accept`.
        let _ = TcpStream::connect(("127.0.0.1", self.port));
    }
}

/// A fault that is triggered by a matching request. Dropping it releases the delayed traffic.
#[must_use]
pub struct Interception {
    shared: Arc<Shared>,
    rule: usize,
    reached: Arc<Notify>,
}

impl Interception {
    /// Waits until the fault has been triggered.
    pub async fn reached(&mut self) {
        assert!(timeout(DEADLINE, self.reached.notified()).await.is_ok(), "no request matched the pattern");
    }

    /// Lets the delayed traffic continue.
    pub fn release(self) {}
}

impl Drop for Interception {
    fn drop(&mut self) {
        self.shared.update(|state| state.rules[self.rule].released = true);
    }
}
