//! A way to Redis on which one answer is lost, and on which nothing more comes through until the test says so.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;

use super::redis_server::RedisServer;
use super::wait::DEADLINE;

/// Passes everything on, but for answers to requests that contain a needle: they are swallowed, and the connection ends.
/// From then on whatever else is asked, on all connections, waits until [`Deaf::let_go`].
pub(crate) struct Deaf {
    /// What follows `--redis-url`.
    pub(crate) url: String,
    swallowed: watch::Sender<u32>,
    is_open: watch::Sender<bool>,
}

impl Deaf {
    /// On the way to this server; it ends with the test's runtime.
    pub(crate) async fn to(redis: &RedisServer, pattern: &'static str) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let url = format!("redis://{}", listener.local_addr().unwrap());
        let port = redis.port();
        let (swallowed, is_open) = (watch::Sender::new(0_u32), watch::Sender::new(false));
        let (count, opened) = (swallowed.clone(), is_open.subscribe());
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(pass(client, port, pattern, count.clone(), opened.clone()));
            }
        });
        Deaf { url, swallowed, is_open }
    }

    /// Waits until an answer was swallowed: what was asked for is done.
    pub(crate) async fn reached(&self) {
        let mut swallowed = self.swallowed.subscribe();
        timeout(DEADLINE, swallowed.wait_for(|count| *count > 0)).await.unwrap().unwrap();
    }

    /// What waits goes on.
    pub(crate) fn release(&self) {
        self.is_open.send_replace(true);
    }
}

async fn pass(
    mut client: TcpStream,
    port: u16,
    pattern: &str,
    swallowed: watch::Sender<u32>,
    mut opened: watch::Receiver<bool>,
) {
    let mut server = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let (mut sent_at, mut answered) = (vec![0; 256 * 1024], vec![0; 256 * 1024]);
    let mut swallows = false;
    loop {
        tokio::select! {
            read = client.read(&mut sent_at) => match read {
                Ok(length @ 1..) => {
                    swallows |= String::from_utf8_lossy(&sent_at[..length]).contains(pattern);
                    if *swallowed.borrow() > 0 && opened.wait_for(|is_open| *is_open).await.is_err() {
                        return;
                    }
                    server.write_all(&sent_at[..length]).await.unwrap();
                }
                _ => return,
            },
            read = server.read(&mut answered) => match read {
                Ok(1..) if swallows => {
                    swallowed.send_modify(|count| *count += 1);
                    return;
                }
                Ok(length @ 1..) if client.write_all(&answered[..length]).await.is_ok() => {}
                _ => return,
            },
        }
    }
}
