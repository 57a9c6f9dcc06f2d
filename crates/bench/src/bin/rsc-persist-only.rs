//! The persist-only baseline: a minimal server that persists each heartbeat before responding.
//!
//! It has no protocol rules, authentication, metrics or router. One thread batches small leases
//! into a compare-and-set script.
//!
//! Started by `rsc-bench run`. It is a separate binary so that it can use the coordinator's
//! allocator without affecting the load generator or the HTTP-only baseline.

use std::cell::RefCell;
use std::collections::HashMap;

use actix_web::web::{Bytes, Data, Json};
use actix_web::{App, HttpRequest, HttpServer, error, web};
use anyhow::Result;
use clap::Parser;
use redis::aio::MultiplexedConnection;
use rsc_protocol::{HeartbeatRequest, HeartbeatResponse};
use tokio::sync::{mpsc, oneshot};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const COMMIT: &str = "
if redis.call('EXISTS', KEYS[2]) == 1 or (redis.call('HGET', KEYS[1], 'revision') or '0') ~= ARGV[1] then
  return redis.error_reply('write conflict')
end
redis.call('HSET', KEYS[1], 'revision', unpack(ARGV, 2))
return redis.call('TIME')[1]";

#[derive(Parser)]
struct Arguments {
    /// The loopback port to listen on.
    #[arg(long)]
    port: u16,
    /// The Redis port.
    #[arg(long)]
    redis_port: u16,
}

struct Lease {
    member_id: String,
    sequence: u64,
    persisted: oneshot::Sender<()>,
}

struct AppState {
    redis: MultiplexedConnection,
    groups: RefCell<HashMap<String, mpsc::UnboundedSender<Lease>>>,
}

impl AppState {
    fn send(&self, group: &str, lease: Lease) -> Result<(), mpsc::error::SendError<Lease>> {
        let mut groups = self.groups.borrow_mut();
        if let Some(leases) = groups.get(group) {
            return leases.send(lease);
        }
        let (leases, queue) = mpsc::unbounded_channel();
        actix_web::rt::spawn(persist_leases(self.redis.clone(), group.to_owned(), queue));
        groups.entry(group.to_owned()).or_insert(leases).send(lease)
    }
}

/// Persists one group's queued leases in batches.
async fn persist_leases(
    mut redis: MultiplexedConnection,
    group: String,
    mut queue: mpsc::UnboundedReceiver<Lease>,
) -> Result<()> {
    let (script, mutex) = (redis::Script::new(COMMIT), format!("{group}:mutex"));
    let (mut leases, mut revision) = (Vec::new(), 0_u64);
    while queue.recv_many(&mut leases, usize::MAX).await > 0 {
        // Like the coordinator, let requests that have already arrived join the batch.
        tokio::task::yield_now().await;
        if !queue.is_empty() {
            continue;
        }
        let mut call = script.key(&group);
        call.key(&mutex).arg(revision).arg(revision + 1);
        for lease in &leases {
            call.arg(&lease.member_id).arg(lease.sequence);
        }
        let _now: u64 = call.invoke_async(&mut redis).await?;
        revision += 1;
        for lease in leases.drain(..) {
            let _disconnected = lease.persisted.send(());
        }
    }
    Ok(())
}

async fn heartbeat(
    head: HttpRequest,
    body: Bytes,
    state: Data<AppState>,
) -> actix_web::Result<Json<HeartbeatResponse>> {
    let request: HeartbeatRequest = serde_json::from_slice(&body)?;
    let group = head.path().split('/').nth(4).unwrap_or_default();
    let (persisted, is_persisted) = oneshot::channel();
    let response = rsc_bench::echo(&request);
    let lease = Lease { member_id: request.member_id, sequence: request.sequence.unwrap_or(0), persisted };
    state.send(group, lease).map_err(error::ErrorInternalServerError)?;
    is_persisted.await.map_err(error::ErrorInternalServerError)?;
    Ok(Json(response))
}

fn main() -> Result<()> {
    let Arguments { port, redis_port } = Arguments::parse();
    let connect = move || async move {
        let redis =
            redis::Client::open(("127.0.0.1", redis_port))?.get_multiplexed_async_connection().await?;
        anyhow::Ok(AppState { redis, groups: RefCell::default() })
    };
    let server =
        HttpServer::new(move || App::new().data_factory(connect).default_service(web::to(heartbeat)));
    let server =
        server.workers(1).keep_alive(std::time::Duration::from_secs(75)).bind(("127.0.0.1", port))?;
    Ok(actix_web::rt::System::new().block_on(server.run())?)
}
