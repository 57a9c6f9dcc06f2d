//! Copies bytes between client and server, with one thread per direction.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

/// Bytes sent at a time when the bandwidth is limited.
const THROTTLED_CHUNK: usize = 2 * 1024;

/// Request bytes kept between reads, so that a pattern can span two of them.
const MAX_PATTERN_LEN: usize = 128;

/// Inspects or rewrites the traffic of one connection.
///
/// Methods may block. Returning `Break` closes the connection without forwarding `bytes`.
pub trait Hook: Send {
    /// Returns whether to accept a connection from `peer`.
    fn accept(&self, _peer: SocketAddr) -> bool {
        true
    }

    /// Called with each chunk read from the client.
    fn on_request(&mut self, _bytes: &mut Vec<u8>) -> ControlFlow<()> {
        ControlFlow::Continue(())
    }

    /// Called with each chunk read from the server.
    fn on_reply(&mut self, _bytes: &mut Vec<u8>) -> ControlFlow<()> {
        ControlFlow::Continue(())
    }
}

impl Hook for () {}

#[derive(Default)]
pub(super) struct Shared {
    pub(super) state: Mutex<State>,
    changed: Condvar,
    /// Held while a throttled chunk is in transit, so that connections share the bandwidth.
    bandwidth: Mutex<()>,
}

impl Shared {
    pub(super) fn update(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.lock());
        self.changed.notify_all();
    }

    fn wait_while(&self, blocked: impl Fn(&State) -> bool) {
        self.changed.wait_while(&mut self.state.lock(), |state| !state.stopped && blocked(state));
    }
}

#[derive(Default)]
pub(super) struct State {
    pub(super) upstream: Option<u16>,
    pub(super) stopped: bool,
    pub(super) partitioned: bool,
    pub(super) bytes_per_second: u32,
    pub(super) disconnect_on_reply: bool,
    /// Connections with a lower id get no replies.
    pub(super) muted_below: u64,
    /// Also the id of the next connection.
    pub(super) accepted: u64,
    pub(super) rules: Vec<Rule>,
    open: BTreeMap<u64, Arc<Connection>>,
}

impl State {
    pub(super) fn close_connections(&self) {
        self.open.values().for_each(|connection| connection.close());
    }

    fn blocks_traffic(&self) -> bool {
        let blocks = |rule: &Rule| rule.action == Action::LoseReply && rule.triggered && !rule.released;
        self.partitioned || self.rules.iter().any(blocks)
    }
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Action {
    Delay,
    LoseReply,
}

/// A fault to apply to requests that contain a pattern.
pub(super) struct Rule {
    pattern: Vec<u8>,
    action: Action,
    reached: Arc<Notify>,
    triggered: bool,
    pub(super) released: bool,
}

impl Rule {
    pub(super) fn new(pattern: &str, action: Action, reached: Arc<Notify>) -> Self {
        assert!(pattern.len() <= MAX_PATTERN_LEN, "pattern is too long: {pattern}");
        Rule { pattern: pattern.into(), action, reached, triggered: false, released: false }
    }

    /// Returns whether a match ends in `bytes[new_from..]`. A delay applies only once.
    fn matches(&self, bytes: &[u8], new_from: usize) -> bool {
        let start = new_from.saturating_sub(self.pattern.len() - 1);
        (self.action == Action::LoseReply || !self.triggered)
            && bytes[start..].windows(self.pattern.len()).any(|window| window == self.pattern)
    }

