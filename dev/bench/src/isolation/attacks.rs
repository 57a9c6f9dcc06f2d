//! Abusive callers. They use only the public API, and any response is acceptable to them.

use std::cell::Cell;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::join_all;
use rsc_protocol::heartbeat::{ShardProgress, ShardRef};
use rsc_protocol::{HeartbeatRequest, HeartbeatResponse};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::{HEALTHY, LARGE, TENANT};
use crate::http::Connection;
use crate::member::Member;

/// Between two attempts of one caller. The callers share their cores with the coordinator.
const PAUSE: Duration = Duration::from_millis(20);
/// `missing:x`
const WRONG_CREDENTIALS: &str = "Basic bWlzc2luZzp4";
const MIB: usize = 1 << 20;

/// The coordinator under attack.
#[derive(Clone, Copy)]
pub(super) struct Target<'a> {
    pub(super) port: u16,
    pub(super) admin_token: &'a str,
    pub(super) tenant_token: &'a str,
}

/// Runs every attack for `duration`. Returns their names and how often each was attempted.
pub(super) async fn run_all(target: Target<'_>, duration: Duration) -> Vec<(&'static str, u64)> {
    let padding = " ".repeat(MIB - 1);
    let unfinished_body =
        |path: &str| format!("{}{padding}", head("POST", path, &bearer(target.tenant_token), MIB));
    let login = unfinished_body("/coord/v1/auth/login");
    let heartbeat = unfinished_body(&Member::new(TENANT, "stalled").path);
    let second_head = format!("{}G", head("GET", "/livez", "", 0));
    let counts = tokio::join!(
        repeat(duration, 1, async |attempt| target.join_and_leave(attempt).await),
        repeat(duration, 4, async |_| target.reset_during_password_check().await),
        repeat(duration, 100, async |_| target.stall(&login).await),
        repeat(duration, 100, async |_| target.stall(&heartbeat).await),
        repeat(duration, 500, async |_| target.stall(&second_head).await),
        repeat(duration, 2, async |attempt| target.read_large_page(attempt).await),
        repeat(duration, 1, async |_| target.forge_from_web_page().await),
    );
    vec![
        ("joins with 300 invented progress rows", counts.0),
        ("password checks that were reset", counts.1),
        ("unfinished login bodies", counts.2),
        ("unfinished heartbeat bodies", counts.3),
        ("unfinished second requests", counts.4),
        ("reads of 1,000 large messages", counts.5),
        ("forged heartbeats from web pages", counts.6),
    ]
}

/// Runs `attack` in a loop from `callers` callers, and returns the number of attempts.
async fn repeat(duration: Duration, callers: usize, attack: impl AsyncFn(u64) -> Result<()>) -> u64 {
    let attempts = Cell::new(0);
    let call = async || {
        loop {
            attempts.set(attempts.get() + 1);
            // The coordinator may reject the request or close the connection.
            let _outcome = attack(attempts.get()).await;
            sleep(PAUSE).await;
        }
    };
    let _elapsed = timeout(duration, join_all((0..callers).map(|_| call()))).await;
    attempts.get()
}

fn bearer(token: &str) -> String {
    format!("authorization: Bearer {token}\r\n")
}

/// Formats a request head. Each of the further `headers` ends with a line break.
fn head(method: &str, path: &str, headers: &str, length: usize) -> String {
    format!("{method} {path} HTTP/1.1\r\nhost: 127.0.0.1\r\n{headers}content-length: {length}\r\n\r\n")
}

impl Target<'_> {
    async fn send(self, request: &str) -> Result<TcpStream> {
        let mut socket = TcpStream::connect(("127.0.0.1", self.port)).await?;
        socket.write_all(request.as_bytes()).await?;
        Ok(socket)
    }

    /// Sends `request` and discards responses until the coordinator closes the connection.
    async fn send_and_drain(self, request: &str) -> Result<()> {
        tokio::io::copy(&mut self.send(request).await?, &mut tokio::io::sink()).await?;
        Ok(())
    }

    /// Sends the start of a request and holds the connection for as long as it can.
    async fn stall(self, start: &str) -> Result<()> {
        let closed = self.send_and_drain(start).await;
        // Reconnecting at once would measure the bandwidth of the loopback interface.
        sleep(Duration::from_secs(1)).await;
        closed
    }

    /// Leaves a new member behind that has reported progress on shards that do not exist.
    async fn join_and_leave(self, attempt: u64) -> Result<()> {
        let row = |shard_index| ShardProgress {
            shard: ShardRef { shard_index },
            stream_key: "k".repeat(1_000),
            last_delivered_id: Some("1".repeat(1_000)),
            last_acked_id: Some("1".repeat(1_000)),
            pending_count: 0,
            updated_at: None,
        };
        let with_rows = |request: &HeartbeatRequest| {
            let shard_progress = (1_000..1_300).map(row).collect();
            serde_json::to_vec(&HeartbeatRequest { shard_progress, ..request.clone() })
        };
        let mut connection =
            Connection::open(self.port, Some(&format!("Bearer {}", self.tenant_token))).await?;
        let mut member = Member::new(TENANT, &format!("m{attempt}"));
        let join = with_rows(member.request(false))?;
        let response: HeartbeatResponse = connection.post(&member.path, join).await?;
        member.handle_response(&response)?;
        member.leave();
        let leave = with_rows(member.request(false))?;
        connection.post::<HeartbeatResponse>(&member.path, leave).await.map(drop)
    }

    async fn reset_during_password_check(self) -> Result<()> {
        let credentials = format!("authorization: {WRONG_CREDENTIALS}\r\n");
        let socket = self.send(&head("GET", "/coord/v1/monitoring/groups", &credentials, 0)).await?;
        socket.set_zero_linger()?;
        sleep(Duration::from_millis(4)).await;
        Ok(())
    }

    /// Varies the limit, so that no cache answers the request.
    async fn read_large_page(self, attempt: u64) -> Result<()> {
        let limit = 1_000 - attempt % 500;
        let path =
            format!("/coord/v1/monitoring/streams/{LARGE}/groups/{LARGE}/shards/0/messages?limit={limit}");
        let headers = format!("{}connection: close\r\n", bearer(self.admin_token));
        self.send_and_drain(&head("GET", &path, &headers, 0)).await
    }

    /// Joins under the ID of a healthy member, as a page would in a browser that is logged in.
    async fn forge_from_web_page(self) -> Result<()> {
        let mut member = Member::new(HEALTHY, "m0");
        let body = String::from_utf8(member.next(false)?)?;
        let headers =
            format!("{}origin: http://page.example\r\nconnection: close\r\n", bearer(self.admin_token));
        self.send_and_drain(&format!("{}{body}", head("POST", &member.path, &headers, body.len()))).await
    }
}
