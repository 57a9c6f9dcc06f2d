//! The wire: an HTTP route that reads a heartbeat and writes an answer of the usual size. What any coordinator costs at least.

use actix_web::web::{Json, Path};
use actix_web::{App, HttpServer, web};
use anyhow::Result;
use rsc_protocol::heartbeat::{AssignedShard, Assignment};
use rsc_protocol::{HeartbeatRequest, HeartbeatResponse, Status};

use crate::Served;

pub(crate) const ROUTE: &str = "/coord/v1/streams/{stream}/groups/{group}/members/{member}/heartbeat";

/// The answer to whoever reads just what it reports.
pub(crate) fn answer(request: &HeartbeatRequest, owned: impl Iterator<Item = u32>) -> HeartbeatResponse {
    let assigned = owned.map(|shard_index| AssignedShard { shard_index, fencing_token: Some(1_234) });
    HeartbeatResponse {
        response_to: request.request_id.clone(),
        status: Status::Ok,
        member_id: request.member_id.clone(),
        member_epoch: 7,
        heartbeat_interval_ms: 3_000,
        rebalance_timeout_ms: 60_000,
        group_epoch: 7,
        assignment_epoch: 7,
        metadata_version: 1_234,
        assignment: Assignment {
            assigned_shards: assigned.collect(),
            pending_shards: Vec::new(),
            revoking_shards: Vec::new(),
            metadata_version: 1_234,
        },
        assignment_lease_ms: 13_500,
        metadata_token: "0123456789abcdef".to_owned(),
        max_wait_ms: 3_000,
        reason: String::new(),
    }
}

async fn heartbeat(
    _: Path<(String, String, String)>,
    request: Json<HeartbeatRequest>,
) -> Json<HeartbeatResponse> {
    // Who has nothing yet is given one shard, as most members of the shapes have.
    let owned = request.owned_shards.iter().map(|shard| shard.shard_index);
    let first = request.owned_shards.is_empty().then_some(0);
    Json(answer(&request, owned.chain(first)))
}

pub(crate) fn serve(served: &Served) -> Result<()> {
    let server = HttpServer::new(|| App::new().route(ROUTE, web::post().to(heartbeat)));
    let server = match served.workers {
        Some(workers) => server.workers(workers.get()),
        None => server,
    };
    let server = server.keep_alive(std::time::Duration::from_secs(75)).bind(("127.0.0.1", served.port))?;
    actix_web::rt::System::new().block_on(server.run())?;
    Ok(())
}
