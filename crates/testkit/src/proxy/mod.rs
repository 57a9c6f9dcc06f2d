//! A TCP proxy: before coordinators a load balancer that a test can point elsewhere, before Redis a way to do
//! something between two commands, or a network that swallows everything.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::OwnedReadHalf;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use super::wait::DEADLINE;

/// Passes bytes on to a port of this machine. It ends with the test's runtime.
pub(crate) struct Proxy {
    port: u16,
    target: watch::Sender<Option<u16>>,
    black_hole: watch::Sender<bool>,
    line: Arc<Line>,
    traps: Arc<Mutex<Vec<Trap>>>,
}

/// What all answers share.
#[derive(Default)]
struct Line {
    /// Bytes in a second; 0: as many as go.
    rate: AtomicU32,
    /// How long an answer is waited for, in milliseconds; 0: for ever.
    patience_ms: AtomicU32,
    busy: tokio::sync::Mutex<()>,
}

impl Line {
    /// Reads what the server says; nothing, as at its end, when that takes too long.
    async fn hear(&self, server: &mut OwnedReadHalf, buffer: &mut [u8]) -> std::io::Result<usize> {
        match self.patience_ms.load(Ordering::Relaxed) {
            0 => server.read(buffer).await,
            ms => timeout(Duration::from_millis(ms.into()), server.read(buffer)).await.unwrap_or(Ok(0)),
        }
    }

    /// Waits until so many bytes are through.
    async fn carry(&self, bytes: usize) {
        let rate = self.rate.load(Ordering::Relaxed);
        if rate > 0 {
            let _busy = self.busy.lock().await;
            tokio::time::sleep(Duration::from_secs(1) * u32::try_from(bytes).unwrap() / rate).await;
        }
    }
}

/// What a slow line carries at once, in bytes.
const PIECE: usize = 2 * 1024;

struct Trap {
    pattern: Vec<u8>,
    reached: oneshot::Sender<()>,
    release: oneshot::Receiver<()>,
}

/// A message to come that is held back until [`Held::let_go`].
pub(crate) struct Interception {
    reached: oneshot::Receiver<()>,
    release: oneshot::Sender<()>,
}

impl Interception {
    /// Waits until the message is there.
    pub(crate) async fn reached(&mut self) {
        timeout(DEADLINE, &mut self.reached).await.unwrap().unwrap();
    }

    /// It goes on.
    pub(crate) fn release(self) {
        let _ = self.release.send(());
    }
}

impl Proxy {
    /// One that leads to `port`.
    pub(crate) async fn start(port: u16) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let own_port = listener.local_addr().unwrap().port();
        let (target, leads_to) = watch::channel(Some(port));
        let (black_hole, is_black_hole) = watch::channel(false);
        let traps = Arc::<Mutex<Vec<Trap>>>::default();
        let set = Arc::clone(&traps);
        let line = Arc::<Line>::default();
        let slow = Arc::clone(&line);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let (slow, set) = (Arc::clone(&slow), Arc::clone(&set));
                tokio::spawn(pass(client, leads_to.clone(), is_black_hole.clone(), slow, set));
            }
        });
        Proxy { port: own_port, target, black_hole, line, traps }
    }

    /// The port to come to.
    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    /// What follows `--redis-url`.
    pub(crate) fn redis_url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    /// Where a coordinator behind it is.
    pub(crate) fn http_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Leads to another port from now on, or nowhere; present connections end.
    pub(crate) fn set_upstream(&self, port: Option<u16>) {
        self.target.send_replace(port);
    }

    /// From now on every connection is accepted and kept, and nothing comes through; or again as usual, and what was
    /// under way comes late, as with a network that was cut.
    pub(crate) fn set_partitioned(&self, swallows: bool) {
        self.black_hole.send_replace(swallows);
    }

    /// From now on answers share a line that carries so many bytes in a second; 0 for as many as go.
    pub(crate) fn limit_bandwidth(&self, bytes_per_second: u32) {
        self.line.rate.store(bytes_per_second, Ordering::Relaxed);
    }

    /// From now on a connection ends on which the server has said nothing for so long.
    pub(crate) fn set_idle_timeout(&self, duration: Duration) {
        self.line.patience_ms.store(u32::try_from(duration.as_millis()).unwrap(), Ordering::Relaxed);
    }

    /// The next message of a client that contains `needle` is held back.
    pub(crate) fn delay_next(&self, pattern: &str) -> Interception {
        let (reached, is_reached) = oneshot::channel();
        let (release, is_let_go) = oneshot::channel();
        let trap = Trap { pattern: pattern.as_bytes().to_vec(), reached, release: is_let_go };
        self.traps.lock().unwrap().push(trap);
        Interception { reached: is_reached, release }
    }
}

async fn pass(
    client: TcpStream,
    mut leads_to: watch::Receiver<Option<u16>>,
    mut black_hole: watch::Receiver<bool>,
    line: Arc<Line>,
    traps: Arc<Mutex<Vec<Trap>>>,
) {
    let mut answers_hole = black_hole.clone();
    // The proxy itself is gone with the test.
    let Ok(_) = black_hole.wait_for(|swallows| !swallows).await else { return };
    let target = *leads_to.borrow_and_update();
    let Some(port) = target else { return };
    let Ok(server) = TcpStream::connect(("127.0.0.1", port)).await else { return };
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_server, mut to_server) = server.into_split();
    let requests = async {
        let mut seen: Vec<u8> = Vec::new();
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(count @ 1..) = from_client.read(&mut buffer).await {
            let trap = sprung(&mut traps.lock().unwrap(), &mut seen, &buffer[..count]);
            if let Some(trap) = trap {
                let _ = trap.reached.send(());
                let _ = trap.release.await;
            }
            let Ok(_) = black_hole.wait_for(|swallows| !swallows).await else { return };
            if to_server.write_all(&buffer[..count]).await.is_err() {
                return;
            }
        }
    };
    let responses = async {
        // A slow line reads on when it has written: what is under way waits at the server.
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(count @ 1..) = line.hear(&mut from_server, &mut buffer).await {
            let Ok(_) = answers_hole.wait_for(|swallows| !swallows).await else { return };
            for piece in buffer[..count].chunks(PIECE) {
                line.carry(piece.len()).await;
                if to_client.write_all(piece).await.is_err() {
                    return;
                }
            }
        }
    };
    tokio::select! {
        () = requests => {}
        () = responses => {}
        _ = leads_to.changed() => {}
    }
}

/// The trap that waits for what these bytes complete. `seen`: what has come since one was set, as far as it matters.
fn sprung(traps: &mut Vec<Trap>, seen: &mut Vec<u8>, bytes: &[u8]) -> Option<Trap> {
    seen.extend(bytes);
    let is_seen = |trap: &Trap| seen.windows(trap.pattern.len()).any(|part| part == trap.pattern);
    let trap = traps.iter().position(is_seen).map(|at| traps.remove(at));
    if trap.is_some() || traps.is_empty() {
        seen.clear();
    }
    // A needle may come in two pieces.
    seen.drain(..seen.len().saturating_sub(128));
    trap
}