    fn trigger(&mut self) {
        self.triggered = true;
        self.reached.notify_one();
    }
}

/// Accepts connections until the proxy is dropped.
pub(super) fn listen(listener: &TcpListener, shared: &Arc<Shared>, hook: &(impl Hook + Clone + 'static)) {
    while let Ok((client, peer)) = listener.accept() {
        let mut state = shared.state.lock();
        if state.stopped {
            return;
        }
        if hook.accept(peer) {
            let (id, shared, hook) = (state.accepted, Arc::clone(shared), Box::new(hook.clone()));
            state.accepted += 1;
            // An I/O error only means that one side has disconnected.
            thread::spawn(move || serve(id, client, &shared, hook).ok());
        }
    }
}

fn serve(id: u64, client: TcpStream, shared: &Shared, hook: Box<dyn Hook>) -> io::Result<()> {
    shared.wait_while(State::blocks_traffic);
    let Some(port) = shared.state.lock().upstream else { return Ok(()) };
    let server = TcpStream::connect(("127.0.0.1", port))?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let connection =
        Arc::new(Connection { id, client, server, hook: Mutex::new(hook), lose_reply: OnceLock::new() });
    {
        let mut state = shared.state.lock();
        if state.upstream != Some(port) {
            return Ok(());
        }
        state.open.insert(id, Arc::clone(&connection));
    }
    thread::scope(|scope| {
        scope.spawn(|| {
            let _ = connection.forward_requests(shared);
            connection.close();
        });
        let _ = connection.forward_replies(shared);
        connection.close();
    });
    shared.state.lock().open.remove(&id);
    Ok(())
}

struct Connection {
    id: u64,
    client: TcpStream,
    server: TcpStream,
    hook: Mutex<Box<dyn Hook>>,
    /// Index of the [`Action::LoseReply`] rule that a request has matched.
    lose_reply: OnceLock<usize>,
}

impl Connection {
    fn forward_requests(&self, shared: &Shared) -> io::Result<()> {
        let mut recent = Vec::new();
        loop {
            let mut bytes = read_chunk(&self.client)?;
            if self.hook.lock().on_request(&mut bytes).is_break() {
                return Ok(());
            }
            recent.drain(..recent.len().saturating_sub(MAX_PATTERN_LEN));
            recent.extend_from_slice(&bytes);
            self.apply_rules(shared, &recent, recent.len() - bytes.len());
            shared.wait_while(State::blocks_traffic);
            (&self.server).write_all(&bytes)?;
        }
    }

    fn apply_rules(&self, shared: &Shared, bytes: &[u8], new_from: usize) {
        let mut state = shared.state.lock();
        let Some(index) = state.rules.iter().position(|rule| rule.matches(bytes, new_from)) else { return };
        match state.rules[index].action {
            Action::Delay => {
                state.rules[index].trigger();
                drop(state);
                shared.wait_while(|state| !state.rules[index].released);
            }
            Action::LoseReply => _ = self.lose_reply.set(index),
        }
    }

    fn forward_replies(&self, shared: &Shared) -> io::Result<()> {
        loop {
            let mut bytes = read_chunk(&self.server)?;
            if self.hook.lock().on_reply(&mut bytes).is_break() {
                return Ok(());
            }
            {
                let mut state = shared.state.lock();
                if let Some(&index) = self.lose_reply.get() {
                    state.rules[index].trigger();
                    return Ok(());
                }
                if std::mem::take(&mut state.disconnect_on_reply) {
                    return Ok(());
                }
                if self.id < state.muted_below {
                    continue;
                }
            }
            shared.wait_while(State::blocks_traffic);
            for chunk in bytes.chunks(THROTTLED_CHUNK) {
                let rate = shared.state.lock().bytes_per_second;
                if rate > 0 {
                    let _in_transit = shared.bandwidth.lock();
                    thread::sleep(Duration::from_secs(chunk.len() as u64) / rate);
                }
                (&self.client).write_all(chunk)?;
            }
        }
    }

    fn close(&self) {
        let _ = self.client.shutdown(Shutdown::Both);
        let _ = self.server.shutdown(Shutdown::Both);
    }
}

/// Reads at least one byte. The end of the stream is an error.
fn read_chunk(mut stream: &TcpStream) -> io::Result<Vec<u8>> {
    let mut buffer = [0; 64 * 1024];
    loop {
        return match stream.read(&mut buffer) {
            Ok(0) => Err(io::ErrorKind::UnexpectedEof.into()),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            result => result.map(|count| buffer[..count].to_vec()),
        };
    }
}
