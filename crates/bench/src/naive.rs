//! The naive baseline: each heartbeat takes a global lock, loads and rewrites its whole group, and
//! unlocks. It applies no protocol rules.

use std::collections::BTreeMap;

use actix_web::web::{Data, Json, Path};
use actix_web::{App, HttpServer, error, web};
use anyhow::Result;
use redis::aio::MultiplexedConnection;
use redis::{AsyncCommands, ExistenceCheck, SetExpiry, SetOptions};
use rsc_protocol::{HeartbeatRequest, HeartbeatResponse};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use crate::{ServerArgs, http_only};

const LOCK: &str = "naive:lock";
const LOCK_TTL_MS: u64 = 5_000;

#[derive(Default, Serialize, Deserialize)]
struct Group {
    version: u64,
    members: BTreeMap<String, MemberLease>,
}

#[derive(Serialize, Deserialize)]
struct MemberLease {
    last_heartbeat_ms: u64,
    lease_until_ms: u64,
    epoch: u64,
    capacity: u32,
    assigned: Vec<u32>,
}

struct Coordinator {
    /// Requests queue on this mutex instead of polling the Redis lock.
    redis: Mutex<MultiplexedConnection>,
    members: u32,
}

impl Coordinator {
    async fn send_heartbeat(&self, group: &str, request: &HeartbeatRequest) -> Result<HeartbeatResponse> {
        let mut redis = self.redis.lock().await;
        let lock = SetOptions::default()
            .conditional_set(ExistenceCheck::NX)
            .with_expiration(SetExpiry::PX(LOCK_TTL_MS));
        let _taken: Option<String> = redis.set_options(LOCK, &request.request_id, lock).await?;
        let key = format!("naive:{group}");
        let stored: Option<Vec<u8>> = redis.get(&key).await?;
        let mut group = match stored {
            Some(stored) => serde_json::from_slice(&stored)?,
            None => self.initial_group(),
        };
        let now = u64::try_from(std::time::UNIX_EPOCH.elapsed()?.as_millis())?;
        let next = u32::try_from(group.members.len())?;
        let member = group.members.entry(request.member_id.clone()).or_insert_with(|| MemberLease::new(next));
        member.last_heartbeat_ms = now;
        member.lease_until_ms = now + 15_000;
        member.capacity = request.runtime_consumer_capacity.available_concurrency;
        let response = rsc_bench::assignment_response(request, member.assigned.iter().copied());
        group.version += 1;
        let _: () = redis.set(&key, serde_json::to_vec(&group)?).await?;
        let _: () = redis.del(LOCK).await?;
        Ok(response)
    }

    fn initial_group(&self) -> Group {
        let members = (0..self.members).map(|number| (format!("m{number}"), MemberLease::new(number)));
        Group { version: 0, members: members.collect() }
    }
}

impl MemberLease {
    fn new(shard: u32) -> Self {
        MemberLease { last_heartbeat_ms: 0, lease_until_ms: 0, epoch: 7, capacity: 4, assigned: vec![shard] }
    }
}

async fn heartbeat(
    path: Path<(String, String, String)>,
    request: Json<HeartbeatRequest>,
    coordinator: Data<Coordinator>,
) -> actix_web::Result<Json<HeartbeatResponse>> {
    coordinator.send_heartbeat(&path.0, &request).await.map(Json).map_err(error::ErrorInternalServerError)
}

pub(crate) fn serve(args: &ServerArgs, redis_port: u16, members: u32) -> Result<()> {
    actix_web::rt::System::new().block_on(async {
        let client = redis::Client::open(("127.0.0.1", redis_port))?;
        let redis = Mutex::new(client.get_multiplexed_async_connection().await?);
        let coordinator = Data::new(Coordinator { redis, members });
        let app = move || {
            App::new().app_data(coordinator.clone()).route(http_only::ROUTE, web::post().to(heartbeat))
        };
        HttpServer::new(app).bind(("127.0.0.1", args.port))?.run().await?;
        Ok(())
    })
}
