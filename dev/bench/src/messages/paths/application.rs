//! An application that accepts every message of a sidecar.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Result;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// Dropping this stops the server.
pub(super) struct Application {
    pub(super) address: SocketAddr,
    requests: Arc<AtomicU64>,
    _server: JoinSet<()>,
}

impl Application {
    pub(super) async fn start() -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let requests = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&requests);
        let mut server = JoinSet::new();
        server.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((socket, _)) = listener.accept().await {
                connections.spawn(serve(socket, Arc::clone(&counted)));
            }
        });
        Ok(Application { address, requests, _server: server })
    }

    pub(super) fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }
}

/// Answers the requests of one connection with 204.
async fn serve(socket: TcpStream, requests: Arc<AtomicU64>) -> Result<()> {
    let mut socket = BufReader::with_capacity(128 << 10, socket);
    let mut line = String::new();
    let mut body_length = 0;
    while socket.read_line(&mut line).await? > 0 {
        if let Some(value) = line.strip_prefix("content-length:") {
            body_length = value.trim().parse()?;
        } else if line == "\r\n" {
            tokio::io::copy_buf(&mut (&mut socket).take(body_length), &mut tokio::io::sink()).await?;
            requests.fetch_add(1, Ordering::Relaxed);
            socket.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await?;
        }
        line.clear();
    }
    Ok(())
}
